//! `warren backup`: follows the node's plan, and writes the pages of each queue to the file.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};
use warren_node::{BackupPlan, BackupSource, MessageSource, QueueName, ReadPosition, SavedMessage};

use super::file::{Contents, FileWriter};
use super::progress::ProgressBar;
use super::{Selection, definitions, now_unix_ms, parse_response, queue_path, row_of};
use crate::cli::access::Access;
use crate::cli::definitions::shovel_warning;
use crate::cli::error::CliError;
use crate::cli::http::{ApiClient, encode_segment};
use crate::cli::output::{field_text, items, print_progress, print_result, print_rows, print_warning};
use crate::cli::private_file::PrivateFile;
use crate::cli::terminal::raw_output;

#[derive(Args, Debug)]
pub(crate) struct Backup {
    /// Output file; -: standard output
    file: PathBuf,
    #[command(flatten)]
    selection: Selection,
    /// Read at most this many megabytes per second
    #[arg(long, value_name = "MB_PER_S", value_parser = parse_rate)]
    rate: Option<f64>,
    #[command(flatten)]
    access: Access,
}

fn parse_rate(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|rate| *rate >= 0.001).ok_or("expected a number of at least 0.001")
}

pub(crate) fn backup(backup: &Backup) -> Result<(), CliError> {
    let (node, selection) = (backup.access.client()?, &backup.selection);
    let is_piped = backup.file.as_os_str() == "-";
    let not_text = || CliError::usage("a backup is not text: redirect standard output, or name a file");
    let pipe = is_piped.then(|| raw_output().ok_or_else(not_text)).transpose()?;
    let (contents, turns) = prepare(&node, selection)?;
    let failed = |error| write_error(&backup.file, &error);
    let file = (!is_piped).then(|| PrivateFile::create(&backup.file)).transpose().map_err(failed)?;
    let out: Box<dyn Write> = match &file {
        Some(file) => Box::new(file.writer().map_err(failed)?),
        None => pipe.ok_or_else(not_text)?,
    };
    let mut saving = Saving {
        backup,
        node: &node,
        writer: FileWriter::begin(BufWriter::new(out), &contents).map_err(failed)?,
        progress: ProgressBar::new("saving", || estimate_messages(&node, &contents.sources)),
        messages: 0,
        paced_until: Instant::now(),
    };
    let mut positions = vec![None; contents.sources.len()];
    for source in turns {
        saving.read_turn(source, &contents.sources[source].name, &mut positions[source])?;
    }
    let Saving { writer, progress, messages, .. } = saving;
    drop(progress);
    let summary = format!("saved {messages} messages, {} MB", writer.bytes() / 1_000_000);
    let counts = writer.finish().map_err(failed)?;
    file.map_or(Ok(()), PrivateFile::complete).map_err(failed)?;
    if is_piped {
        print_progress(&summary);
        return Ok(());
    }
    let counted = contents.sources.iter().zip(counts);
    let rows = counted.filter(|(source, count)| *count > 0 || !source.name.source.is_undeliverable());
    let rows = rows.map(|(source, count)| {
        let mut row = row_of(source);
        row["messages"] = json!(count);
        row
    });
    print_rows(
        &rows.collect::<Vec<_>>(),
        &["vhost", "name", "kind", "messages"],
        false,
        backup.access.output,
    );
    print_result(&format!("{}: {summary}", backup.file.display()), backup.access.output);
    Ok(())
}

/// Returns the contents of the file, and the order in which its sources are read.
fn prepare(node: &ApiClient, selection: &Selection) -> Result<(Contents, Vec<usize>), CliError> {
    // The first request is not repeated, so that a wrong address is reported at once.
    node.get("whoami")?;
    let began_ms = now_unix_ms();
    let query = selection.vhost.as_deref().map(|vhost| format!("?vhost={}", encode_segment(vhost)));
    let path = format!("backup{}", query.unwrap_or_default());
    let plan: BackupPlan = parse_response(&selection.call(node, "GET", &path, &Value::Null)?)?;
    // After the plan, so that each of its queues is defined, or was deleted and has no messages.
    let mut definitions = parse_response(&selection.call(node, "GET", "definitions", &Value::Null)?)?;
    definitions::select(&mut definitions, selection);
    shovel_warning(&definitions).iter().for_each(|warning| print_warning(warning));
    let (mut sources, mut places) = (Vec::new(), HashMap::new());
    for (number, source) in plan.sources.into_iter().enumerate() {
        if selection.contains(&source.name) {
            places.insert(number, sources.len());
            sources.push(source);
        }
    }
    let selected =
        |numbers: &[usize]| numbers.iter().filter_map(|it| places.get(it).copied()).collect::<Vec<_>>();
    if let Some(source) = selected(&plan.forbidden).first() {
        let text = format!(
            "this user may not read {}: set its permissions, or leave that out with --vhost or --queues",
            sources[*source].name
        );
        return Err(CliError::new(CliError::REJECTED, text));
    }
    for cycle in plan.cycles.iter().map(|cycle| selected(cycle)).filter(|cycle| !cycle.is_empty()) {
        let names: Vec<_> = cycle.iter().map(|source| sources[*source].name.to_string()).collect();
        print_warning(&format!(
            "a message that is dead-lettered during the backup can be missed in this cycle: {}",
            names.join(", ")
        ));
    }
    // Before the messages, so that no consumer is restored to an offset after the last of them.
    for source in sources.iter_mut().filter(|source| source.is_stream) {
        let path = format!("{}/offsets", queue_path(&source.name));
        let offsets: Value = match selection.call(node, "GET", &path, &Value::Null) {
            Err(error) if error.code == CliError::NOT_FOUND => continue,
            offsets => parse_response(&offsets.map_err(|error| read_error(&source.name, &error))?)?,
        };
        let offsets = items(&offsets).iter();
        source.offsets =
            offsets.filter_map(|it| Some((field_text(it, "name"), it["offset"].as_u64()?))).collect();
    }
    Ok((Contents { began_ms, definitions, sources }, selected(&plan.turns)))
}

/// Returns the number of messages in the queues according to the statistics.
fn estimate_messages(node: &ApiClient, sources: &[BackupSource]) -> Option<u64> {
    let names: BTreeSet<_> =
        sources.iter().map(|source| (&*source.name.vhost, &*source.name.queue)).collect();
    let queues = node.list("queues?columns=vhost,name,messages").ok()?;
    let is_saved = |queue: &&Value| {
        queue["vhost"].as_str().zip(queue["name"].as_str()).is_some_and(|name| names.contains(&name))
    };
    Some(queues.iter().filter(is_saved).filter_map(|queue| queue["messages"].as_u64()).sum())
}

struct Saving<'a> {
    backup: &'a Backup,
    node: &'a ApiClient,
    writer: FileWriter<BufWriter<Box<dyn Write>>>,
    progress: ProgressBar,
    messages: u64,
    /// When the bytes so far are due according to `--rate`.
    paced_until: Instant,
}

impl Saving<'_> {
    fn read_turn(
        &mut self,
        source: usize,
        name: &QueueName,
        position: &mut Option<ReadPosition>,
    ) -> Result<(), CliError> {
        let mut known = KnownMessages::default();
        loop {
            self.progress.show(self.messages, self.writer.bytes(), name.object_name());
            let (request, asked) = (json!({"name": name, "position": position}), Instant::now());
            let page = match self.backup.selection.call(self.node, "POST", "backup/messages", &request) {
                // A queue that is gone before its turn has no messages to save. Vhosts get their queues for
                // undeliverable messages only with the first one.
                Err(error) if error.code == CliError::NOT_FOUND && position.is_none() => {
                    if !name.source.is_undeliverable() {
                        self.progress.warn(&format!("{name}: deleted since the backup began"));
                    }
                    return Ok(());
                }
                page => page.map_err(|error| read_error(name, &error))?,
            };
            let mut parts = page.splitn(2, |byte| *byte == b'\n');
            let next: ReadPosition = parse_response(parts.next().unwrap_or_default())?;
            let bytes = self.write_page(source, name, parts.next().unwrap_or_default(), &mut known)?;
            self.limit_rate(bytes, asked);
            if !position.insert(next).is_in_turn() {
                return Ok(());
            }
        }
    }

    /// Returns the number of written bytes.
    fn write_page(
        &mut self,
        source: usize,
        name: &QueueName,
        page: &[u8],
        known: &mut KnownMessages,
    ) -> Result<usize, CliError> {
        let may_repeat = matches!(name.source, MessageSource::Delayed | MessageSource::Transactions);
        let (mut new, mut count) = (Vec::new(), 0);
        for message in SavedMessage::decode_all(page) {
            let invalid =
                || CliError::usage("the node has sent an invalid message; use the program of its release");
            let message = message.ok_or_else(invalid)?;
            if !may_repeat {
                count += 1;
            } else if known.add(&message) {
                message.encode(&mut new);
                count += 1;
            }
        }
        let messages = if may_repeat { &new } else { page };
        self.messages += count;
        self.writer.add(source, messages, count).map_err(|error| write_error(&self.backup.file, &error))?;
        Ok(messages.len())
    }

    /// Time in which nothing could be read is not made up for, so that no burst follows an election.
    fn limit_rate(&mut self, bytes: usize, asked: Instant) {
        let Some(rate) = self.backup.rate else { return };
        let megabytes = f64::from(u32::try_from(bytes).unwrap_or(u32::MAX)) / 1e6;
        self.paced_until = self.paced_until.max(asked) + Duration::from_secs_f64(megabytes / rate);
        std::thread::sleep(self.paced_until.saturating_duration_since(Instant::now()));
    }
}

/// The saved messages of an exchange that have an ID. The node sends such a message again if it is checked or rescheduled
/// during the turn, because it does not know whether the backup has it already.
#[derive(Default)]
struct KnownMessages {
    keys: [RandomState; 2],
    by_hash: HashMap<[u64; 2], EqualMessages>,
}

/// Several delayed messages can be equal in everything, also in their ID. They are rescheduled together, so each due
/// time shows how many there are.
#[derive(Default)]
struct EqualMessages {
    saved: u32,
    due_at_ms: u64,
    with_due_time: u32,
}

impl KnownMessages {
    /// Returns whether the message is new.
    fn add(&mut self, message: &SavedMessage<'_>) -> bool {
        if !message.has_id {
            return true;
        }
        let identity = (message.arrived_ms, message.routing_key, message.header, message.body);
        let equal = self.by_hash.entry(self.keys.each_ref().map(|key| key.hash_one(identity))).or_default();
        // A half message has no due time here, and its ID is unique.
        equal.with_due_time =
            if message.due_at_ms == Some(equal.due_at_ms) { equal.with_due_time + 1 } else { 1 };
        equal.due_at_ms = message.due_at_ms.unwrap_or_default();
        let is_new = equal.with_due_time > equal.saved;
        equal.saved += u32::from(is_new);
        is_new
    }
}

fn read_error(name: &QueueName, error: &CliError) -> CliError {
    CliError::new(error.code, format!("the backup has failed, because it cannot read {name}: {}", error.text))
}

fn write_error(path: &Path, error: &io::Error) -> CliError {
    CliError::usage(format!("the backup has failed, because it cannot write {}: {error}", path.display()))
}
