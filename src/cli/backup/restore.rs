//! `warren restore`: checks the file and the broker, imports the definitions, and sends the messages block by block.
//!
//! Some definitions wait until the messages are stored. A shovel would publish to streams before they have their
//! offsets back, or end because its queue is still empty. And the password and permissions that the restoring user had
//! at the time of the backup could lock that user out halfway.
//!
//! The bindings of streams wait too, or clients and the events of the import itself would take the saved offsets. But
//! overdue and expired messages need these bindings as soon as they are restored. The file has the streams of a vhost
//! before its other sources, so the bindings are imported between the two.
//!
//! As soon as a stream has its messages, it skips the offsets of the messages that came after the backup.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use warren_broker::shovel::Component;
use warren_management::definitions::Boundary;
use warren_server::backup_file::{Block, Contents, FileReader};
use warren_server::{BackupSource, MessageSource, QueueName, RestoreOutcome, SavedMessage};

use super::progress::ProgressBar;
use super::{Selection, definitions, now_unix_ms, parse_response, queue_path, row_of};
use crate::cli::access::{Access, Output};
use crate::cli::definitions::{describe_object, send_import};
use crate::cli::error::CliError;
use crate::cli::http::{ApiClient, encode_segment};
use crate::cli::output::{field_text, items, print_progress, print_result, print_rows, print_warning};

/// Number of sources that one request checks.
const CHECKED_SOURCES_MAX: usize = 200;
/// Number of obstacles that are printed.
const OBSTACLES_MAX: usize = 20;
const ALARM_CHECK_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args, Debug)]
pub(crate) struct Restore {
    /// Input file, or - for standard input
    file: PathBuf,
    #[command(flatten)]
    selection: Selection,
    /// Restore into this virtual host instead of the original one
    #[arg(long, value_name = "VHOST")]
    into_vhost: Option<String>,
    /// Also restore into queues that already contain messages
    #[arg(long)]
    append: bool,
    /// Restart the time to live (TTL) of all messages restored to queues
    #[arg(long)]
    restart_ttl: bool,
    /// Do not take over the name of the cluster that was backed up
    #[arg(long)]
    keep_cluster_name: bool,
    /// Check the file and the broker without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    access: Access,
}

/// A source of the file that is restored, under its name in the broker.
struct Target {
    source: BackupSource,
    /// Messages that were read from the file, and how many of them have expired or are overdue.
    messages: u64,
    late: u64,
    restored: u64,
    /// Why the queue takes no more blocks.
    failure: Option<String>,
    /// Why the first message was refused that a client could not have published.
    invalid: Option<String>,
}

/// By the position in the contents; `None` for sources that are not selected.
type Targets = Vec<Option<Target>>;

pub(crate) fn restore(restore: &Restore) -> Result<(), CliError> {
    let refused =
        |reason: String| CliError::usage(format!("{} is refused: {reason}", restore.file.display()));
    let unreadable = |error: io::Error| CliError::file(&restore.file, error);
    let (mut checked, mut length) = (None, None);
    let input: Box<dyn Read> = if restore.file.as_os_str() == "-" {
        Box::new(io::stdin().lock())
    } else {
        let mut file = File::open(&restore.file).map_err(unreadable)?;
        // A named pipe can be read only once, like standard input.
        length = Some(file.metadata().map_err(unreadable)?).filter(|it| it.is_file()).map(|it| it.len());
        if length.is_some() {
            let (reader, contents) = FileReader::begin(BufReader::new(&file)).map_err(refused)?;
            checked = Some(count_messages(reader, restore.targets(&contents), length).map_err(refused)?);
            file.rewind().map_err(unreadable)?;
        }
        Box::new(BufReader::new(file))
    };
    let (mut reader, contents) = FileReader::begin(input).map_err(refused)?;
    let mut targets = restore.targets(&contents);
    let node = restore.access.client()?;
    let existing = node.get("definitions")?;
    let mut definitions = restore.definitions(contents.definitions, &existing)?;
    definitions::reserve_offsets(&mut definitions, &existing, targets.iter().flatten().map(|it| &it.source));
    restore.check_broker(&node, checked.as_ref().unwrap_or(&targets), checked.is_some())?;
    restore.name_cluster(&mut definitions, &field_text(&node.get("cluster-name")?, "name"));
    if restore.dry_run {
        let targets = checked.map_or_else(|| count_messages(reader, targets, None).map_err(refused), Ok)?;
        restore.report_late(&targets);
        let objects = restore.import(&node, &definitions, true)?;
        let mut failures = report_problems(&objects);
        failures.extend(targets.iter().flatten().filter_map(Target::describe_invalid));
        restore.print_dry_run(&targets, &objects);
        print_result("dry run, nothing was changed", restore.access.output);
        return result_of(&failures);
    }
    checked.iter().for_each(|targets| restore.report_late(targets));
    let import =
        |definitions: &Value| restore.import(&node, definitions, false).map(|it| report_problems(&it));
    let user = node.login().map(|(user, _)| user);
    let deferred = definitions::take(&mut definitions, |section, object| {
        definitions::is_shovel_or_upstream(section, object)
            || user.is_some_and(|it| definitions::is_of_user(section, object, it))
    });
    let mut bindings =
        definitions::take_stream_bindings(&mut definitions, targets.iter().flatten().map(|it| &it.source));
    let existing = definitions::vhosts(&existing);
    for vhost in definitions::vhosts(&definitions).iter().filter(|vhost| !existing.contains(vhost)) {
        // Unlike an import, this gives the user permissions in the vhost.
        node.call("PUT", &format!("vhosts/{}", encode_segment(vhost)), None)?;
    }
    let objects = restore.import(&node, &definitions, false)?;
    let mut failures = report_problems(&objects);
    // A client may have declared a stream with other arguments since the definitions were read.
    let is_skipped = |name: &QueueName| {
        let is_it =
            |it: &&Value| it["kind"] == "queue" && it["vhost"] == *name.vhost && it["name"] == *name.queue;
        objects.iter().filter(is_it).any(|object| object["outcome"] == "skipped")
    };
    for Target { source, .. } in
        targets.iter().flatten().filter(|it| it.source.is_stream && is_skipped(&it.source.name))
    {
        failures.push(format!("{} may reuse offsets: delete it, and restore it again", source.name));
    }
    for Target { source, .. } in targets.iter().flatten().filter(|target| target.source.is_paused) {
        let paused = node.call("PUT", &format!("{}/pause", queue_path(&source.name)), None);
        failures.extend(paused.err().map(|error| format!("cannot pause {}: {}", source.name, error.text)));
    }
    let mut finish_streams = |next: &BackupSource| {
        if !next.is_stream
            && let Some(bindings) = bindings.remove(&next.name.vhost)
        {
            failures.extend(import(&json!({"bindings": bindings}))?);
        }
        Ok(())
    };
    let sent = restore.send_messages(&node, &mut reader, &mut targets, length, &mut finish_streams);
    if checked.is_none() {
        restore.report_late(&targets);
    }
    restore.print_counts(&targets, &["messages", "restored", "refused", "late"], []);
    sent.map_err(|error| CliError::new(error.code, format!("the restore is incomplete: {}", error.text)))?;
    for bindings in bindings.into_values() {
        failures.extend(import(&json!({"bindings": bindings}))?);
    }
    let has_late = targets.iter().flatten().any(|target| target.late > 0 && !target.source.is_stream);
    for target in targets.iter().flatten() {
        failures.extend(target.describe_refused(has_late));
        failures.extend(restore.set_offsets(&node, &target.source).err());
    }
    failures.extend(import(&deferred)?);
    result_of(&failures)
}

/// Reads the file to its end, which checks it.
fn count_messages(
    mut reader: FileReader<impl Read>,
    mut targets: Targets,
    length: Option<u64>,
) -> Result<Targets, String> {
    let mut progress = ProgressBar::new("checking", || length);
    while let Some(block) = reader.next_block()? {
        if let Some(target) = &mut targets[block.source] {
            target.count(&block);
            let mut messages = SavedMessage::decode_all(&block.messages).flatten();
            target.invalid = target.invalid.take().or_else(|| messages.find_map(|it| it.check().err()));
        }
        progress.show(reader.position(), reader.position(), "");
    }
    Ok(targets)
}

/// Warns about the objects of an import that differ afterwards. Returns those that have failed.
fn report_problems(objects: &[Value]) -> Vec<String> {
    let objects = |outcome: &'static str| {
        let objects = objects.iter().filter(move |object| object["outcome"] == outcome);
        objects.map(move |object| format!("{outcome}: {}", describe_object(object)))
    };
    objects("skipped").for_each(|line| print_warning(&line));
    objects("failed").collect()
}

fn result_of(failures: &[String]) -> Result<(), CliError> {
    failures.iter().for_each(|failure| print_warning(failure));
    if failures.is_empty() {
        return Ok(());
    }
    Err(CliError::new(CliError::INCOMPLETE, "not everything in the backup can be restored, see above"))
}

impl Restore {
    /// Imports definitions, and returns the result for each object. The node keeps them inside the vhost of the options.
    fn import(&self, node: &ApiClient, definitions: &Value, dry_run: bool) -> Result<Vec<Value>, CliError> {
        let vhost = self.into_vhost.as_deref().or(self.selection.vhost.as_deref());
        let (report, _) = send_import(node, definitions, vhost.map(Boundary::Within), dry_run)?;
        Ok(items(&report["objects"]).to_vec())
    }

    fn targets(&self, contents: &Contents) -> Targets {
        let target = |source: &BackupSource| {
            let mut source = source.clone();
            self.into_vhost.iter().for_each(|vhost| source.name.vhost.clone_from(vhost));
            Target { source, messages: 0, late: 0, restored: 0, failure: None, invalid: None }
        };
        contents
            .sources
            .iter()
            .map(|source| self.selection.contains(&source.name).then(|| target(source)))
            .collect()
    }

    /// Returns the definitions to import. `existing` are those of the broker.
    fn definitions(&self, mut definitions: Value, existing: &Value) -> Result<Value, CliError> {
        definitions::select(&mut definitions, &self.selection);
        let vhosts = definitions::vhosts(&definitions);
        if let Some(vhost) = self.selection.vhost.as_ref().filter(|_| vhosts.is_empty()) {
            return Err(CliError::new(CliError::NOT_FOUND, format!("the backup has no vhost '{vhost}'")));
        }
        if let Some(vhost) = &self.into_vhost {
            if vhosts.len() != 1 {
                let vhosts = vhosts.join("', '");
                return Err(CliError::usage(format!("--into-vhost needs --vhost with one of '{vhosts}'")));
            }
            if !items(&definitions::take(&mut definitions, definitions::is_shovel_or_upstream)["parameters"])
                .is_empty()
            {
                print_warning(
                    "shovels and upstreams are skipped, because their URIs may point to the original queues",
                );
            }
            definitions::rename_vhost(&mut definitions, vhost);
        }
        // A backup of one vhost has no users, but their permissions.
        let is_partial = items(&definitions["users"]).is_empty() || self.selection.queues.is_some();
        if is_partial {
            definitions::keep_missing(&mut definitions, existing);
        }
        Ok(definitions)
    }

    /// Lets a complete restore take over the name of the original cluster. Federation links name their queues upstream after
    /// their cluster, so with another name they would abandon the messages that wait there. But the original may still run,
    /// which only the user knows, so a difference is always reported. `present` is the name of the broker.
    fn name_cluster(&self, definitions: &mut Value, present: &str) {
        let Some(saved) = definitions::take_cluster_name(definitions).filter(|saved| saved != present) else {
            return;
        };
        // The users are missing if the backup or the restore is about one vhost.
        let is_complete = !items(&definitions["users"]).is_empty() && self.selection.queues.is_none();
        let is_upstream = |parameter| Component::of_json(parameter) == Some(Component::Upstream);
        if is_complete && !self.keep_cluster_name {
            definitions::set_cluster_name(definitions, &saved);
            print_warning(&format!(
                "the restore renames this cluster from '{present}' to '{saved}'. Two running clusters must not share a name: \
                 if the original still runs, use --keep-cluster-name, or change the global parameter cluster_name"
            ));
        } else if items(&definitions["parameters"]).iter().any(is_upstream) {
            print_warning(&format!(
                "this cluster keeps its name '{present}', so its federation links will not get the messages that wait \
                 upstream for '{saved}'. To get them, set the global parameter cluster_name before the links start"
            ));
        }
    }

    /// Fails if a queue must not be restored. `is_counted` says whether the targets know their messages.
    fn check_broker(&self, node: &ApiClient, targets: &Targets, is_counted: bool) -> Result<(), CliError> {
        // Each backup lists the undeliverable and retained messages of its vhosts, even if these have none.
        let is_unused =
            |it: &&Target| is_counted && it.messages == 0 && it.source.name.source.belongs_to_vhost();
        let sources: Vec<_> = targets.iter().flatten().filter(|target| !is_unused(target)).collect();
        let mut obstacles = Vec::<String>::new();
        for targets in sources.chunks(CHECKED_SOURCES_MAX) {
            let without_offsets =
                |it: &&Target| BackupSource { offsets: Default::default(), ..it.source.clone() };
            let sources: Vec<_> = targets.iter().map(without_offsets).collect();
            let request = json!({"sources": sources, "append": self.append});
            let response = self.selection.call(node, "POST", "restore/check", &request)?;
            obstacles.extend(parse_response::<Vec<String>>(&response)?);
        }
        obstacles.iter().take(OBSTACLES_MAX).for_each(|obstacle| print_warning(obstacle));
        if obstacles.is_empty() {
            return Ok(());
        }
        let text = format!(
            "nothing was changed, because {} of the queues cannot be restored, see above",
            obstacles.len()
        );
        Err(CliError::new(CliError::REJECTED, text))
    }

    fn send_messages(
        &self,
        node: &ApiClient,
        reader: &mut FileReader<impl Read>,
        targets: &mut Targets,
        length: Option<u64>,
        finish_streams: &mut dyn FnMut(&BackupSource) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let mut progress = ProgressBar::new("restoring", || length);
        let unreadable = |reason| CliError::usage(format!("{}: {reason}", self.file.display()));
        while let Some(block) = reader.next_block().map_err(unreadable)? {
            let Some(target) = &mut targets[block.source] else { continue };
            target.count(&block);
            finish_streams(&target.source)?;
            if target.failure.is_none() {
                self.send_block(node, &block, target, &mut progress)?;
            }
            progress.show(reader.position(), reader.position(), target.source.name.object_name());
        }
        Ok(())
    }

    /// A block without a response is not sent again, because the queue may have stored a part of it.
    fn send_block(
        &self,
        node: &ApiClient,
        block: &Block,
        target: &mut Target,
        progress: &mut ProgressBar,
    ) -> Result<(), CliError> {
        let name = &target.source.name;
        let path = format!(
            "restore/messages?vhost={}&queue={}&source={}&restart_ttl={}",
            encode_segment(&name.vhost),
            encode_segment(&name.queue),
            json!(name.source).as_str().unwrap_or_default(),
            self.restart_ttl
        );
        let mut has_warned = false;
        loop {
            match node.request_bytes("POST", &path, &block.messages)? {
                Ok(response) => {
                    if let RestoreOutcome::Done { stored, reason, .. } = parse_response(&response)? {
                        target.restored += stored;
                        target.invalid = target.invalid.take().or(reason);
                        return Ok(());
                    }
                }
                // The other queues are restored all the same.
                Err(response) => {
                    target.failure = Some(node.rejection("POST", &path, &response).text);
                    return Ok(());
                }
            }
            if !std::mem::replace(&mut has_warned, true) {
                progress.warn(
                    "the restore is waiting for disk space or for an alarm to clear (see `warren status`)",
                );
            }
            std::thread::sleep(ALARM_CHECK_INTERVAL);
        }
    }

    fn set_offsets(&self, node: &ApiClient, source: &BackupSource) -> Result<(), String> {
        let mut failure = Ok(());
        for (name, offset) in &source.offsets {
            let path = format!("{}/offsets/{}", queue_path(&source.name), encode_segment(name));
            if let Err(error) = self.selection.call(node, "PUT", &path, &json!({"offset": offset})) {
                failure =
                    Err(format!("cannot set the offset of '{name}' in {}: {}", source.name, error.text));
                // A consumer that uses one name is no reason to give up the others.
                if error.code != CliError::REJECTED {
                    break;
                }
            }
        }
        failure
    }

    fn report_late(&self, targets: &Targets) {
        let late = |is_counted: &dyn Fn(&BackupSource) -> bool| {
            targets.iter().flatten().filter(|it| is_counted(&it.source)).map(|it| it.late).sum::<u64>()
        };
        let overdue = late(&|source| source.name.source == MessageSource::Delayed);
        let too_old = late(&|source| source.is_stream);
        let retained = late(&|source| source.name.source == MessageSource::Retained);
        let expired = late(&|_| true) - overdue - too_old - retained;
        let remedy = if self.restart_ttl {
            "their time to live is restarted"
        } else {
            "they are dead-lettered or dropped at once, unless --restart-ttl is given"
        };
        for (count, text) in [
            (expired, format!("messages have expired: {remedy}")),
            (overdue, "delayed messages are overdue: they are routed at once".to_owned()),
            (retained, "retained messages have expired: subscribers do not get them".to_owned()),
            (
                too_old,
                "messages exceed the maximum age of their stream: retention will remove them".to_owned(),
            ),
        ] {
            if count > 0 {
                print_progress(&format!("{count} {text}"));
            }
        }
    }

    /// Prints the counts, and the objects that would give access. Text has a line for each, which no table cuts short.
    fn print_dry_run(&self, targets: &Targets, objects: &[Value]) {
        let is_imported = |it: &&Value| it["outcome"] != "failed" && it["outcome"] != "skipped";
        let listed = objects.iter().filter(is_imported).filter(|it| it.get("details").is_some());
        if self.access.output != Output::Text {
            return self.print_counts(targets, &["messages", "late", "details"], listed.cloned());
        }
        self.print_counts(targets, &["messages", "late"], []);
        listed.for_each(|it| print_result(&format!("would import {}", describe_object(it)), Output::Text));
    }

    fn print_counts(&self, targets: &Targets, columns: &[&str], more: impl IntoIterator<Item = Value>) {
        let is_shown = |it: &&Target| it.messages > 0 || !it.source.name.source.belongs_to_vhost();
        let rows = targets.iter().flatten().filter(is_shown).map(|target| {
            let Target { source, messages, late, restored, .. } = target;
            let mut row = row_of(source);
            let counts = json!({"messages": messages, "late": late, "restored": restored, "refused": messages - restored});
            columns.iter().for_each(|column| row[column] = counts[column].clone());
            row
        });
        let columns = [&["vhost", "name", "kind"], columns].concat();
        print_rows(&rows.chain(more).collect::<Vec<_>>(), &columns, false, self.access.output);
    }
}

impl Target {
    fn count(&mut self, block: &Block) {
        let (now_ms, ttl_ms) = (now_unix_ms(), self.source.ttl_ms);
        let is_late = |message: &SavedMessage<'_>| {
            // An undeliverable message does not expire by itself, but is kept only for a limited time.
            let (since_ms, due_at_ms) = match &message.undeliverable {
                Some(description) => (description.at_ms, None),
                None => (message.arrived_ms, message.due_at_ms),
            };
            let by_queue_ms = ttl_ms.map(|ttl_ms| since_ms.saturating_add(ttl_ms));
            by_queue_ms.into_iter().chain(due_at_ms).any(|at_ms| at_ms <= now_ms)
        };
        self.messages += block.count;
        self.late += SavedMessage::decode_all(&block.messages).flatten().filter(is_late).count() as u64;
    }

    fn describe_invalid(&self) -> Option<String> {
        Some(format!("{}: messages would be refused: {}", self.source.name, self.invalid.as_ref()?))
    }

    /// `has_late` says whether restored messages have moved on at once, because they were expired or overdue.
    fn describe_refused(&self, has_late: bool) -> Option<String> {
        let reason =
            self.failure.as_deref().or(self.invalid.as_deref()).unwrap_or(if self.source.is_stream {
                "other messages have taken their offsets, or the stream was not available"
            } else if self.source.name.source == MessageSource::Retained {
                "they exceed a limit of the vhost, or its retained messages were not available"
            } else {
                "they exceed a length limit, or the queue was not available"
            });
        let refused = self.messages - self.restored;
        let remedy = match (self.source.name.source, &self.failure) {
            (MessageSource::Transactions, Some(_)) => {
                ". If a removed policy had made the exchange transactional, set one with transaction-check-queue, and \
                 restore the exchange again with --queues"
            }
            (MessageSource::Queue, None) if has_late && !self.source.is_stream && self.invalid.is_none() => {
                ". Expired or overdue messages of this restore may have filled the queue: raise its limit, and restore \
                 it again with --queues and --append"
            }
            _ => "",
        };
        (refused > 0)
            .then(|| format!("{}: {refused} messages were refused: {reason}{remedy}", self.source.name))
    }
}
