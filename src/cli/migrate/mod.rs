//! `warren migrate`: moves a running broker to Warren, or back. The node moves the messages, so the command can be
//! interrupted at any time.
//!
//! - `old_broker`: its addresses, which are saved for later commands
//! - `check`: compares the old broker with the features of Warren; `limits`: with its limits
//! - `federation`: what belongs to the federation links of the old broker
//! - `links`: one shovel for each queue
//! - `progress`: the clients and messages that have not moved yet; `tally`: messages that are missing

mod check;
mod federation;
mod limits;
mod links;
mod old_broker;
mod progress;
mod tally;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::Value;
use warren_broker::shovel::Component;

use self::federation::{OwnLinks, is_upstream};
use super::access::{Access, Output};
use super::definitions::send_import;
use super::error::CliError;
use super::http::ApiClient;
use super::output::{cell_text, print_result, print_rows, print_warning};
use links::{Direction, Pace};
use old_broker::OldBroker;
use progress::Progress;
use tally::Tally;

/// RabbitMQ updates its statistics in this interval.
const POLL_INTERVAL_S: u64 = 5;
/// Time after which the statistics of RabbitMQ certainly show a change.
const SETTLE_TIME_S: u64 = 2 * POLL_INTERVAL_S + 1;

/// A service that consumes and publishes has a place in this order too: messages follow consumers in one direction only.
const ORDER: &str = "move the consumers, then the publishers; if a service does both, move it after the \
                     consumers of all queues that it publishes to";

#[derive(Args, Debug)]
pub(crate) struct Migrate {
    /// AMQP URI at which Warren's nodes reach the old broker, with an administrator's credentials; default:
    /// the URI used last
    #[arg(value_name = "AMQP_URI", requires = "http")]
    amqp: Option<String>,
    /// Address of the old broker's HTTP API, such as http://old:15672
    #[arg(long, value_name = "HTTP_URI", requires = "amqp")]
    http: Option<String>,
    /// Check the old broker without changing anything
    #[arg(long, group = "action")]
    dry_run: bool,
    /// Show the messages and clients that have not moved yet
    #[arg(long, group = "action")]
    status: bool,
    /// Reverse the migration links, to roll back to the old broker
    #[arg(long, group = "action")]
    reverse: bool,
    /// Return when the links exist, instead of waiting until the migration is finished
    #[arg(long)]
    no_wait: bool,
    /// Seconds without clients and messages after which the migration is finished
    #[arg(long, value_name = "S", default_value_t = 60)]
    quiet_time: u64,
    /// Finish even if messages are missing or remain on the source broker
    #[arg(long)]
    accept_missing: bool,
    #[command(flatten)]
    access: Access,
}

/// Vhost and name of a queue.
type QueueKey = (String, String);

/// The two brokers.
struct Migration {
    node: ApiClient,
    old: OldBroker,
    output: Output,
}

pub(crate) fn run(args: &Migrate) -> Result<(), CliError> {
    let target = args.access.target()?;
    let old = OldBroker::new(args.amqp.clone().zip(args.http.clone()), &target)?;
    let migration = Migration { node: ApiClient::new(target), old, output: args.access.output };
    if args.status {
        return Progress::fetch(&migration, Direction::ToWarren, &mut migration.old.tally())
            .map(|progress| progress.print(migration.output));
    }
    if args.dry_run {
        return migration.check().map(|_| migration.say("dry run, nothing was changed"));
    }
    let direction = if args.reverse { Direction::Back } else { Direction::ToWarren };
    if !args.reverse {
        migration.import_definitions(migration.check()?, must_wait)?;
    }
    migration.old.save();
    match links::list(&migration.node)?.values().next().map(Direction::of) {
        // Counts the messages before a link can touch them.
        None => drop(Progress::fetch(&migration, direction, &mut Tally::default())?),
        Some(before) if before != direction => migration.old.save_tally(&Tally::default()),
        Some(_) => {}
    }
    let count = links::create(&migration, direction, Pace::OnDemand)?;
    let (from, to) = direction.order("the old broker", "Warren");
    migration.say(&format!("{count} queues linked from {from} to {to}: {ORDER}"));
    if args.no_wait { Ok(()) } else { migration.watch(direction, args) }
}

impl Migration {
    fn say(&self, line: &str) {
        print_result(line, self.output);
    }

    /// Returns those definitions of the old broker that belong in Warren.
    fn old_definitions(&self) -> Result<Value, CliError> {
        let mut definitions = self.old.api().get("definitions")?;
        OwnLinks::of(self.old.api())?.remove_from(&mut definitions);
        Ok(definitions)
    }

    /// Prints the result of the check. Returns the definitions of the old broker.
    fn check(&self) -> Result<Value, CliError> {
        let definitions = self.old_definitions()?;
        print_rows(&check::findings(self, &definitions)?, &check::COLUMNS, true, self.output);
        Ok(definitions)
    }

    /// Imports the definitions except those parameters that `are_left_out`. Objects that cannot be imported do not stop
    /// the migration; the check has listed them.
    fn import_definitions(
        &self,
        mut definitions: Value,
        are_left_out: fn(&Value) -> bool,
    ) -> Result<(), CliError> {
        // Importing a shovel again would restart it.
        let own: BTreeSet<_> = self.node.list("shovels")?.iter().map(key_of).collect();
        if let Some(parameters) = definitions.get_mut("parameters").and_then(Value::as_array_mut) {
            parameters.retain(|it| !(are_left_out(it) || is_shovel(it) && own.contains(&key_of(it))));
        }
        match send_import(&self.node, &definitions, None, false)?.1 {
            Ok(()) => self.say("definitions imported"),
            Err(incomplete) => print_warning(&incomplete.text),
        }
        Ok(())
    }

    /// Reports changes until the migration is finished, then removes the links.
    #[expect(clippy::disallowed_methods, reason = "a command has no node whose clock it could use")]
    fn watch(&self, direction: Direction, args: &Migrate) -> Result<(), CliError> {
        let (mut without_clients_since, mut empty_since, mut stuck_since) = (None, None, None);
        let has_lasted = |since: &mut Option<Instant>, holds: bool, time_s: u64| {
            *since = holds.then(|| since.unwrap_or_else(Instant::now));
            since.is_some_and(|since| since.elapsed().as_secs() >= time_s)
        };
        let is_exact = is_warren(&self.old.api().get("overview")?);
        let quiet_time_s = if is_exact { args.quiet_time } else { args.quiet_time.max(SETTLE_TIME_S) };
        let done: &[&str] =
            if args.accept_missing { &["empty", "missing", "stays", "full"] } else { &["empty"] };
        let (mut pace, mut shown, mut tally) = (Pace::OnDemand, Vec::new(), self.old.tally());
        loop {
            std::thread::sleep(Duration::from_secs(quiet_time_s.clamp(1, POLL_INTERVAL_S)));
            let Ok(progress) =
                Progress::fetch(self, direction, &mut tally).inspect_err(|error| print_warning(&error.text))
            else {
                (without_clients_since, empty_since, stuck_since) = (None, None, None);
                continue;
            };
            if progress.direction() != direction {
                return Err(CliError::new(
                    CliError::INCOMPLETE,
                    "another command has reversed the migration",
                ));
            }
            if std::mem::replace(&mut shown, progress.summary()) != shown {
                shown.iter().for_each(|line| self.say(line));
            }
            let is_unused = !progress.has_clients();
            let is_done = has_lasted(&mut empty_since, is_unused && progress.has_only(done), quiet_time_s);
            let is_at_rest =
                pace == Pace::Unlimited && progress.has_only(&["empty", "missing", "stays", "full", "stuck"]);
            if has_lasted(
                &mut stuck_since,
                is_at_rest && !progress.has_only(done),
                quiet_time_s.max(SETTLE_TIME_S),
            ) {
                let text = "some messages have not arrived, so the links were kept. Fix the reported \
                            problems and repeat the command, or use --accept-missing to abandon messages \
                            that are missing or cannot be moved";
                return Err(CliError::new(CliError::INCOMPLETE, text));
            }
            let is_last_step = has_lasted(&mut without_clients_since, is_unused, quiet_time_s);
            if is_last_step && pace == Pace::Unlimited && is_done {
                break;
            } else if is_last_step && pace == Pace::OnDemand {
                self.say("no clients are left: moving the messages of queues without consumers too");
                (pace, tally) = (Pace::Unlimited, progress.last_tally().clone());
                self.old.save_tally(&tally);
                if direction == Direction::ToWarren {
                    self.import_definitions(self.old_definitions()?, |_| false)?;
                }
                links::create(self, direction, pace)?;
            } else if !is_unused && (pace == Pace::Unlimited || tally.is_in_last_step()) {
                pace = Pace::OnDemand;
                tally.leave_last_step();
                self.old.save_tally(&tally);
                links::create(self, direction, pace)?;
            }
        }
        links::delete(&self.node)?;
        self.old.forget();
        self.say(&format!(
            "finished: no clients and no messages for {quiet_time_s} s; the links are removed"
        ));
        Ok(())
    }
}

fn is_shovel(parameter: &Value) -> bool {
    Component::of_json(parameter) == Some(Component::Shovel)
}

/// Returns whether a parameter is a shovel that must wait for the last step. Earlier it would count as a consumer, attract
/// the messages of its source queue, and put them into a queue whose consumers are still on the old broker. A shovel that
/// takes copies from an exchange of its own broker must not wait, or it would miss those of the publishers that have moved.
///
/// An upstream with a host waits too. The links of both brokers would each bring every message, and the migration moves the old one's here.
fn must_wait(parameter: &Value) -> bool {
    is_upstream(parameter) && !progress::has_local_source(parameter)
        || is_shovel(parameter)
            && !(parameter["value"]["src-queue"].is_null() && progress::has_local_source(parameter))
}

fn is_warren(overview: &Value) -> bool {
    overview["product_name"] == "Warren"
}

fn key_of(queue: &Value) -> QueueKey {
    (cell_text(&queue["vhost"]), cell_text(&queue["name"]))
}
