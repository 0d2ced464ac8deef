//! Failed writes and syncs, and panics: each is reported once, and nothing is confirmed afterwards.

use std::{
    fs::File,
    io::{self, IoSlice, Write},
    sync::{Arc, Mutex},
};

use super::*;
use crate::log::file::{FileWrapper, LogFile};

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Write,
    Sync,
    Panic,
}

/// Fails once, at the `after`-th matching call, and then works again, as disks may do.
struct FaultyFile {
    file: File,
    fault: Fault,
    left: Arc<Mutex<u32>>,
}

impl FaultyFile {
    fn fail_if_due(&self, fault: Fault) -> io::Result<()> {
        let mut left = self.left.lock().unwrap();
        if self.fault == fault && *left > 0 {
            *left -= 1;
            if *left == 0 {
                return Err(io::Error::other("injected"));
            }
        }
        Ok(())
    }
}

impl LogFile for FaultyFile {
    /// Writes at most 100 bytes per call, so that every write needs several calls.
    fn write(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.fail_if_due(Fault::Write)?;
        let part = parts.iter().find(|part| !part.is_empty()).unwrap();
        Write::write(&mut self.file, &part[..part.len().min(100)])
    }

    fn sync(&mut self) -> io::Result<()> {
        self.fail_if_due(Fault::Sync)?;
        assert!(self.fail_if_due(Fault::Panic).is_ok(), "injected");
        self.file.sync_data()
    }
}

fn faulty_files(fault: Fault, left: Arc<Mutex<u32>>) -> FileWrapper {
    Box::new(move |file, _| Ok(Box::new(FaultyFile { file, fault, left: left.clone() })))
}

#[test]
fn nothing_is_confirmed_after_a_failure() {
    for (fault, after) in
        [(Fault::Sync, 1), (Fault::Sync, 9), (Fault::Write, 1), (Fault::Write, 30), (Fault::Panic, 9)]
    {
        let dir = tempfile::tempdir().unwrap();
        let left = Arc::new(Mutex::new(after));
        let wrapper = faulty_files(fault, left.clone());
        let writer = recover(dir.path(), &options(1024), false).unwrap().1.with_file_wrapper(wrapper);
        let events = Arc::new(Mutex::new(Vec::new()));
        let (synced, failed) = (events.clone(), events.clone());
        let handle = writer.start(
            Box::new(move |group| synced.lock().unwrap().push(Ok(group[0].index))),
            Box::new(move |error| failed.lock().unwrap().push(Err(error.to_string()))),
        );
        for index in 1..=60 {
            handle.append(records(index, 1));
            if index % 4 == 0 {
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
        }
        handle.stop();
        let events = std::mem::take(&mut *events.lock().unwrap());
        assert_eq!(*left.lock().unwrap(), 0);
        let (last, confirmed) = events.split_last().unwrap();
        assert!(confirmed.iter().all(Result::is_ok) && last.is_err(), "{events:?}");
        let text = last.as_ref().unwrap_err();
        assert!(text.contains("injected") || (fault == Fault::Panic && text.contains("panic")), "{text}");

        let confirmed = confirmed.last().map_or(0, |index| *index.as_ref().unwrap());
        let found = entries_of(dir.path(), &options(1024));
        assert!(found.len() as u64 >= confirmed);
        assert_eq!(found, records(1, found.len() as u64).iter().map(owned).collect::<Vec<_>>());
    }
}

#[test]
fn waiting_for_a_sync_tells_a_failure_from_a_stop() {
    for fails in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let left = Arc::new(Mutex::new(0));
        let wrapper = faulty_files(Fault::Sync, left.clone());
        let relaxed = LogOptions { sync: SyncPolicy::Os, ..options(4096) };
        let writer = recover(dir.path(), &relaxed, false).unwrap().1.with_file_wrapper(wrapper);
        let (report, reports) = channel();
        let handle = writer.start(Box::new(move |_| report.send(()).unwrap()), Box::new(drop));
        handle.append(records(1, 1));
        reports.recv().unwrap();
        *left.lock().unwrap() = fails.into();
        assert_eq!(handle.wait_for_sync(), !fails);
        handle.stop();
        assert_eq!(handle.wait_for_sync(), !fails);
    }
}

#[test]
fn callback_panic_is_reported_as_failure() {
    let dir = tempfile::tempdir().unwrap();
    let writer = recover(dir.path(), &options(4096), false).unwrap().1;
    let (report, failures) = channel();
    let on_failure = move |error: StorageError| report.send(error.to_string()).unwrap();
    let handle = writer.start(Box::new(|_| panic!("injected")), Box::new(on_failure));
    handle.append(records(1, 1));
    assert_eq!(failures.recv().unwrap(), "the log writer panicked");
    handle.append(records(2, 1));
    handle.stop();
    assert!(failures.recv().is_err());
}

#[test]
fn oversized_record_is_reported_as_failure() {
    let dir = tempfile::tempdir().unwrap();
    let writer = recover(dir.path(), &options(4096), false).unwrap().1;
    let (report, failures) = channel();
    let handle = writer.start(Box::new(|_| {}), Box::new(move |error| report.send(error).unwrap()));
    let body = Bytes::from(vec![0; PAYLOAD_BYTES_MAX + 1]);
    handle.append(vec![Append { body, ..Append::default() }]);
    assert!(matches!(failures.recv().unwrap(), StorageError::RecordTooLarge { .. }));
}
