//! `warren migrate`: moves a running broker to Warren, or back. The node moves the messages, so the command can be
//! interrupted at any time.
//!
//! - `old_broker`: its addresses, which are saved for later commands
//! - `check`: compares the old broker with the features of Warren
//! - `links`: one shovel for each queue
//! - `progress`: the clients and messages that have not moved yet

mod check;
mod links;
mod old_broker;
mod progress;

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::Value;

use super::access::{Access, Output};
use super::definitions::send_import;
use super::error::CliError;
use super::http::ApiClient;
use super::output::{cell_text, print_result, print_rows, print_warning};
use links::{Direction, Pace};
use old_broker::OldBroker;
use progress::Progress;

/// RabbitMQ updates its statistics in this interval.
const POLL_INTERVAL_S: u64 = 5;

#[derive(Args, Debug)]
pub(crate) struct Migrate {
    /// AMQP address of the old broker as the nodes reach it, with an administrator's login; default: the last one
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
    /// Turn the links around, to go back to the old broker
    #[arg(long, group = "action")]
    reverse: bool,
    /// Return when the links exist, instead of waiting until the migration is finished
    #[arg(long)]
    no_wait: bool,
    /// Seconds without clients and messages after which the migration is finished
    #[arg(long, value_name = "S", default_value_t = 60)]
    quiet_time: u64,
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
        return Progress::fetch(&migration, Direction::ToWarren)
            .map(|progress| progress.print(migration.output));
    }
    if args.dry_run {
        return migration.check().map(|_| migration.say("dry run, nothing was changed"));
    }
    let direction = if args.reverse { Direction::Back } else { Direction::ToWarren };
    if !args.reverse {
        migration.import_definitions()?;
    }
    migration.old.save();
    let count = links::create(&migration, direction, Pace::OnDemand)?;
    let (from, to) = direction.order("the old broker", "Warren");
    migration
        .say(&format!("{count} queues linked from {from} to {to}: move the consumers, then the publishers"));
    if args.no_wait { Ok(()) } else { migration.watch(direction, args.quiet_time) }
}

impl Migration {
    fn say(&self, line: &str) {
        print_result(line, self.output);
    }

    /// Prints the result of the check. Returns the definitions of the old broker.
    fn check(&self) -> Result<Value, CliError> {
        let definitions = self.old.api().get("definitions")?;
        print_rows(&check::findings(self, &definitions)?, &check::COLUMNS, true, self.output);
        Ok(definitions)
    }

    /// Objects that cannot be imported do not stop the migration; the check has listed them.
    fn import_definitions(&self) -> Result<(), CliError> {
        let (_, result) = send_import(&self.node, &self.check()?, None, false)?;
        match result {
            Ok(()) => self.say("definitions imported"),
            Err(incomplete) => print_warning(&incomplete.text),
        }
        Ok(())
    }

    /// Reports changes until the migration is finished, then removes the links.
    #[expect(clippy::disallowed_methods, reason = "a command has no node whose clock it could use")]
    fn watch(&self, direction: Direction, quiet_time_s: u64) -> Result<(), CliError> {
        let (mut without_clients_since, mut empty_since) = (None, None);
        let has_lasted = |since: &mut Option<Instant>, holds: bool| {
            *since = holds.then(|| since.unwrap_or_else(Instant::now));
            since.is_some_and(|since| since.elapsed().as_secs() >= quiet_time_s)
        };
        let (mut pace, mut shown) = (Pace::OnDemand, String::new());
        loop {
            std::thread::sleep(Duration::from_secs(quiet_time_s.clamp(1, POLL_INTERVAL_S)));
            let Ok(progress) =
                Progress::fetch(self, direction).inspect_err(|error| print_warning(&error.text))
            else {
                (without_clients_since, empty_since) = (None, None);
                continue;
            };
            if progress.direction() != direction {
                return Err(CliError::new(
                    CliError::INCOMPLETE,
                    "another command has turned the links around",
                ));
            }
            if std::mem::replace(&mut shown, progress.summary()) != shown {
                self.say(&shown);
            }
            if has_lasted(&mut empty_since, !progress.has_clients() && !progress.has_messages()) {
                break;
            }
            let is_unused = has_lasted(&mut without_clients_since, !progress.has_clients());
            if is_unused && progress.has_messages() && pace == Pace::OnDemand {
                self.say("no clients are left: moving the messages of queues without consumers too");
                pace = Pace::Unlimited;
                links::create(self, direction, pace)?;
            } else if progress.has_clients() && pace == Pace::Unlimited {
                pace = Pace::OnDemand;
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

fn key_of(queue: &Value) -> QueueKey {
    (cell_text(&queue["vhost"]), cell_text(&queue["name"]))
}
