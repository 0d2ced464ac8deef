//! Fair queues: each tenant gets a lane, and the lanes take turns.
//!
//! Each lane costs memory, chunks and work per round, so
//! there are only 120 for single tenants. All further tenants share the *levels*: lanes that take 1, 2, 4, 8, ... messages
//! of each of them, and that are served from the first to the last.
//!
//! ```text
//! own lanes    A A A A A A A       one message of each in a round
//!              B B
//! level 0      X Y Z q             as many messages in a round as there are tenants in the levels
//! level 1      X X Y Z Z Y
//! level 2      X Z X X Z X ...
//! ```
//!
//! The first message of the quiet tenant q waits for at most one message of each other tenant, however many there are.
//! A tenant only goes to deeper levels while it has messages, so its order holds. The tables have the lane of each tenant,
//! so that the order also holds after a restart.
//!
//! - `placement`: chooses the lane for each new message
//! - `limits`: the rate and the unacknowledged messages of each tenant

mod limits;
mod placement;

pub(in crate::queue) use limits::{TenantId, TenantTurn};

use std::cmp::Reverse;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::arguments::{KeySettings, Rate};
use crate::batch::Message;
use crate::maps::Map;
use crate::queue::WaitReason;
use crate::queue::operators::operations::first_by_key;
use crate::queue::ranks::{LEVELS, OWN_LANES};
use crate::queue::states::MessageStates;
use crate::queue::store::{BitSet, Lane, SegmentPosition, base_of, rank_of};
use limits::TenantLimits;
use placement::Span;

/// Limits the memory for tenants with messages. Further ones share a lane, and only a hash of their names is kept.
const TENANTS_MAX: usize = 100_000;
/// Tenants without messages are forgotten when there are this many, or twice as many as after the last time.
const CLEANUP_TENANTS_MIN: usize = 1024;
const RATE_WINDOW_MS: u64 = 5000;

/// Returns how many messages of each tenant a level takes. The last one also takes all further ones.
fn level_size(lane: u8) -> u64 {
    1 << (LEVELS.end() - lane)
}

#[derive(Debug)]
pub(in crate::queue) struct Tenants {
    settings: KeySettings,
    by_name: Map<Box<[u8]>, Tenant>,
    /// Hashes of the tenants that have used the overflow lane since it was empty.
    overflowed: BitSet,
    /// New tenants until the next cleanup.
    cleanup_in: usize,
    /// The own lane that a tenant has taken last.
    last_taken: u8,
    /// By the rank of the lane.
    usage: Vec<LaneUsage>,
    window_start_ms: u64,
    pub(in crate::queue) limits: TenantLimits,
}

#[derive(Clone, Debug)]
struct Tenant {
    /// The lane of its last message.
    lane: u8,
    /// Its messages in each level so far; empty for a tenant with a lane of its own.
    spans: Vec<Span>,
    /// The lane that the tables have for it.
    recorded_lane: Option<u8>,
}

#[derive(Clone, Debug, Default)]
struct LaneUsage {
    /// The tenant of an own lane.
    owner: Option<(TenantId, Box<[u8]>)>,
    unacked: u32,
    /// Published and delivered messages in this window, and per second in the one before.
    counts: [u32; 2],
    rates: [f32; 2],
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantStats {
    /// Tenants with messages.
    pub count: u64,
    /// Levels with messages, which the tenants without a lane of their own share.
    pub shared_lanes: u64,
    /// Age of the oldest ready message.
    pub wait_ms_max: u64,
}

/// If the tenant shares lanes, `ready` is an upper bound, and the rates and the age are those of its last lane.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TenantInfo {
    pub tenant: String,
    pub ready: u64,
    pub unacked: u64,
    /// Messages per second.
    pub publish_rate: f32,
    pub deliver_rate: f32,
    pub oldest_age_ms: u64,
    pub at_max_unacked: bool,
    pub shares_lane: bool,
}

impl Tenant {
    fn is_in_levels(&self, states: &MessageStates) -> bool {
        self.spans.iter().rev().any(|span| span.has_messages(states))
    }
}

impl Tenants {
    pub(super) fn configure(
        old: Option<Self>,
        settings: KeySettings,
        rate: Option<Rate>,
        states: &MessageStates,
        now_ms: u64,
    ) -> Self {
        if let Some(mut old) = old.filter(|old| old.settings.key == settings.key) {
            old.limits.configure(&states.store, rate, settings.unacked_max, now_ms);
            return Self { settings, ..old };
        }
        let mut tenants = Self {
            by_name: Map::default(),
            overflowed: BitSet::default(),
            cleanup_in: CLEANUP_TENANTS_MIN,
            last_taken: 0,
            usage: vec![LaneUsage::default(); 256],
            window_start_ms: now_ms,
            limits: TenantLimits::default(),
            settings,
        };
        tenants.limits.configure(&states.store, rate, tenants.settings.unacked_max, now_ms);
        states
            .store
            .tables()
            .tenant_lanes()
            .iter()
            .for_each(|(name, lane)| tenants.restore(states, name, *lane));
        tenants
    }

    /// Adds a tenant from the tables. Any message in the levels down to its last one may belong to it.
    fn restore(&mut self, states: &MessageStates, name: &[u8], lane: u8) {
        let id = TenantLimits::id(name);
        let levels = (lane..=*LEVELS.end()).rev().filter(|_| LEVELS.contains(&lane));
        let span = |level| Span {
            seqs: base_of(level)..states.store.next_seq(base_of(level)),
            count: level_size(level),
        };
        self.usage[usize::from(lane)].owner = OWN_LANES.contains(&lane).then(|| (id, name.into()));
        self.by_name.insert(
            name.into(),
            Tenant { lane, spans: levels.map(span).collect(), recorded_lane: Some(lane) },
        );
    }

    fn owner(&self, seq: u64) -> Option<TenantId> {
        self.usage[usize::from(rank_of(seq))].owner.as_ref().map(|(id, _)| *id)
    }

    /// Identifies the turn of a lane that is no level. An own lane has a new one when another tenant takes it.
    pub(super) fn turn_holder(&self, base: u64) -> TenantId {
        self.owner(base).unwrap_or(base)
    }

    /// Whether a message in memory can be delivered without passing one of its tenant in an earlier level.
    pub(super) fn has_none_in_earlier_levels(&self, states: &MessageStates, seq: u64) -> bool {
        let message = states.store.segment_of(seq).and_then(|segment| segment.message(seq));
        let tenant = message.and_then(|message| self.by_name.get(&self.settings.key.name(&message)[..]));
        let is_earlier = |span: &&Span| rank_of(span.seqs.start) > rank_of(seq);
        tenant.is_some_and(|tenant| {
            !tenant.spans.is_empty()
                && !tenant.spans.iter().filter(is_earlier).any(|span| span.has_messages(states))
        })
    }

    /// Returns the number of undelivered messages in the first level.
    pub(super) fn newcomers(&self, states: &MessageStates) -> u64 {
        states.lanes().find(*LEVELS.end()).map_or(0, |lane| self.waiting_in(lane))
    }

    /// Returns the tenant of a message, or `None` if that is in a shared lane and not in memory.
    #[inline]
    pub(super) fn tenant_of(&self, states: &MessageStates, seq: u64) -> Option<TenantId> {
        let read =
            || Some(TenantLimits::id(&self.settings.key.name(&states.store.segment_of(seq)?.message(seq)?)));
        self.owner(seq).or_else(read)
    }

    /// Returns whether the limits allow a delivery to the tenant of an own lane, before its next message is loaded.
    #[inline]
    pub(super) fn allow_lane(&mut self, base: u64) -> bool {
        self.owner(base).is_none_or(|tenant| self.limits.allow(tenant))
    }

    pub(super) fn count_delivery(&mut self, seq: u64, tenant: Option<TenantId>, needs_ack: bool) {
        self.usage[usize::from(rank_of(seq))].counts[1] += 1;
        if let Some(tenant) = tenant {
            self.limits.take_token(tenant);
        }
        if needs_ack {
            self.begin_delivery(seq, tenant);
        }
    }

    pub(super) fn begin_delivery(&mut self, seq: u64, tenant: Option<TenantId>) {
        let usage = &mut self.usage[usize::from(rank_of(seq))];
        usage.unacked += 1;
        let shared_seq = usage.owner.is_none().then_some(seq);
        if let Some(tenant) = tenant {
            self.limits.begin_delivery(tenant, shared_seq);
        }
    }

    pub(in crate::queue) fn end_delivery(&mut self, seq: u64) {
        self.limits.end_delivery(self.owner(seq), seq);
        let usage = &mut self.usage[usize::from(rank_of(seq))];
        usage.unacked = usage.unacked.saturating_sub(1);
    }

    #[expect(clippy::cast_precision_loss, reason = "rates are approximate")]
    pub(super) fn update_rates(&mut self, now_ms: u64) {
        let window_ms = now_ms.saturating_sub(self.window_start_ms);
        if window_ms >= RATE_WINDOW_MS {
            self.window_start_ms = now_ms;
            for usage in &mut self.usage {
                usage.rates =
                    std::mem::take(&mut usage.counts).map(|count| count as f32 * 1000.0 / window_ms as f32);
            }
        }
    }

    /// Returns the number of messages in a lane that are not delivered.
    fn waiting_in(&self, lane: &Lane) -> u64 {
        lane.alive().saturating_sub(self.usage[usize::from(rank_of(lane.base()))].unacked.into())
    }

    /// Estimates the number of tenants with a backlog in the levels. It is at least the number in the first level.
    pub(super) fn tenants_in_levels(&self, states: &MessageStates) -> u64 {
        let levels = LEVELS.filter_map(|level| Some((level, states.lanes().find(level)?)));
        levels.map(|(level, lane)| self.waiting_in(lane).div_ceil(level_size(level))).max().unwrap_or(0)
    }

    /// Estimates the backlog of the largest tenant in a lane.
    fn largest_backlog(&self, lane: &Lane) -> u64 {
        let level = Some(rank_of(lane.base())).filter(|level| LEVELS.contains(level));
        self.waiting_in(lane).min(level.map_or(u64::MAX, |level| 2 * level_size(level) - 1))
    }

    /// Returns the number of a tenant's undelivered messages, or `None` if it has no messages at all.
    fn backlog(&self, states: &MessageStates, tenant: &Tenant) -> Option<u64> {
        if tenant.spans.is_empty() {
            return states
                .lanes()
                .find(tenant.lane)
                .filter(|lane| lane.alive() > 0)
                .map(|lane| self.waiting_in(lane));
        }
        let open = tenant.spans.iter().filter(|span| span.has_messages(states));
        let in_lane = |span: &Span| {
            states.lanes().find(rank_of(span.seqs.start)).map_or(0, |lane| self.waiting_in(lane))
        };
        open.map(|span| span.count.min(in_lane(span))).reduce(|sum, count| sum + count)
    }

    pub(in crate::queue) fn shares<'q>(&'q self, states: &'q MessageStates, limit: u64) -> TenantShares<'q> {
        let unshared = states.lanes().iter().filter(|lane| !LEVELS.contains(&rank_of(lane.base())));
        let busy =
            unshared.filter(|lane| self.waiting_in(lane) > 0).count() as u64 + self.tenants_in_levels(states);
        TenantShares { states, tenants: self, share: limit / busy.max(1), counts: Map::default() }
    }

    /// Returns the message that `drop-head` drops.
    pub(in crate::queue) fn oldest_of_largest(
        &self,
        states: &mut MessageStates,
    ) -> Option<(SegmentPosition, u64)> {
        // Dead letters stay in their lane until their targets have them.
        let ready = |lane: &Lane| {
            self.largest_backlog(lane).min(states.head_of(lane).map_or(0, |(_, seq)| lane.next_seq() - seq))
        };
        let (longest, _) = states
            .lanes()
            .iter()
            .enumerate()
            .filter(|(_, lane)| lane.alive() > 0)
            .max_by_key(|(_, lane)| ready(lane))?;
        states.oldest_ready_of(longest)
    }

    /// Returns the message numbers of a tenant's own lane, or `None` if it may have messages in others.
    pub(in crate::queue) fn seqs_of(&self, states: &MessageStates, name: &str) -> Option<Range<u64>> {
        let tenant = self.by_name.get(name.as_bytes()).filter(|tenant| tenant.spans.is_empty())?;
        let is_for_tenants = |lane: u8| OWN_LANES.contains(&lane) || LEVELS.contains(&lane);
        let has_others =
            states.lanes().iter().any(|lane| lane.alive() > 0 && !is_for_tenants(rank_of(lane.base())));
        states.lanes().find(tenant.lane).filter(|_| !has_others).map(|lane| lane.base()..lane.next_seq())
    }

    pub(in crate::queue) fn rate_reason(&self, states: &MessageStates) -> Option<WaitReason> {
        self.limits
            .rate_reason(|| states.lanes().iter().map(|lane| self.largest_backlog(lane)).max().unwrap_or(0))
    }

    pub(in crate::queue) fn stats(&self, states: &MessageStates, now_ms: u64) -> TenantStats {
        let has_messages = |tenant: &&Tenant| {
            if tenant.spans.is_empty() {
                self.backlog(states, tenant).is_some()
            } else {
                tenant.is_in_levels(states)
            }
        };
        let levels = LEVELS.filter_map(|level| states.lanes().find(level));
        TenantStats {
            count: self.by_name.values().filter(has_messages).count() as u64,
            shared_lanes: levels.filter(|lane| lane.alive() > 0).count() as u64,
            wait_ms_max: states.lanes().iter().map(|lane| wait_ms(states, lane, now_ms)).max().unwrap_or(0),
        }
    }

    pub(in crate::queue) fn list(
        &self,
        states: &MessageStates,
        count: usize,
        now_ms: u64,
    ) -> Vec<TenantInfo> {
        let active = self
            .by_name
            .iter()
            .filter_map(|(name, tenant)| Some((&**name, tenant, self.backlog(states, tenant)?)));
        let describe = |(name, tenant, ready): (&[u8], &Tenant, u64)| {
            let (id, [publish_rate, deliver_rate]) =
                (TenantLimits::id(name), self.usage[usize::from(tenant.lane)].rates);
            TenantInfo {
                tenant: String::from_utf8_lossy(name).into_owned(),
                ready,
                unacked: self.limits.unacked(id).into(),
                publish_rate,
                deliver_rate,
                oldest_age_ms: states
                    .lanes()
                    .find(tenant.lane)
                    .map_or(0, |lane| wait_ms(states, lane, now_ms)),
                at_max_unacked: self.limits.is_at_unacked_max(id),
                shares_lane: !tenant.spans.is_empty(),
            }
        };
        first_by_key(active, count, |(name, _, ready)| (Reverse(*ready), *name))
            .into_iter()
            .map(describe)
            .collect()
    }
}

/// Divides `x-max-length` among the tenants with messages, for `reject-publish`.
pub(in crate::queue) struct TenantShares<'q> {
    states: &'q MessageStates,
    tenants: &'q Tenants,
    share: u64,
    /// Waiting messages of the tenants in the batch.
    counts: Map<Vec<u8>, u64>,
}

impl TenantShares<'_> {
    /// Counts a message, unless its tenant has more than its share.
    pub(in crate::queue) fn take(&mut self, message: &Message<'_>) -> bool {
        let Self { states, tenants, .. } = *self;
        let count =
            self.counts.entry(tenants.settings.key.name(message).into_owned()).or_insert_with_key(|name| {
                tenants.by_name.get(&name[..]).and_then(|tenant| tenants.backlog(states, tenant)).unwrap_or(0)
            });
        *count += 1;
        *count - 1 <= self.share
    }
}

fn wait_ms(states: &MessageStates, lane: &Lane, now_ms: u64) -> u64 {
    states
        .head_of(lane)
        .and_then(|(_, seq)| states.store.arrival_ms(seq))
        .map_or(0, |at_ms| now_ms.saturating_sub(at_ms))
}
