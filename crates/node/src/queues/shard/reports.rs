//! Reports for operators: trace entries, and the log lines and events for the notices of queues.

use warren_broker::queue::{Effect, GetReply, Notice};
use warren_broker::topology::EVENT_VHOST;
use warren_broker::trace::{Entry, Event};
use warren_broker::{batch, trace};

use super::Slot;
use super::dead_letters::Transfers;
use crate::base::clock::Clock;
use crate::base::events::Events;
use crate::base::events::emit::{EventFields, number, text};
use crate::base::resources::Resources;

/// The fields of events that are headers of messages.
const MESSAGE_FIELDS: [&str; 2] = ["producer", "transaction_id"];

impl Slot {
    /// Writes the trace entries for the effects of a command. A trace must not stop its queue, so entries are dropped
    /// while the stream cannot take them.
    pub(super) fn trace(
        &mut self,
        clock: &Clock,
        resources: &Resources,
        events: &Events,
        transfers: &mut Transfers,
        effects: &[Effect],
        now_ms: u64,
    ) {
        let (vhost, queue) = (&*self.entry.vhost, &*self.entry.name);
        let Some(target) = events.trace_stream(vhost) else {
            if self.warnings.is_due(now_ms) {
                tracing::warn!(
                    vhost,
                    queue,
                    stream = trace::STREAM,
                    "trace entries are dropped: the trace stream is missing or overloaded"
                );
            }
            return;
        };
        let at_ms = clock.to_unix_ms(now_ms);
        let mut write = |event, seq, record: Option<&[u8]>| {
            let message = record.and_then(batch::read).map(|(message, _)| message);
            // The entry of a private message has only its number. The queue may have left the topology already.
            let message = message.filter(|it| self.entry.exclusive.is_none() || !it.exchange.is_empty());
            Entry::new(event, Some((queue, seq)), message, at_ms).send(now_ms, |entry| {
                if self.usage.quota.room_bytes() > 0 && resources.pass_alarm_for_node(entry.length()) {
                    transfers.add(&[target], entry, 0, None);
                }
            });
        };
        for effect in effects {
            match effect {
                Effect::Trace(event, seq, record) => write(*event, *seq, record.as_deref()),
                Effect::ReplyToGet(GetReply::Message { seq, record, .. }) => {
                    write(Event::Delivered, *seq, Some(record));
                }
                Effect::Deliver(delivery) => {
                    for entry in &delivery.entries {
                        write(Event::Delivered, entry.seq, delivery.data.get(entry.offset as usize..));
                    }
                }
                _ => {}
            }
        }
    }

    pub(super) fn report(&self, events: &Events, notice: Notice) {
        let (vhost, name) = (&*self.entry.vhost, &*self.entry.name);
        // The listeners of events are users of one vhost, so they get no parts of the messages of others.
        let is_shown = vhost == EVENT_VHOST && self.entry.exclusive.is_none();
        let emit = |event, mut fields: EventFields| {
            fields.retain(|(field, _)| is_shown || !MESSAGE_FIELDS.contains(field));
            events.emit(event, || [vec![("vhost", text(vhost)), ("name", text(name))], fields].concat());
        };
        match notice {
            Notice::MissedMessages { consumer, count } => {
                tracing::warn!(
                    vhost,
                    queue = name,
                    consumer,
                    count,
                    "a consumer has missed messages that retention deleted: increase the stream's \
                     retention, or consume faster"
                );
            }
            Notice::SequenceGap { producer, from, to, count } => {
                tracing::warn!(
                    vhost,
                    queue = name,
                    producer,
                    from,
                    to,
                    count,
                    "messages of a producer are missing: its sequence numbers have a gap"
                );
                emit(
                    "queue.sequence.gap",
                    vec![
                        ("producer", text(&producer)),
                        ("from", number(from)),
                        ("to", number(to)),
                        ("count", number(count)),
                    ],
                );
            }
            Notice::SharedProducerName(producer) => {
                emit("queue.sequence.shared_name", vec![("producer", text(&producer))]);
            }
            Notice::ProducerRefused(producer, reason) => {
                tracing::warn!(vhost, queue = name, producer, "messages of a producer are refused: {reason}");
            }
            Notice::InDoubt(transaction) => {
                tracing::warn!(
                    vhost,
                    exchange = name,
                    transaction,
                    "a transaction is in doubt: commit it or roll it back"
                );
                emit("transaction.in_doubt", vec![("transaction_id", text(&transaction))]);
            }
            Notice::FailedResolutions(total) => {
                tracing::warn!(
                    vhost,
                    exchange = name,
                    total,
                    "commits or rollbacks have failed: their transactions are unknown or have the opposite outcome"
                );
            }
        }
    }
}
