//! Messages that other queues send.

use super::Numbered;
use super::stored_queue::{Incident, StoredQueue};
use crate::ids::QueueId;
use crate::queue::{CommitKey, Options, Priorities, QueueCommand};
use crate::source::Source;

#[test]
fn a_committed_message_and_its_key_are_one_log_record() {
    for priorities in [None, Some(Priorities::QUORUM)] {
        let mut stored = StoredQueue::new(Options { durable: true, priorities, ..Options::default() });
        let key = CommitKey { source: QueueId(1), number: 1, completed_below: 0 };
        let before = stored.log.len();
        for _ in 0..2 {
            stored.apply(QueueCommand::Enqueue(stored.batch([Numbered::new(1)]), Source::HalfMessage(key)));
            assert_eq!(stored.queue.counts().ready, 1);
            stored.log.truncate(before + 1);
            stored.undergo(Incident::Crash);
        }
    }
}
