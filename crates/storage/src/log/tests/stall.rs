//! A stalled disk is detected by another thread, as well as its recovery.

use std::{
    fs::File,
    io::{self, IoSlice, Write},
    sync::{Arc, Mutex, mpsc::RecvTimeoutError},
    time::Duration,
};

use super::*;
use crate::log::file::LogFile;

/// Blocks writes and syncs while the test holds the lock.
struct BlockableFile {
    file: File,
    write: Arc<Mutex<()>>,
    sync: Arc<Mutex<()>>,
}

impl LogFile for BlockableFile {
    fn write(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        drop(self.write.lock().unwrap());
        self.file.write_vectored(parts)
    }

    /// No real sync, because the disk could stall as well.
    fn sync(&mut self) -> io::Result<()> {
        drop(self.sync.lock().unwrap());
        Ok(())
    }
}

#[test]
fn stalled_writes_and_syncs_are_reported_with_their_end() {
    let limit = Duration::from_millis(300);
    let timeout = Duration::from_secs(20);
    let dir = tempfile::tempdir().unwrap();
    let (write, sync): (Arc<Mutex<()>>, Arc<Mutex<()>>) = Default::default();
    let wrapper = {
        let (write, sync) = (write.clone(), sync.clone());
        Box::new(move |file, _| {
            Ok(Box::new(BlockableFile { file, write: write.clone(), sync: sync.clone() }) as Box<dyn LogFile>)
        })
    };
    let running =
        TestLog::start(recover(dir.path(), &options(4096), false).unwrap().1.with_file_wrapper(wrapper));
    let (report, reports) = channel();
    running.handle.watch_stalls(limit, move |is_stalled| report.send(is_stalled).unwrap()).unwrap();
    // An idle log does not count as stalled.
    assert_eq!(reports.recv_timeout(limit * 3), Err(RecvTimeoutError::Timeout));
    for (index, lock) in (1..).zip([&sync, &write, &sync]) {
        let guard = lock.lock().unwrap();
        running.handle.append(vec![record(1, index)]);
        assert_eq!(reports.recv_timeout(timeout), Ok(true));
        assert!(running.synced.try_recv().is_err());
        drop(guard);
        assert_eq!(reports.recv_timeout(timeout), Ok(false));
        assert_eq!(running.synced.recv().unwrap(), [LogPosition { shard: 1, index }]);
    }
    running.handle.stop();
    assert_eq!(reports.recv_timeout(timeout), Err(RecvTimeoutError::Disconnected));
}
