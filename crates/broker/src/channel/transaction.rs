//! Publishes of an open channel transaction, collected by queue (AMQP 0-9-1, class tx). [`super::unacked`]
//! tracks the settlements.

use crate::batch::{self, Batch};
use crate::debug_unreachable;
use crate::ids::{QueueId, TargetQueue};
use crate::maps::Map;
use crate::undeliverable::ObjectName;

/// Size at which the buffer of a queue is followed by another one. A single buffer would be copied to a larger one
/// again and again, and need up to three times the memory of its messages.
const BUFFER_BYTES: usize = 1 << 20;

/// The caller limits its size with [`Self::bytes`].
#[derive(Debug, Default)]
pub struct Transaction {
    buffers: Vec<PublishBuffer>,
    index_by_queue: Map<QueueId, usize>,
    unroutable: Vec<Vec<u8>>,
    bytes: usize,
}

#[derive(Debug)]
struct PublishBuffer {
    target: TargetQueue,
    name: ObjectName,
    /// Earlier records, in buffers of at least [`BUFFER_BYTES`].
    full: Vec<Vec<u8>>,
    records: Vec<u8>,
    count: u32,
    persistent: u32,
}

/// Publishes of a transaction to one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuePublishes {
    pub target: TargetQueue,
    /// The queue may be deleted before the commit, and its messages are then kept under this name.
    pub name: ObjectName,
    pub batch: Batch,
}

/// Publishes of a transaction at its commit.
#[derive(Debug, Default)]
pub struct TransactionContent {
    /// In the order in which the queues were first used.
    pub publishes: Vec<QueuePublishes>,
    /// Records of mandatory messages that were not routed to any queue.
    pub unroutable: Vec<Vec<u8>>,
}

impl Transaction {
    /// Prepares for messages to a queue. Returns false if the queue is new to the transaction and has no name any more,
    /// because it has just been deleted.
    pub fn add_target(&mut self, target: TargetQueue, name: impl FnOnce() -> Option<ObjectName>) -> bool {
        if self.index_by_queue.contains_key(&target.id) {
            return true;
        }
        let Some(name) = name() else { return false };
        self.index_by_queue.insert(target.id, self.buffers.len());
        self.buffers.push(PublishBuffer {
            target,
            name,
            full: Vec::new(),
            records: Vec::new(),
            count: 0,
            persistent: 0,
        });
        true
    }

    /// Adds a message that `encode` writes, if [`Self::add_target`] has accepted its queue.
    pub fn append(&mut self, target: TargetQueue, persistent: bool, encode: impl FnOnce(&mut Vec<u8>)) {
        let Some(buffer) = self.index_by_queue.get(&target.id).and_then(|at| self.buffers.get_mut(*at))
        else {
            return debug_unreachable!("the transaction has accepted the queue");
        };
        if buffer.records.len() >= BUFFER_BYTES {
            buffer.full.push(std::mem::take(&mut buffer.records));
        }
        let before = buffer.records.len();
        encode(&mut buffer.records);
        self.bytes += buffer.records.len() - before;
        buffer.count += 1;
        buffer.persistent += u32::from(persistent);
    }

    /// Adds a mandatory message that no queue receives. It is returned to the publisher at the commit.
    pub fn append_unroutable(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        let mut record = Vec::new();
        encode(&mut record);
        self.bytes += record.len();
        self.unroutable.push(record);
    }

    /// Returns the number of messages, counted once for each queue.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.queued_messages() + self.unroutable.len() as u64
    }

    /// Like [`Self::messages`], without the unroutable ones.
    #[must_use]
    pub fn queued_messages(&self) -> u64 {
        self.buffers.iter().map(|buffer| u64::from(buffer.count)).sum()
    }

    /// Returns the size of all records.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the collected publishes for a commit and starts an empty transaction. The messages get
    /// `now_ms` as arrival time.
    pub fn finish(&mut self, now_ms: u64) -> TransactionContent {
        let Self { buffers, unroutable, .. } = std::mem::take(self);
        let publishes = buffers.into_iter().map(|buffer| {
            let mut records = join(buffer.full, buffer.records);
            batch::set_arrival_time(&mut records, now_ms);
            let batch = Batch::new(records, buffer.count, buffer.persistent);
            QueuePublishes { target: buffer.target, name: buffer.name, batch }
        });
        TransactionContent { publishes: publishes.collect(), unroutable }
    }
}

/// Joins the buffers of a queue. Frees each one after it was copied.
fn join(mut full: Vec<Vec<u8>>, last: Vec<u8>) -> Vec<u8> {
    if full.is_empty() {
        return last;
    }
    full.push(last);
    let mut joined = Vec::with_capacity(full.iter().map(Vec::len).sum());
    full.into_iter().for_each(|records| joined.extend_from_slice(&records));
    joined
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Message;

    fn message(body: &[u8], due_at_ms: Option<u64>) -> Message<'_> {
        Message { body, enqueued_ms: 1000, due_at_ms, persistent: due_at_ms.is_none(), ..Message::default() }
    }

    fn publish(transaction: &mut Transaction, queue: u64, message: &Message<'_>) {
        let target = TargetQueue {
            id: QueueId(queue),
            shard: 0,
            durable: true,
            drops_duplicates: false,
            is_best_effort: false,
        };
        assert!(transaction.add_target(target, || Some(ObjectName::queue("q"))));
        transaction.append(target, message.persistent, |records| message.encode(records));
    }

    #[test]
    fn publishes_are_collected_by_queue_in_order() {
        let mut transaction = Transaction::default();
        for (queue, body) in [(7, "a"), (3, "bb"), (7, "c")] {
            publish(&mut transaction, queue, &message(body.as_bytes(), None));
        }
        transaction.append_unroutable(|record| message(b"nowhere", None).encode(record));
        let bytes = transaction.bytes();
        let content = transaction.finish(1000);
        let queued_bytes: usize =
            content.publishes.iter().map(|publishes| publishes.batch.records.len()).sum();
        assert_eq!(bytes, queued_bytes + content.unroutable[0].len());
        let queues: Vec<_> = content.publishes.iter().map(|publishes| publishes.target.id.0).collect();
        assert_eq!(queues, [7, 3]);
        let first = &content.publishes[0];
        assert_eq!((first.batch.count, first.batch.persistent), (2, 2));
        assert_eq!(Batch::parse(first.batch.records.clone()).map(|batch| batch.count), Some(2));
    }

    #[test]
    fn large_transactions_are_not_copied_before_the_commit() {
        let mut transaction = Transaction::default();
        let bodies: Vec<_> = (0..9).map(|number| vec![number; 400_000]).collect();
        bodies.iter().for_each(|body| publish(&mut transaction, 1, &message(body, None)));
        let full: Vec<_> =
            transaction.buffers[0].full.iter().map(|records| records.len() / 400_000).collect();
        assert_eq!(full, [3, 3], "each buffer has the messages that reach its size");
        let content = transaction.finish(1000);
        let mut records = &content.publishes[0].batch.records[..];
        for body in &bodies {
            let (message, length) = batch::read(records).unwrap();
            assert!(message.body == body);
            records = &records[length..];
        }
        assert_eq!((records.len(), content.publishes[0].batch.count), (0, 9));
    }

    #[test]
    fn the_next_transaction_starts_empty() {
        let mut transaction = Transaction::default();
        publish(&mut transaction, 1, &message(b"a", None));
        transaction.finish(1000);
        assert_eq!(transaction.bytes(), 0);
        let content = transaction.finish(1000);
        assert_eq!((content.publishes.len(), content.unroutable.len()), (0, 0));
    }

    #[test]
    fn messages_get_the_commit_time_as_arrival_time() {
        let mut transaction = Transaction::default();
        publish(&mut transaction, 1, &message(b"a", None));
        publish(&mut transaction, 1, &message(b"b", Some(1500)));
        let content = transaction.finish(9000);
        let records = &content.publishes[0].batch.records;
        let (first, length) = batch::read(records).unwrap();
        let (second, _) = batch::read(&records[length..]).unwrap();
        assert_eq!((first.enqueued_ms, first.due_at_ms), (9000, None));
        assert_eq!(
            (second.enqueued_ms, second.due_at_ms),
            (9000, Some(9500)),
            "the time to live starts at the commit"
        );
    }
}
