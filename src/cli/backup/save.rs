//! `warren backup`: lets the nodes take images of all queues, and writes their pages to the file.
//!
//! A node loses its images when it restarts. New ones would show another moment, so the backup then begins again.

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use serde::Deserialize;
use serde_json::{Value, json};
use warren_broker::policy::Pattern;
use warren_server::backup_file::{Contents, FileWriter};
use warren_server::{BackupId, PlannedSource, QueueName, SavedMessage};

use super::progress::ProgressBar;
use super::{PAGES_PATH, Selection, call_within, definitions, now_unix_ms, parse_response, row_of};
use crate::cli::access::Access;
use crate::cli::definitions::shovel_warning;
use crate::cli::error::CliError;
use crate::cli::http::ApiClient;
use crate::cli::output::{print_progress, print_result, print_rows, print_warning};
use crate::cli::private_file::PrivateFile;
use crate::cli::terminal::raw_output;

const ATTEMPTS_MAX: u32 = 10;
/// A backup to a file begins again if its images cannot be reached for this time, because other nodes may have the queues.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Far below the time after which nodes drop images that are not asked for.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Args, Debug)]
pub(crate) struct Backup {
    /// Output file, or - for standard output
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
    let not_text = || CliError::usage("a backup is binary data: redirect standard output, or name a file");
    let mut pipe = backup.is_piped().then(|| raw_output().ok_or_else(not_text)).transpose()?;
    // The first request is not repeated, so that a wrong address is reported at once.
    node.get("whoami")?;
    let request = json!({"vhost": selection.vhost, "queues": selection.queues.as_ref().map(Pattern::as_str)});
    let failed =
        |error: CliError| CliError::new(error.code, format!("the backup has failed: {}", error.text));
    let mut attempt = 1;
    loop {
        let began_ms = now_unix_ms();
        let plan = selection.call(&node, "POST", "backup", &request).map_err(failed)?;
        let Beginning { id, sources, mut definitions } = parse_response(&plan)?;
        definitions::select(&mut definitions, selection);
        shovel_warning(&definitions).iter().for_each(|warning| print_warning(warning));
        let mut saving =
            Saving { backup, node: &node, id, paced_until: Instant::now(), renewed: Instant::now() };
        saving.tell_nodes("PUT");
        let saved = saving.save(began_ms, definitions, &sources, &mut pipe);
        saving.tell_nodes("DELETE");
        let can_repeat =
            attempt < ATTEMPTS_MAX && selection.timeout > 0 && (pipe.is_some() || !backup.is_piped());
        match saved {
            Err(error) if can_repeat && matches!(error.code, CliError::NOT_FOUND | CliError::UNREACHABLE) => {
                print_warning(&format!("restarting the backup: {}", error.text));
            }
            saved => return saved.map_err(failed),
        }
        attempt += 1;
    }
}

impl Backup {
    fn is_piped(&self) -> bool {
        self.file.as_os_str() == "-"
    }
}

/// The response to the first request of an attempt.
#[derive(Deserialize)]
struct Beginning {
    id: BackupId,
    sources: Vec<PlannedSource>,
    definitions: Value,
}

/// One attempt.
struct Saving<'a> {
    backup: &'a Backup,
    node: &'a ApiClient,
    id: BackupId,
    /// When the bytes so far are due according to `--rate`.
    paced_until: Instant,
    renewed: Instant,
}

type Output = Box<dyn Write>;

impl Saving<'_> {
    /// Takes `pipe` as soon as something is written to it.
    fn save(
        &mut self,
        began_ms: u64,
        definitions: Value,
        planned: &[PlannedSource],
        pipe: &mut Option<Output>,
    ) -> Result<(), CliError> {
        let Backup { file: path, access, .. } = self.backup;
        let contents =
            Contents { began_ms, definitions, sources: planned.iter().map(|it| it.source.clone()).collect() };
        let failed = |error| write_error(path, &error);
        let mut file = None;
        let out: Output = match pipe.take() {
            Some(pipe) => pipe,
            None => {
                Box::new(file.insert(PrivateFile::create(path).map_err(failed)?).writer().map_err(failed)?)
            }
        };
        let mut writer = FileWriter::begin(BufWriter::new(out), &contents).map_err(failed)?;
        let messages = self.copy(planned, &mut writer)?;
        let summary = format!("saved {messages} messages, {} MB", writer.bytes() / 1_000_000);
        let counts = writer.finish().map_err(failed)?;
        let Some(file) = file else {
            print_progress(&summary);
            return Ok(());
        };
        file.complete().map_err(failed)?;
        let counted = contents.sources.iter().zip(counts);
        let rows = counted.filter(|(source, count)| *count > 0 || !source.name.source.belongs_to_vhost());
        let rows = rows.map(|(source, count)| {
            let mut row = row_of(source);
            row["messages"] = json!(count);
            row
        });
        print_rows(&rows.collect::<Vec<_>>(), &["vhost", "name", "kind", "messages"], false, access.output);
        print_result(&format!("{}: {summary}", path.display()), access.output);
        Ok(())
    }

    /// Returns the number of messages.
    fn copy(
        &mut self,
        planned: &[PlannedSource],
        writer: &mut FileWriter<BufWriter<Output>>,
    ) -> Result<u64, CliError> {
        let timeout = Duration::from_secs(self.backup.selection.timeout);
        let timeout = if self.backup.is_piped() { timeout } else { timeout.min(READ_TIMEOUT) };
        let mut progress = ProgressBar::new("saving", || Some(planned.iter().map(|it| it.messages).sum()));
        let invalid = || {
            CliError::usage(
                "the node has sent an invalid message; use the same release of `warren` as the node",
            )
        };
        let mut saved = 0;
        for (number, PlannedSource { source, position, .. }) in planned.iter().enumerate() {
            let (name, mut next) = (&source.name, *position);
            while let Some(position) = next {
                progress.show(saved, writer.bytes(), name.object_name());
                let (request, asked) = (json!({"name": name, "position": position}), Instant::now());
                let page = call_within(timeout, self.node, "POST", PAGES_PATH, &request);
                let page = page.map_err(|error| read_error(name, &error))?;
                let mut parts = page.splitn(2, |byte| *byte == b'\n');
                next = parse_response(parts.next().unwrap_or_default())?;
                let messages = parts.next().unwrap_or_default();
                let count = SavedMessage::decode_all(messages).try_fold(0, |count, it| it.map(|_| count + 1));
                let count = count.ok_or_else(invalid)?;
                writer
                    .add(number, messages, count)
                    .map_err(|error| write_error(&self.backup.file, &error))?;
                saved += count;
                self.pause(messages.len(), asked);
            }
        }
        Ok(saved)
    }

    /// Keeps to `--rate`. Time in which nothing could be read is not made up for, so that no burst follows.
    fn pause(&mut self, bytes: usize, asked: Instant) {
        if let Some(rate) = self.backup.rate {
            let megabytes = f64::from(u32::try_from(bytes).unwrap_or(u32::MAX)) / 1e6;
            self.paced_until = self.paced_until.max(asked) + Duration::from_secs_f64(megabytes / rate);
        }
        loop {
            if self.renewed.elapsed() >= RENEW_INTERVAL {
                self.renewed = Instant::now();
                self.tell_nodes("PUT");
            }
            let Some(left) = self.paced_until.checked_duration_since(Instant::now()) else { return };
            std::thread::sleep(left.min(RENEW_INTERVAL));
        }
    }

    /// Renews or drops the images. A failure needs no report: the next page shows it, or the images expire.
    fn tell_nodes(&self, method: &str) {
        let _ = self.node.call(method, &format!("backup/images/{}", self.id), None);
    }
}

fn read_error(name: &QueueName, error: &CliError) -> CliError {
    CliError::new(error.code, format!("cannot read {name}: {}", error.text))
}

fn write_error(path: &Path, error: &io::Error) -> CliError {
    CliError::usage(format!("cannot write {}: {error}", path.display()))
}
