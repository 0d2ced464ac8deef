//! Registry of connections, consumers and counts reported by client tasks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use amq_protocol::types::FieldTable;
use bytes::Bytes;
use warren_broker::arguments::QueueType;
use warren_broker::counts::{DeadLetterCounts, ExchangeCounts, MessageCounts};
use warren_broker::exit::MessageFlow;
use warren_broker::ids::ConnectionId;
use warren_broker::queue::{ConsumerId, DeathReason};
use warren_broker::topology::QueueEntry;
use warren_platform::sync::lock;
use warren_storage::DamageCount;
use warren_storage::log::LogMetrics;

use super::ClientProtocol;
use super::QueueTotals;
use super::RecentKeys;
use super::declarations::RecentDeclarations;
use super::episodes::{ClientHabit, Episode, Habit, Habits, UNROUTABLE_MEMORY_MS};
use super::failures::Failures;
use super::histories::{HISTORIES_MAX, Histories};
use super::history::{HistorySlots, ObjectHistory, Series, Spans};
use super::model::{
    Churn, ConnectionDetails, ConnectionStats, ConsumerDetails, ResourceStats, SIZE_BOUNDS_BYTES,
    StorageStats, TlsDetails, Traffic, TrafficRates, client_name,
};
use crate::base::concurrent_map::ConcurrentMap;
use crate::base::refused_publishes::RefusedPublishes;
use crate::base::tls::TlsSession;

/// An open connection.
#[derive(Debug)]
pub struct ConnectionRecord {
    pub id: ConnectionId,
    pub peer: SocketAddr,
    pub local: SocketAddr,
    pub user: Box<str>,
    pub vhost: Box<str>,
    pub(crate) auth_mechanism: Box<str>,
    pub tls: Option<Arc<TlsSession>>,
    pub protocol: ClientProtocol,
    /// As operators see it, with the transport.
    pub(crate) protocol_name: String,
    pub client_properties: Arc<FieldTable>,
    pub(crate) timeout_s: u16,
    pub frame_max: u32,
    pub channel_max: u16,
    pub(crate) connected_at_ms: u64,
    pub(crate) activity: ConnectionActivity,
}

/// Statistics that the connection's task has published, and samples of them.
#[derive(Debug, Default)]
pub struct ConnectionActivity {
    stats: Mutex<ConnectionStats>,
    samples: Mutex<ConnectionSamples>,
    /// The queues that the connection has declared, each with the fingerprint of its arguments.
    pub(super) declared_queues: Mutex<BTreeMap<Arc<str>, u64>>,
}

/// Rates and histories of a connection and its channels.
#[derive(Debug, Default)]
struct ConnectionSamples {
    /// Bytes received and sent.
    traffic: ObjectHistory<2>,
    /// Channels with messages, sorted by number.
    channels: Vec<(u16, ObjectHistory<{ MessageCounts::COUNT }>)>,
}

/// Limits the histories of connections and channels.
#[derive(Debug, Default)]
pub struct ClientSlots {
    connections: HistorySlots,
    channels: HistorySlots,
}

impl ClientSlots {
    /// Starts a round of samples of all connections.
    pub fn start_round(&mut self) {
        self.connections.start_round(HISTORIES_MAX);
        self.channels.start_round(HISTORIES_MAX);
    }
}

impl ConnectionRecord {
    pub fn name(&self) -> String {
        format!("{} -> {}", self.peer, self.local)
    }

    pub fn details(&self, node: &str) -> ConnectionDetails {
        ConnectionDetails {
            id: self.id,
            node: node.to_owned(),
            peer: self.peer,
            local: self.local,
            user: self.user.to_string(),
            vhost: self.vhost.to_string(),
            auth_mechanism: self.auth_mechanism.to_string(),
            tls: self.tls.as_deref().map(tls_details),
            protocol: self.protocol_name.clone(),
            client_properties: FieldTable::clone(&self.client_properties),
            timeout_s: self.timeout_s,
            frame_max: self.frame_max,
            channel_max: self.channel_max,
            connected_at_ms: self.connected_at_ms,
        }
    }

    /// Updates the published statistics. Called by the connection's task only.
    pub fn update(&self, change: impl FnOnce(&mut ConnectionStats)) {
        change(&mut lock(&self.activity.stats));
    }

    /// Calls `read` with the published statistics.
    pub fn with_stats<T>(&self, read: impl FnOnce(&ConnectionStats) -> T) -> T {
        read(&lock(&self.activity.stats))
    }

    /// Returns the published statistics with current rates.
    pub fn stats(&self) -> ConnectionStats {
        let mut stats = lock(&self.activity.stats).clone();
        let samples = lock(&self.activity.samples);
        let [recv_oct, send_oct] = samples.traffic.rates();
        stats.rates = TrafficRates { recv_oct, send_oct };
        for channel in &mut stats.channels {
            channel.rates = samples.channel(channel.number).map(|history| Box::new(history.rates()));
        }
        stats
    }

    /// Takes a sample. Idle connections get no history, because there may be very many of them.
    pub fn sample(&self, now_ms: u64, slots: &mut ClientSlots) {
        let stats = lock(&self.activity.stats);
        let mut samples = lock(&self.activity.samples);
        let mut before = std::mem::take(&mut samples.channels).into_iter().peekable();
        let mut is_active = false;
        for channel in stats.channels.iter().filter(|channel| !channel.counts.is_zero()) {
            while before.next_if(|(number, _)| *number < channel.number).is_some() {}
            let known = before.next_if(|(number, _)| *number == channel.number);
            let (_, mut history) = known.unwrap_or_default();
            is_active |= history.record(now_ms, channel.counts.to_array(), &mut slots.channels);
            samples.channels.push((channel.number, history));
        }
        let traffic = [stats.traffic.recv_oct, stats.traffic.send_oct];
        samples.traffic.record_if_active(now_ms, traffic, is_active, &mut slots.connections);
    }

    /// Returns the history of the network traffic, if it is kept.
    pub fn history(&self, spans: Spans, now_ms: u64) -> Option<Series> {
        Some(lock(&self.activity.samples).traffic.samples()?.series(&["recv_oct", "send_oct"], spans, now_ms))
    }

    /// Returns the histories of a channel, if they are kept.
    pub fn channel_history(&self, number: u16, spans: Spans, now_ms: u64) -> Option<Series> {
        let samples = lock(&self.activity.samples);
        Some(samples.channel(number)?.samples()?.series(&MessageCounts::NAMES, spans, now_ms))
    }
}

impl ConnectionSamples {
    fn channel(&self, number: u16) -> Option<&ObjectHistory<{ MessageCounts::COUNT }>> {
        let at = self.channels.binary_search_by_key(&number, |(number, _)| *number).ok()?;
        Some(&self.channels[at].1)
    }
}

fn tls_details(tls: &TlsSession) -> TlsDetails {
    let certificate = tls.certificate.as_ref();
    TlsDetails {
        protocol: tls.version.to_owned(),
        cipher: tls.cipher.clone(),
        peer_subject: certificate.map(|certificate| certificate.subject.clone()),
        peer_issuer: certificate.map(|certificate| certificate.issuer.clone()),
        peer_validity: certificate.map(|certificate| certificate.validity.clone()),
    }
}

#[derive(Clone, Debug)]
pub struct ConsumerRecord {
    pub id: ConsumerId,
    pub connection: Arc<ConnectionRecord>,
    pub channel: u16,
    pub tag: Bytes,
    pub queue: Arc<QueueEntry>,
    pub no_ack: bool,
    pub exclusive: bool,
    pub prefetch: u16,
    pub priority: i32,
    pub arguments: FieldTable,
    pub timeout_ms: Option<u64>,
}

impl ConsumerRecord {
    /// `now_ms` is the time of the system clock.
    pub fn details(&self, node: &str, now_ms: u64) -> ConsumerDetails {
        let held = self.connection.with_stats(|stats| {
            let at = stats.held_deliveries.binary_search_by_key(&self.id, |held| held.consumer).ok()?;
            Some(stats.held_deliveries[at])
        });
        ConsumerDetails {
            id: self.id,
            node: node.to_owned(),
            connection: self.connection.id,
            connection_name: self.connection.name(),
            client_name: client_name(&self.connection.client_properties).map(str::to_owned),
            peer: self.connection.peer,
            user: self.connection.user.to_string(),
            channel: self.channel,
            tag: String::from_utf8_lossy(&self.tag).into_owned(),
            vhost: self.queue.vhost.to_string(),
            queue: self.queue.name.to_string(),
            ack_required: !self.no_ack,
            exclusive: self.exclusive,
            prefetch: self.prefetch,
            priority: self.priority,
            arguments: self.arguments.clone(),
            timeout_ms: self.timeout_ms,
            unacked: held.map_or(0, |held| held.count),
            oldest_unacked_age_ms: held.map(|held| now_ms.saturating_sub(held.oldest_ms)),
        }
    }
}

/// Counters that several tasks update occasionally.
#[derive(Debug)]
struct AtomicCounts<const N: usize>([AtomicU64; N]);

impl<const N: usize> Default for AtomicCounts<N> {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl<const N: usize> AtomicCounts<N> {
    fn add(&self, counts: [u64; N]) {
        for (sum, count) in self.0.iter().zip(counts).filter(|(_, count)| *count > 0) {
            sum.fetch_add(count, Ordering::Relaxed);
        }
    }

    fn clear(&self) {
        self.0.iter().for_each(|sum| sum.store(0, Ordering::Relaxed));
    }

    fn get(&self) -> [u64; N] {
        self.0.each_ref().map(|sum| sum.load(Ordering::Relaxed))
    }
}

/// Counts of a client since its last report.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientCounts {
    pub messages: MessageCounts,
    pub received_confirm: u64,
    pub routed: u64,
    pub traffic: Traffic,
    /// Messages by size: one bucket for each of [`SIZE_BOUNDS_BYTES`], and one for larger messages.
    pub sizes: [u64; SIZE_BOUNDS_BYTES.len() + 1],
    pub size_sum: u64,
    /// Bucket of the last message, and its bounds. Most messages have about the same size as the previous
    /// one.
    last_size_index: usize,
    last_size_above: u64,
    last_size_up_to: u64,
}

impl ClientCounts {
    /// Counts a published message with this body size.
    #[inline]
    pub(crate) fn count_size(&mut self, bytes: usize) {
        let bytes = bytes as u64;
        if bytes <= self.last_size_above || bytes > self.last_size_up_to {
            self.find_size(bytes);
        }
        if let Some(bucket) = self.sizes.get_mut(self.last_size_index) {
            *bucket += 1;
        }
        self.size_sum += bytes;
    }

    #[inline(never)]
    fn find_size(&mut self, bytes: u64) {
        self.last_size_index = SIZE_BOUNDS_BYTES.partition_point(|bound| *bound < bytes);
        self.last_size_above = self.last_size_index.checked_sub(1).map_or(0, |at| SIZE_BOUNDS_BYTES[at]);
        self.last_size_up_to = SIZE_BOUNDS_BYTES.get(self.last_size_index).copied().unwrap_or(u64::MAX);
    }
}

/// Network traffic and messages of the clients of a vhost.
#[derive(Clone, Copy, Debug, Default)]
pub struct VhostCounts {
    pub recv_oct: u64,
    pub send_oct: u64,
    pub messages: MessageCounts,
}

/// Vhost and name of an exchange.
pub type ExchangeKey = (Box<str>, Box<str>);

/// The sum of the [`ClientCounts`] of one protocol.
#[derive(Debug, Default)]
struct ClientTotals {
    messages: AtomicCounts<{ MessageCounts::COUNT }>,
    /// Publishes with confirms, routed publishes, the four fields of [`Traffic`], and the sum of message
    /// sizes.
    other_counts: AtomicCounts<7>,
    sizes: AtomicCounts<{ SIZE_BOUNDS_BYTES.len() + 1 }>,
}

/// Statistics reported by the node's tasks.
#[derive(Debug, Default)]
pub struct Statistics {
    pub connections: ConcurrentMap<ConnectionId, Arc<ConnectionRecord>>,
    pub consumers: ConcurrentMap<ConsumerId, Arc<ConsumerRecord>>,
    pub refused_publishes: RefusedPublishes,
    /// For each exchange: its counts, and the keys and the episode of its latest unroutable publishes.
    exchanges: ConcurrentMap<ExchangeKey, (ExchangeCounts, RecentKeys, Episode)>,
    habits: Mutex<Habits>,
    pub(super) recent_declarations: Mutex<RecentDeclarations>,
    failures: Mutex<Failures>,
    vhosts: ConcurrentMap<Box<str>, VhostCounts>,
    clients: [ClientTotals; ClientProtocol::ALL.len()],
    /// Metrics of the log, once it is open.
    log: OnceLock<LogMetrics>,
    churn: Mutex<Churn>,
    deaths: AtomicCounts<{ DeadLetterCounts::COUNT }>,
    /// Counts of queues that were deleted or moved to another node, by type.
    deleted_queues: Mutex<[(MessageCounts, MessageFlow); QueueType::ALL.len()]>,
    /// The latest measurements. The alarms are not set.
    resources: Mutex<ResourceStats>,
    cold_bytes: AtomicU64,
    cold_reads: AtomicU64,
    damage: Mutex<DamageCount>,
    histories: Mutex<Histories>,
}

impl Statistics {
    /// Clients choose how large the records are, so they are read outside the map, which new connections need.
    pub fn connection_records(&self) -> Vec<Arc<ConnectionRecord>> {
        self.connections.iter().map(|record| Arc::clone(&record)).collect()
    }

    /// Like [`Self::connection_records`], for consumers.
    pub fn consumer_records(&self) -> Vec<Arc<ConsumerRecord>> {
        self.consumers.iter().map(|record| Arc::clone(&record)).collect()
    }

    /// Sets all counts of messages and clients to zero, and forgets their histories.
    pub fn clear(&self) {
        self.exchanges.clear();
        self.vhosts.clear();
        *lock(&self.habits) = Habits::default();
        lock(&self.recent_declarations).clear();
        *self.failures() = Failures::default();
        for totals in &self.clients {
            totals.messages.clear();
            totals.other_counts.clear();
            totals.sizes.clear();
        }
        self.deaths.clear();
        *lock(&self.churn) = Churn::default();
        *lock(&self.deleted_queues) = Default::default();
        *lock(&self.histories) = Histories::default();
    }

    pub(crate) fn add_client_counts(&self, protocol: ClientProtocol, counts: &ClientCounts) {
        let totals = &self.clients[protocol as usize];
        totals.messages.add(counts.messages.to_array());
        let Traffic { recv_oct, recv_cnt, send_oct, send_cnt } = counts.traffic;
        let ClientCounts { received_confirm, routed, size_sum, .. } = *counts;
        totals.other_counts.add([received_confirm, routed, recv_oct, recv_cnt, send_oct, send_cnt, size_sum]);
        totals.sizes.add(counts.sizes);
    }

    /// Returns the sum of the counts of all clients with these protocols.
    pub fn client_counts(&self, protocols: &[ClientProtocol]) -> ClientCounts {
        let sum = ClientTotals::default();
        for totals in protocols.iter().map(|protocol| &self.clients[*protocol as usize]) {
            sum.messages.add(totals.messages.get());
            sum.other_counts.add(totals.other_counts.get());
            sum.sizes.add(totals.sizes.get());
        }
        let [received_confirm, routed, recv_oct, recv_cnt, send_oct, send_cnt, size_sum] =
            sum.other_counts.get();
        ClientCounts {
            messages: MessageCounts::from_array(sum.messages.get()),
            received_confirm,
            routed,
            traffic: Traffic { recv_oct, recv_cnt, send_oct, send_cnt },
            sizes: sum.sizes.get(),
            size_sum,
            ..ClientCounts::default()
        }
    }

    pub fn set_log_metrics(&self, log: LogMetrics) {
        let _ = self.log.set(log);
    }

    /// See [`LogMetrics::disk_delay_ms`].
    pub fn disk_delay_ms(&self) -> u64 {
        self.log.get().map_or(0, LogMetrics::disk_delay_ms)
    }

    pub fn set_damage(&self, damage: DamageCount) {
        *lock(&self.damage) = damage;
    }

    /// Returns disk use and activity.
    pub fn storage_stats(&self) -> StorageStats {
        let log = self.log.get().map(LogMetrics::stats).unwrap_or_default();
        let damage = *lock(&self.damage);
        StorageStats {
            damaged_places: damage.present,
            damaged_places_found: damage.found,
            log_bytes: log.live_bytes,
            cold_bytes: self.cold_bytes.load(Ordering::Relaxed),
            cold_reads: self.cold_reads.load(Ordering::Relaxed),
            log_syncs: log.syncs,
            log_written_bytes: log.written_bytes,
            log_sync_us: log.sync_us,
            log_syncs_within: log.syncs_within.to_vec(),
        }
    }

    /// Adds messages that a client has published to an exchange.
    pub(crate) fn add_exchange_counts(
        &self,
        vhost: &str,
        exchange: &str,
        counts: &ExchangeCounts,
        unroutable_keys: &RecentKeys,
        now_ms: u64,
    ) {
        let mut entry = self.exchanges.entry((vhost.into(), exchange.into())).or_default();
        entry.0.add(counts);
        if counts.unroutable > 0 {
            if entry.2.is_over(UNROUTABLE_MEMORY_MS, now_ms) {
                entry.1 = RecentKeys::default();
            }
            entry.1.add_all(unroutable_keys);
            entry.2.add(counts.unroutable, UNROUTABLE_MEMORY_MS, now_ms);
        }
    }

    /// Returns the exchanges with recent unroutable publishes, sorted.
    pub fn unroutable(&self, now_ms: u64) -> Vec<(ExchangeKey, RecentKeys, Episode)> {
        let recent = self.exchanges.iter().filter(|entry| !entry.2.is_over(UNROUTABLE_MEMORY_MS, now_ms));
        let mut recent: Vec<_> =
            recent.map(|entry| (entry.key().clone(), entry.1.clone(), entry.2)).collect();
        recent.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        recent
    }

    pub(crate) fn note_habit(&self, habit: Habit, connection: &ConnectionRecord, now_ms: u64) {
        // A device that sleeps between its readings must connect for each one, and a fleet may share its user and its address.
        if connection.protocol.is_mqtt() {
            return;
        }
        let (vhost, user) = (connection.vhost.clone(), connection.user.clone());
        let habit = ClientHabit { habit, vhost, user, host: connection.peer.ip() };
        lock(&self.habits).note(habit, client_name(&connection.client_properties), now_ms);
    }

    pub fn habits(&self, now_ms: u64) -> Habits {
        let mut habits = lock(&self.habits);
        habits.forget_ended(now_ms);
        habits.clone()
    }

    pub fn unroutable_keys(&self, key: &ExchangeKey) -> RecentKeys {
        self.exchanges.get(key).map(|entry| entry.1.clone()).unwrap_or_default()
    }

    pub fn exchanges(&self) -> Vec<(ExchangeKey, ExchangeCounts)> {
        self.exchanges.iter().map(|entry| (entry.key().clone(), entry.value().0)).collect()
    }

    /// Removes deleted exchanges.
    pub fn retain_exchanges(&self, exists: impl Fn(&str, &str) -> bool) {
        self.exchanges.retain(|(vhost, name), _| exists(vhost, name));
    }

    /// Adds the counts of a client of this vhost.
    pub(crate) fn add_vhost_counts(&self, vhost: &str, counts: &ClientCounts) {
        let mut sum = self.vhosts.entry(vhost.into()).or_default();
        sum.recv_oct += counts.traffic.recv_oct;
        sum.send_oct += counts.traffic.send_oct;
        sum.messages.add(&counts.messages);
    }

    pub fn vhost_counts(&self, vhost: &str) -> VhostCounts {
        self.vhosts.get(vhost).map(|counts| *counts).unwrap_or_default()
    }

    /// Removes deleted vhosts.
    pub fn retain_vhosts(&self, exists: impl Fn(&str) -> bool) {
        self.vhosts.retain(|name, _| exists(name));
    }

    /// Counts created or deleted objects.
    pub(crate) fn count_churn(&self, change: impl FnOnce(&mut Churn)) {
        change(&mut lock(&self.churn));
    }

    pub fn churn(&self) -> Churn {
        *lock(&self.churn)
    }

    /// Counts messages that left a queue without an acknowledgement.
    pub(crate) fn count_deaths(&self, reason: DeathReason, count: u64) {
        let mut counts = DeadLetterCounts::default();
        *match reason {
            DeathReason::MaxLength => &mut counts.maxlen,
            DeathReason::Rejected => &mut counts.rejected,
            DeathReason::Expired => &mut counts.expired,
            DeathReason::DeliveryLimit => &mut counts.delivery_limit,
            DeathReason::QueueExpired | DeathReason::Due | DeathReason::Committed => return,
        } = count;
        self.deaths.add(counts.to_array());
    }

    /// Counts dead letters that their target queues have confirmed.
    pub(crate) fn count_confirmed_dead_letters(&self, count: u64) {
        self.deaths.add(DeadLetterCounts { confirmed: count, ..DeadLetterCounts::default() }.to_array());
    }

    /// Counts messages that have become undeliverable, and such messages that are gone for good.
    pub(crate) fn count_undeliverable(&self, undeliverable: u64, dropped: u64) {
        self.deaths
            .add(DeadLetterCounts { undeliverable, dropped, ..DeadLetterCounts::default() }.to_array());
    }

    pub fn deaths(&self) -> DeadLetterCounts {
        DeadLetterCounts::from_array(self.deaths.get())
    }

    /// Keeps the counts of a queue that was deleted or moved to another node.
    pub(crate) fn add_deleted_queue(
        &self,
        queue_type: QueueType,
        counts: &MessageCounts,
        flow: &MessageFlow,
    ) {
        if !counts.is_zero() || flow.entered() > 0 {
            let (all_counts, all_flow) = &mut lock(&self.deleted_queues)[type_index(queue_type)];
            all_counts.add(counts);
            all_flow.add(flow);
        }
    }

    /// Returns the counts of queues that were deleted or moved to another node, by type.
    pub(crate) fn deleted_queue_counts(&self) -> [(MessageCounts, MessageFlow); QueueType::ALL.len()] {
        *lock(&self.deleted_queues)
    }

    pub fn failures(&self) -> MutexGuard<'_, Failures> {
        lock(&self.failures)
    }

    pub fn histories(&self) -> MutexGuard<'_, Histories> {
        lock(&self.histories)
    }

    pub fn update_resources(&self, change: impl FnOnce(&mut ResourceStats)) {
        change(&mut lock(&self.resources));
    }

    pub fn resources(&self) -> ResourceStats {
        lock(&self.resources).clone()
    }

    pub(crate) fn count_cold_read(&self) {
        self.cold_reads.fetch_add(1, Ordering::Relaxed);
    }

    pub fn set_cold_bytes(&self, bytes: u64) {
        self.cold_bytes.store(bytes, Ordering::Relaxed);
    }
}

/// Index of a queue type in [`TotalsByType`].
pub fn type_index(queue_type: QueueType) -> usize {
    queue_type as usize
}

/// Totals of classic queues, quorum queues and streams, in this order; see [`type_index`].
pub type TotalsByType = [QueueTotals; QueueType::ALL.len()];
