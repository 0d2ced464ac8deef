//! Counters of a connection, reported to the node periodically.

use std::sync::Arc;

use warren_broker::channel::Channel;
use warren_broker::channel::consumers::ChannelConsumer;
use warren_broker::counts::{ExchangeCounts, MessageCounts};
use warren_broker::delay;
use warren_broker::queue::{ConsumerId, ConsumerSpec};
use warren_broker::topology::{Outcome, QueueEntry, consumer_bytes};
use warren_protocol::connection::Connection;
use warren_protocol::inbound::Publish;

use super::context::Context;
use super::events;
use crate::base::statistics::episodes::Habit;
use crate::base::statistics::model::client_name;
use crate::base::statistics::{
    ChannelStats, ClientCounts, ConnectionActivity, ConnectionRecord, ConnectionState, ConnectionStats,
    ConsumerRecord, Failure, FailureObject, FailureReason, HeldDeliveries, RecentKeys,
};

/// How often counters are reported.
const REPORT_INTERVAL_MS: u64 = 500;
/// Maximum number of exchanges with unreported counts.
const EXCHANGES_MAX: usize = 64;

/// A connection or a declaration that serves this number of messages may be a habit of its client.
const FEW_MESSAGES: std::ops::RangeInclusive<u64> = 1..=2;
/// A connection that lasts longer was not opened for its few messages.
const SHORT_CONNECTION_MS: u64 = 5000;

/// Counts since the last report.
#[derive(Debug, Default)]
pub(super) struct SessionCounters {
    /// The connection's public record. `None` until a vhost is open.
    record: Option<Arc<ConnectionRecord>>,
    /// Time of the next report.
    next_report_ms: u64,
    counts: ClientCounts,
    exchanges: Vec<(Box<[u8]>, ExchangeCounts, RecentKeys)>,
    /// Position of the exchange used last.
    last_exchange: usize,
    has_new_counts: bool,
    /// Publishes in earlier reports, and all publishes before the last declaration of a queue.
    reported_publishes: u64,
    publishes_at_declaration: u64,
    /// Whether an ignored delay was recorded since the last report.
    has_ignored_delay: bool,
}

impl SessionCounters {
    pub(super) fn count_received(&mut self, bytes: usize) {
        self.counts.traffic.recv_oct += bytes as u64;
        self.counts.traffic.recv_cnt += 1;
    }

    pub(super) fn count_sent(&mut self, bytes: usize) {
        self.counts.traffic.send_oct += bytes as u64;
        self.counts.traffic.send_cnt += 1;
    }

    /// Reports in the next loop, so that changes become visible immediately.
    pub(super) fn report_soon(&mut self) {
        self.next_report_ms = 0;
    }

    #[inline]
    pub(super) fn is_report_due(&self, now_ms: u64) -> bool {
        now_ms >= self.next_report_ms
    }

    #[inline]
    pub(super) fn count_size(&mut self, body_bytes: usize) {
        self.counts.count_size(body_bytes);
    }

    /// Position of the exchange used last, for [`Self::count_cached`].
    pub(super) fn last_exchange_position(&self) -> usize {
        self.last_exchange
    }

    /// Counts publishes that matched the cache: `count` messages, each to `copies` queues.
    pub(super) fn count_cached(&mut self, channel: &mut Channel, exchange: usize, copies: usize, count: u64) {
        if let Some((_, exchange, _)) = self.exchanges.get_mut(exchange) {
            exchange.publish_in += count;
            exchange.publish_out += count * copies as u64;
        }
        self.counts.routed += count;
        self.counts.received_confirm += if channel.confirms.is_some() { count } else { 0 };
        self.has_new_counts = true;
        count_on_channel(channel, &mut self.counts, |counts| counts.publish += count);
    }

    fn exchange(&mut self, name: &[u8]) -> (&mut ExchangeCounts, &mut RecentKeys) {
        if self.exchanges.get(self.last_exchange).is_none_or(|(last, ..)| **last != *name) {
            let found = self.exchanges.iter().position(|(known, ..)| **known == *name);
            self.last_exchange = found.unwrap_or_else(|| {
                self.exchanges.push((name.into(), ExchangeCounts::default(), RecentKeys::default()));
                self.exchanges.len() - 1
            });
        }
        let (_, counts, unroutable_keys) = &mut self.exchanges[self.last_exchange];
        (counts, unroutable_keys)
    }
}

/// Counts messages for the channel and for the node.
fn count_on_channel(channel: &mut Channel, counts: &mut ClientCounts, change: impl Fn(&mut MessageCounts)) {
    change(&mut channel.counts);
    change(&mut counts.messages);
}

impl Context {
    /// Makes the connection visible after its vhost was opened.
    pub(super) fn register_connection(&mut self, connection: &Connection) {
        let tuning = connection.tuning();
        let record = Arc::new(ConnectionRecord {
            id: self.link.id,
            peer: self.endpoint.peer,
            local: self.endpoint.local.unwrap_or(self.endpoint.peer),
            user: self.access.user().into(),
            vhost: self.access.vhost().into(),
            auth_mechanism: self.access.mechanism().into(),
            tls: self.endpoint.tls.clone(),
            protocol: self.endpoint.protocol,
            protocol_name: self.endpoint.protocol_name(),
            client_properties: connection.shared_client_properties(),
            timeout_s: tuning.heartbeat_s,
            frame_max: tuning.frame_max,
            channel_max: tuning.channel_max,
            connected_at_ms: self.shared.clock.to_unix_ms(self.now_ms),
            activity: ConnectionActivity::default(),
        });
        events::emit_connection_created(&self.shared.config, &self.shared.events, &record);
        self.shared.statistics.count_churn(|churn| churn.connection_created += 1);
        self.shared.statistics.connections.insert(self.link.id, Arc::clone(&record));
        self.counters.record = Some(record);
        self.counters.report_soon();
    }

    /// Removes the connection from the statistics.
    pub(super) fn unregister_connection(&mut self) {
        if let Some(record) = self.counters.record.take() {
            self.shared.statistics.connections.remove(&self.link.id);
            self.shared.statistics.count_churn(|churn| churn.connection_closed += 1);
            events::emit_connection_closed(&self.shared.config, &self.shared.events, &record);
            let is_short =
                self.shared.clock.to_unix_ms(self.now_ms) < record.connected_at_ms + SHORT_CONNECTION_MS;
            if is_short && FEW_MESSAGES.contains(&self.counters.reported_publishes) {
                self.shared.statistics.note_habit(Habit::Connecting, &record, self.now_ms);
            }
        }
    }

    /// Counts a declaration that was not passive. Clients must repeat those of queues that delete themselves, and Celery
    /// does so for each task. Only the other ones can be a habit.
    pub(super) fn count_declaration(&mut self, queue: &QueueEntry, outcome: &Outcome) {
        if let Some(record) = self.counters.record.as_ref().filter(|_| queue.exclusive.is_none()) {
            self.shared.statistics.note_declaration(
                record,
                queue,
                outcome.has_previous_arguments,
                self.now_ms,
            );
        }
        let publishes = self.counters.reported_publishes + self.counters.counts.messages.publish;
        let served = publishes - std::mem::replace(&mut self.counters.publishes_at_declaration, publishes);
        let is_needed = !outcome.created && (queue.auto_delete || queue.settings.expires_ms.is_some());
        if let Some(record) =
            self.counters.record.as_ref().filter(|_| !is_needed && FEW_MESSAGES.contains(&served))
        {
            self.shared.statistics.note_habit(Habit::Declaring, record, self.now_ms);
        }
    }

    /// Emits `channel.created` or `channel.closed`.
    pub(super) fn emit_channel_event(&self, event: &str, number: u16) {
        if let Some(record) = &self.counters.record {
            events::emit_channel_event(&self.shared.events, record, event, number);
        }
    }

    pub(super) fn register_consumer(
        &mut self,
        number: u16,
        consumer: &ChannelConsumer,
        spec: &ConsumerSpec,
        arguments: amq_protocol::types::FieldTable,
        queue: &Arc<QueueEntry>,
    ) {
        let Some(connection) = self.counters.record.clone() else { return };
        let record = ConsumerRecord {
            id: consumer.id,
            connection,
            channel: number,
            tag: consumer.tag.clone(),
            queue: Arc::clone(queue),
            no_ack: consumer.no_ack,
            exclusive: spec.exclusive,
            prefetch: spec.prefetch,
            priority: spec.priority,
            arguments,
            timeout_ms: consumer.timeout_ms,
        };
        self.shared.connections.registry.add_consumer(self.link.id, consumer_bytes(&record.arguments));
        events::emit_consumer_event(&self.shared.events, "consumer.created", &record);
        self.shared.statistics.consumers.insert(consumer.id, Arc::new(record));
        self.counters.report_soon();
    }

    pub(super) fn unregister_consumer(&mut self, id: ConsumerId) {
        if let Some((_, record)) = self.shared.statistics.consumers.remove(&id) {
            self.shared.connections.registry.remove_consumer(self.link.id, consumer_bytes(&record.arguments));
            events::emit_consumer_event(&self.shared.events, "consumer.deleted", &record);
        }
        self.counters.report_soon();
    }

    /// Counts an accepted publish that goes to this number of queues.
    pub(super) fn count_publish(&mut self, publish: &Publish<'_>, copies: usize, is_unroutable: bool) {
        let Self { channels, counters, .. } = self;
        let Some(channel) = channels.get_mut(publish.channel) else { return };

        let (exchange, unroutable_keys) = counters.exchange(publish.exchange);
        if is_unroutable {
            exchange.unroutable += 1;
            unroutable_keys.add(&String::from_utf8_lossy(publish.routing_key));
        }
        exchange.publish_in += 1;
        exchange.publish_out += copies as u64;
        counters.counts.routed += u64::from(copies > 0);
        counters.counts.received_confirm += u64::from(channel.confirms.is_some());
        counters.counts.count_size(publish.body.len());
        counters.has_new_counts = true;
        count_on_channel(channel, &mut counters.counts, |counts| {
            counts.publish += 1;
            if is_unroutable {
                *(if publish.mandatory {
                    &mut counts.return_unroutable
                } else {
                    &mut counts.drop_unroutable
                }) += 1;
            }
        });
    }

    /// Records a publish that asks for a delay and gets none. Only one for each report is recorded, because the messages are
    /// stored, and must not queue up at the lock of the record.
    #[cold]
    pub(super) fn note_undelayed(&mut self, exchange: &[u8], headers: &[u8]) {
        if self.counters.has_ignored_delay || delay::delay_ms(headers).is_none() {
            return;
        }
        self.counters.has_ignored_delay = true;
        let exchange = String::from_utf8_lossy(exchange).into_owned();
        let text = format!("exchange '{exchange}' ignores the header x-delay, and routes messages at once");
        let object = Some(FailureObject::Exchange(exchange));
        let name = self.counters.record.as_ref().and_then(|record| client_name(&record.client_properties));
        let failure = Failure { object, ..Failure::new(FailureReason::DelayIgnored, text) };
        self.shared.failures.record(self.failing_client(name), failure, 1);
    }

    pub(super) fn count_messages(&mut self, number: u16, change: impl Fn(&mut MessageCounts)) {
        let Self { channels, counters, .. } = self;
        if let Some(channel) = channels.get_mut(number) {
            counters.has_new_counts = true;
            count_on_channel(channel, &mut counters.counts, change);
        }
    }

    /// Reports the counters to the node. Returns whether the positions of exchanges have become invalid.
    pub(super) fn report_counters(&mut self, state: ConnectionState) -> bool {
        self.counters.next_report_ms = self.now_ms + REPORT_INTERVAL_MS;
        self.counters.has_ignored_delay = false;
        let statistics = &self.shared.statistics;
        let counts = std::mem::take(&mut self.counters.counts);
        statistics.add_client_counts(self.endpoint.protocol, &counts);
        self.counters.reported_publishes += counts.messages.publish;
        for (name, counts, keys) in &mut self.counters.exchanges {
            if !counts.is_zero() {
                let name = std::str::from_utf8(name).unwrap_or_default();
                statistics.add_exchange_counts(
                    self.access.vhost(),
                    name,
                    &std::mem::take(counts),
                    &std::mem::take(keys),
                    self.now_ms,
                );
            }
        }
        let forgets_exchanges = self.counters.exchanges.len() > EXCHANGES_MAX;
        if forgets_exchanges {
            self.counters.exchanges = Vec::new();
        }
        if !self.access.vhost().is_empty() {
            statistics.add_vhost_counts(self.access.vhost(), &counts);
        }
        let Some(record) = &self.counters.record else { return forgets_exchanges };
        let is_new = std::mem::take(&mut self.counters.has_new_counts);
        record.update(|stats| {
            let traffic = &mut stats.traffic;
            traffic.recv_oct += counts.traffic.recv_oct;
            traffic.recv_cnt += counts.traffic.recv_cnt;
            traffic.send_oct += counts.traffic.send_oct;
            traffic.send_cnt += counts.traffic.send_cnt;
            stats.state = state;
            stats.pending_bytes = self.output.queued_bytes() as u64;
            self.report_channels(stats, is_new);
        });
        forgets_exchanges
    }

    fn report_channels(&self, stats: &mut ConnectionStats, is_new: bool) {
        stats.channels.retain(|known| self.channels.get(known.number).is_some());
        let are_all_known = stats.channels.len() == self.channels.len();
        if !are_all_known {
            let known: std::collections::BTreeSet<_> =
                stats.channels.iter().map(|known| known.number).collect();
            let unknown = self.channels.numbers().filter(|number| !known.contains(number));
            let new = unknown.map(|number| ChannelStats { number, ..ChannelStats::default() });
            stats.channels.reserve_exact(self.channels.len() - stats.channels.len());
            stats.channels.extend(new);
            stats.channels.sort_unstable_by_key(|known| known.number);
        }
        let now_ms = self.shared.clock.to_unix_ms(self.now_ms);
        stats.held_deliveries.clear();
        for reported in &mut stats.channels {
            let Some(channel) = self.channels.get(reported.number) else { continue };
            stats.held_deliveries.extend(channel.unacked.by_source(self.now_ms).map(
                |(source, count, at_ms)| {
                    let oldest_ms = self.shared.clock.to_unix_ms(at_ms);
                    HeldDeliveries { consumer: source.consumer, queue: source.target.id.0, count, oldest_ms }
                },
            ));
            let transaction = channel.transaction.as_deref();
            let is_active = reported.active_ms == 0 || is_new && reported.counts != channel.counts;
            *reported = ChannelStats {
                number: reported.number,
                link: channel.link.clone(),
                confirm: channel.confirms.is_some(),
                transactional: transaction.is_some(),
                consumer_count: (channel.consumers.len() + usize::from(channel.reply_consumer.is_some()))
                    as u64,
                unacked: channel.unacked.count(),
                unconfirmed: channel.confirms.as_ref().map_or(0, |confirms| confirms.pending_count()),
                uncommitted: transaction.map_or(0, |transaction| transaction.messages()),
                acks_uncommitted: channel.unacked.uncommitted(),
                prefetch: channel.prefetch,
                global_prefetch: channel.shared_prefetch.limit(),
                counts: channel.counts,
                active_ms: if is_active { now_ms } else { reported.active_ms },
                rates: None,
            };
        }
        stats.held_deliveries.sort_unstable_by_key(|held| held.consumer);
    }
}
