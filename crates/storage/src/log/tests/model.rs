//! Compares random sequences of appends, releases, crashes and restarts with a simple list.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum ModelStep {
    Append(u64),
    /// Releases all records except this number of the newest ones.
    Release(u64),
    Stop,
    /// Crashes while this number of records is written. The second value is the share of their bytes that
    /// reaches the disk, in 256ths.
    Crash(u64, u8),
}

fn step() -> impl Strategy<Value = ModelStep> {
    prop_oneof![
        6 => (1..6_u64).prop_map(ModelStep::Append),
        3 => (0..20_u64).prop_map(ModelStep::Release),
        1 => Just(ModelStep::Stop),
        3 => (1..8_u64, any::<u8>()).prop_map(|(count, share)| ModelStep::Crash(count, share)),
    ]
}

struct LogModel {
    dir: tempfile::TempDir,
    options: LogOptions,
    running: Option<TestLog>,
    /// The index of the next record.
    next: u64,
    released: u64,
    /// All records that were not lost in a crash before their sync.
    kept: Vec<u64>,
}

impl LogModel {
    fn new(segment_bytes: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = options(segment_bytes);
        let mut model = Self { dir, options, running: None, next: 1, released: 0, kept: Vec::new() };
        model.restart(&[]);
        model
    }

    fn append(&mut self, count: u64) {
        self.running.as_ref().unwrap().append(records(self.next, count));
        self.kept.extend(self.next..self.next + count);
        self.next += count;
    }

    fn apply(&mut self, step: &ModelStep) {
        match step {
            ModelStep::Append(count) => self.append(*count),
            ModelStep::Release(but) => {
                self.released = self.released.max(self.next.saturating_sub(1 + but));
                self.running
                    .as_ref()
                    .unwrap()
                    .handle
                    .release(&[LogPosition { shard: 1, index: self.released }]);
            }
            ModelStep::Stop => {
                self.running.take().unwrap().handle.stop();
                self.restart(&[]);
            }
            ModelStep::Crash(count, share) => self.crash(*count, *share),
        }
    }

    /// Combines the files before and after the write, so that only a part of the new bytes is present.
    fn crash(&mut self, count: u64, share: u8) {
        let path = self.dir.path().join("log");
        let mut before = DirectoryImage::take(&path);
        let in_flight: Vec<_> = (self.next..self.next + count).collect();
        self.append(count);
        let mut after = DirectoryImage::take(&path);
        drop(self.running.take());
        let same_files = before.0.iter().map(|file| &file.0).eq(after.0.iter().map(|file| &file.0));
        if same_files {
            let old = before.last().clone();
            let new = after.last();
            let changed: Vec<_> = (0..new.len()).filter(|at| new[*at] != old[*at]).collect();
            let arrived = changed.len() * usize::from(share) / 256;
            changed[arrived..].iter().for_each(|at| new[*at] = old[*at]);
        }
        after.restore(&path);
        let in_flight = if same_files { in_flight } else { Vec::new() };
        self.restart(&in_flight);
    }

    /// Recovers the log. It must contain the expected records, except for released ones at the start and lost
    /// ones of `in_flight` at the end.
    fn restart(&mut self, in_flight: &[u64]) {
        let (found, writer) = recover(&self.dir.path().join("log"), &self.options, false).unwrap();
        let first = found.first().map_or(self.next, |entry| entry.1);
        let lost = self.kept.iter().rev().take_while(|index| {
            in_flight.contains(index) && found.last().is_none_or(|last| last.1 < **index)
        });
        let lost = lost.count();
        self.kept.truncate(self.kept.len() - lost);
        let expected: Vec<_> = self
            .kept
            .iter()
            .filter(|index| **index >= first)
            .map(|index| owned(&record(1, *index)))
            .collect();
        assert_eq!(found, expected);
        assert!(self.kept.iter().all(|index| *index >= first || *index <= self.released));
        self.running = Some(TestLog::start(writer));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]
    #[test]
    fn synced_records_survive_any_history(
        steps in proptest::collection::vec(step(), 1..40),
        segment_bytes in prop_oneof![200..3000_u64, Just(4096), Just(8192)],
    ) {
        let mut model = LogModel::new(segment_bytes);
        steps.iter().for_each(|step| model.apply(step));
    }
}
