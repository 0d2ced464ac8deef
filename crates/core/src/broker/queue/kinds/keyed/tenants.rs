//! Fair queues: each tenant gets a lane, and keeps it while it has messages there.
//!
//! Lanes are named by their priority, which has no other meaning here. The tables say which tenant took each lane when
//! it was empty, so that its order holds after a restart.

use std::cmp::Reverse;
use std::hash::BuildHasher;
use std::ops::{Range, RangeInclusive};

use serde::{Deserialize, Serialize};

use crate::broker::arguments::KeySettings;
use crate::broker::batch::{self, Batch, Message};
use crate::broker::maps::Map;
use crate::broker::queue::WaitReason;
use crate::broker::queue::operations::first_by_key;
use crate::broker::queue::states::MessageStates;
use crate::broker::queue::store::{BitSet, Change, Lane, SegmentPosition, base_of, priority_of};

/// The priorities of the lanes that tenants can take.
const LANES: RangeInclusive<u8> = 8..=127;
/// Limits the memory for tenants with messages. Further ones share a lane, and only a hash of their names is kept.
const TENANTS_MAX: usize = 100_000;
/// The lane for all tenants above [`TENANTS_MAX`].
const OVERFLOW_LANE: u8 = 7;
/// The set of these hashes takes at most 128 KiB.
const OVERFLOW_HASH_BITS: u32 = 20;
/// Tenants without messages are forgotten when there are this many, or twice as many as after the last time.
const CLEANUP_TENANTS_MIN: usize = 1024;
const RATE_WINDOW_MS: u64 = 5000;

#[derive(Debug)]
pub(in crate::broker::queue) struct Tenants {
    settings: KeySettings,
    by_name: Map<Box<[u8]>, Tenant>,
    /// Hashes of the tenants that have used the overflow lane since it was empty.
    overflowed: BitSet,
    /// New tenants until the next cleanup.
    cleanup_in: usize,
    /// By the priority of the lane.
    usage: Vec<LaneUsage>,
    window_start_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Tenant {
    lane: u8,
    /// The number after that of its last message.
    end: u64,
    /// The lane was empty, and the tables may name another tenant for it.
    is_unrecorded: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct LaneUsage {
    unacked: u32,
    /// Published and delivered messages in this window, and per second in the one before.
    counts: [u32; 2],
    rates: [f32; 2],
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantStats {
    /// Tenants with messages.
    pub count: u64,
    /// Lanes with more than one of them.
    pub shared_lanes: u64,
    /// Age of the oldest ready message.
    pub wait_ms_max: u64,
}

/// If the tenant shares a lane, the numbers are those of the lane.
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

/// The lanes while a batch is distributed, by priority.
struct Distribution([LaneState; 128]);

#[derive(Clone, Copy, Default)]
struct LaneState {
    /// Unsettled and reserved messages, and those of the batch so far.
    load: u64,
    /// The number that the next message gets; 0 until it is needed.
    next_seq: u64,
    /// Position of the lane's part of the batch.
    part: Option<u8>,
}

impl Distribution {
    fn new(states: &MessageStates) -> Self {
        let mut lanes = [LaneState::default(); 128];
        let alive = states.lanes().iter().map(|lane| (lane.base(), lane.alive()));
        for (seq, count) in
            alive.chain(states.store.reserved().map(|seqs| (seqs.start, seqs.end - seqs.start)))
        {
            if let Some(lane) = lanes.get_mut(usize::from(priority_of(seq))) {
                lane.load += count;
            }
        }
        Self(lanes)
    }

    fn lane(&mut self, states: &MessageStates, priority: u8) -> &mut LaneState {
        let lane = &mut self.0[usize::from(priority)];
        if lane.next_seq == 0 {
            lane.next_seq = states.store.next_seq(base_of(priority));
        }
        lane
    }

    /// Returns the lane with the fewest messages. The search begins at another one for each new tenant, so that
    /// tenants find their last lane empty when they return.
    fn shortest(&self, turn: usize) -> u8 {
        let lanes = || LANES.cycle().skip(turn % LANES.len()).take(LANES.len());
        let load = |lane: &u8| self.0[usize::from(*lane)].load;
        lanes().find(|lane| load(lane) == 0).or_else(|| lanes().min_by_key(load)).unwrap_or(OVERFLOW_LANE)
    }
}

impl Tenant {
    /// Whether its last message or an earlier one of its lane is still there.
    fn has_messages(&self, states: &MessageStates) -> bool {
        let lanes = states.lanes();
        let oldest = lanes.find(self.lane).and_then(|lane| lane.next_alive(lane.base()));
        oldest.map_or_else(|| states.store.next_seq(base_of(self.lane)), |(_, seq)| seq) < self.end
            || states.store.reserved().any(|seqs| priority_of(seqs.start) == self.lane)
    }
}

impl Tenants {
    pub(super) fn configure(
        old: Option<Self>,
        settings: KeySettings,
        states: &MessageStates,

        now_ms: u64,
    ) -> Self {
        if let Some(old) = old.filter(|old| old.settings.key == settings.key) {
            return Self { settings, ..old };
        }
        let recorded = states.store.tables().lane_tenants().iter().filter(|(lane, _)| LANES.contains(lane));
        let tenants = recorded.map(|(lane, name)| {
            (
                name.as_slice().into(),
                Tenant { lane: *lane, end: states.store.next_seq(base_of(*lane)), is_unrecorded: false },
            )
        });
        let by_name = tenants.filter(|(_, tenant)| tenant.has_messages(states)).collect();
        Self {
            settings,
            by_name,
            overflowed: BitSet::default(),
            cleanup_in: CLEANUP_TENANTS_MIN,
            usage: vec![LaneUsage::default(); 256],
            window_start_ms: now_ms,
        }
    }

    pub(super) fn is_at_limit(&self, lane: u8) -> bool {
        (1..=self.usage[usize::from(lane)].unacked).contains(&self.settings.unacked_max)
    }

    pub(super) fn count_delivery(&mut self, seq: u64, needs_ack: bool) {
        let usage = &mut self.usage[usize::from(priority_of(seq))];
        usage.unacked += u32::from(needs_ack);
        usage.counts[1] += 1;
    }

    pub(in crate::broker::queue) fn end_delivery(&mut self, seq: u64) {
        let usage = &mut self.usage[usize::from(priority_of(seq))];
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

    /// Returns the lane for the next message of a tenant, and whether the tables must name the tenant for it.
    fn assign(
        &mut self,
        states: &MessageStates,
        lanes: &mut Distribution,
        name: &[u8],
        is_persistent: bool,
    ) -> (u8, bool) {
        let count = self.by_name.len();
        let tenant = match self.by_name.get_mut(name) {
            Some(tenant) => {
                let lane = lanes.lane(states, tenant.lane);
                if lane.load > 0 && tenant.end != lane.next_seq && !tenant.has_messages(states) {
                    (tenant.lane, tenant.is_unrecorded) = (lanes.shortest(count), false);
                }
                tenant
            }
            None => {
                self.clean_up(states);
                if self.overflows(lanes, name) {
                    return (OVERFLOW_LANE, false);
                }
                self.by_name.entry(name.into()).or_insert_with(|| Tenant {
                    lane: lanes.shortest(count),
                    end: 0,
                    is_unrecorded: false,
                })
            }
        };
        let lane = lanes.lane(states, tenant.lane);
        tenant.is_unrecorded |= lane.load == 0;
        (lane.load, lane.next_seq) = (lane.load + 1, lane.next_seq + 1);
        tenant.end = lane.next_seq;
        (tenant.lane, is_persistent && std::mem::take(&mut tenant.is_unrecorded))
    }

    /// Whether the next message of an unknown tenant goes to the overflow lane. A tenant stays there until the lane is
    /// empty, because it would overtake its earlier messages in a lane of its own.
    fn overflows(&mut self, lanes: &mut Distribution, name: &[u8]) -> bool {
        let load = &mut lanes.0[usize::from(OVERFLOW_LANE)].load;
        if *load == 0 {
            self.overflowed = BitSet::default();
        }
        let hash = self.by_name.hasher().hash_one(name) >> (u64::BITS - OVERFLOW_HASH_BITS);
        let bit = u32::try_from(hash).unwrap_or(0);
        let overflows = self.by_name.len() >= TENANTS_MAX || self.overflowed.get(bit);
        if overflows {
            self.overflowed.set_range(bit, bit + 1);
            *load += 1;
        }
        overflows
    }

    fn clean_up(&mut self, states: &MessageStates) {
        self.cleanup_in -= 1;
        if self.cleanup_in == 0 {
            self.by_name.retain(|_, tenant| tenant.has_messages(states));
            self.cleanup_in = self.by_name.len().max(CLEANUP_TENANTS_MIN);
        }
    }

    /// Splits a batch by the lanes of its tenants. All parts must be added or reserved before the next call.
    pub(in crate::broker::queue) fn split(
        &mut self,
        states: &mut MessageStates,

        batch: &Batch,
    ) -> Vec<(u8, Batch)> {
        let mut lanes = Distribution::new(states);
        let (mut parts, mut places) =
            (Vec::<(u8, Batch, usize)>::new(), Vec::with_capacity(batch.count as usize));
        for message in batch::messages(&batch.records) {
            let name = self.settings.key.name(&message);
            let (lane, must_record) = self.assign(states, &mut lanes, &name, message.persistent);
            if must_record && states.store.tables().lane_tenants().get(&lane).is_none_or(|old| **old != *name)
            {
                states.store.record(&Change::LaneTenant(lane, name.to_vec()));
            }
            self.usage[usize::from(lane)].counts[0] += 1;
            let place = *lanes.0[usize::from(lane)].part.get_or_insert_with(|| {
                parts.push((lane, Batch::default(), 0));
                u8::try_from(parts.len() - 1).unwrap_or(0)
            });
            let (_, part, bytes) = &mut parts[usize::from(place)];
            part.count += 1;
            part.persistent += u32::from(message.persistent);
            *bytes += message.length();
            places.push((place, message.length()));
        }
        if let [(lane, ..)] = parts.as_slice() {
            return vec![(*lane, batch.clone())];
        }
        let mut copies: Vec<_> = parts.iter().map(|(.., bytes)| Vec::with_capacity(*bytes)).collect();
        let mut rest = &batch.records[..];
        for (place, length) in places {
            copies[usize::from(place)].extend_from_slice(rest.split_off(..length).unwrap_or_default());
        }
        let filled = parts.into_iter().zip(copies);
        filled.map(|((lane, part, _), records)| (lane, Batch { records: records.into(), ..part })).collect()
    }

    /// Returns the number of messages in a lane that are not delivered.
    fn waiting_in(&self, lane: &Lane) -> u64 {
        lane.alive().saturating_sub(self.usage[usize::from(priority_of(lane.base()))].unacked.into())
    }

    /// Returns the tenants with messages, and their number in each lane.
    fn active(&self, states: &MessageStates) -> (Vec<(&[u8], u8)>, [u32; 128]) {
        let active = self.by_name.iter().filter(|(_, tenant)| tenant.has_messages(states));
        let active: Vec<_> = active.map(|(name, tenant)| (&**name, tenant.lane)).collect();
        let mut counts = [0; 128];
        active.iter().for_each(|(_, lane)| counts[usize::from(*lane)] += 1);
        (active, counts)
    }

    pub(in crate::broker::queue) fn shares<'q>(
        &'q self,
        states: &'q MessageStates,
        limit: u64,
    ) -> TenantShares<'q> {
        let busy = states.lanes().iter().filter(|lane| self.waiting_in(lane) > 0).count() as u64;
        TenantShares { states, tenants: self, share: limit / busy.max(1), counts: Map::default() }
    }

    /// Returns the message that `drop-head` drops.
    pub(in crate::broker::queue) fn oldest_of_largest(
        &self,
        states: &mut MessageStates,
    ) -> Option<(SegmentPosition, u64)> {
        // Dead letters stay in their lane until their targets have them.
        let ready = |lane: &Lane| {
            self.waiting_in(lane).min(states.head_of(lane).map_or(0, |(_, seq)| lane.next_seq() - seq))
        };
        let (longest, _) = states
            .lanes()
            .iter()
            .enumerate()
            .filter(|(_, lane)| lane.alive() > 0)
            .max_by_key(|(_, lane)| ready(lane))?;
        states.oldest_ready_of(longest)
    }

    /// Returns the message numbers of a tenant's lane, or `None` if it may have messages in others.
    pub(in crate::broker::queue) fn seqs_of(&self, states: &MessageStates, name: &str) -> Option<Range<u64>> {
        let tenant = self.by_name.get(name.as_bytes())?;
        let has_others =
            states.lanes().iter().any(|lane| lane.alive() > 0 && !LANES.contains(&priority_of(lane.base())));
        states.lanes().find(tenant.lane).filter(|_| !has_others).map(|lane| lane.base()..lane.next_seq())
    }

    pub(in crate::broker::queue) fn wait_reason(&self, states: &MessageStates) -> Option<WaitReason> {
        let mut waiting = states.lanes().iter().filter(|lane| self.waiting_in(lane) > 0).peekable();
        waiting.peek()?;
        let are_all_limited = waiting.all(|lane| self.is_at_limit(priority_of(lane.base())));
        are_all_limited.then_some(WaitReason::TenantMaxUnacked { limit: self.settings.unacked_max })
    }

    pub(in crate::broker::queue) fn stats(&self, states: &MessageStates, now_ms: u64) -> TenantStats {
        let (active, counts) = self.active(states);
        TenantStats {
            count: active.len() as u64,
            shared_lanes: counts.iter().filter(|count| **count > 1).count() as u64,
            wait_ms_max: states.lanes().iter().map(|lane| wait_ms(states, lane, now_ms)).max().unwrap_or(0),
        }
    }

    pub(in crate::broker::queue) fn list(
        &self,
        states: &MessageStates,
        count: usize,
        now_ms: u64,
    ) -> Vec<TenantInfo> {
        let (active, counts) = self.active(states);
        let active = active.into_iter().filter_map(|(name, lane)| Some((name, states.lanes().find(lane)?)));
        let describe = |(name, lane): (&[u8], &Lane)| {
            let priority = priority_of(lane.base());
            let LaneUsage { unacked, rates: [publish_rate, deliver_rate], .. } =
                self.usage[usize::from(priority)];
            TenantInfo {
                tenant: String::from_utf8_lossy(name).into_owned(),
                ready: self.waiting_in(lane),
                unacked: unacked.into(),
                publish_rate,
                deliver_rate,
                oldest_age_ms: wait_ms(states, lane, now_ms),
                at_max_unacked: self.is_at_limit(priority),
                shares_lane: counts[usize::from(priority)] > 1,
            }
        };
        let largest = first_by_key(active, count, |(name, lane)| (Reverse(self.waiting_in(lane)), *name));
        largest.into_iter().map(describe).collect()
    }
}

/// Divides `x-max-length` among the tenants with messages, for `reject-publish`.
pub(in crate::broker::queue) struct TenantShares<'q> {
    states: &'q MessageStates,
    tenants: &'q Tenants,
    share: u64,
    /// Waiting messages of the tenants in the batch.
    counts: Map<Vec<u8>, u64>,
}

impl TenantShares<'_> {
    /// Counts a message, unless its tenant has more than its share.
    pub(in crate::broker::queue) fn take(&mut self, message: &Message<'_>) -> bool {
        let Self { states, tenants, .. } = *self;
        let count =
            self.counts.entry(tenants.settings.key.name(message).into_owned()).or_insert_with_key(|name| {
                let tenant = tenants.by_name.get(&name[..]).filter(|tenant| tenant.has_messages(states));
                tenant
                    .and_then(|tenant| states.lanes().find(tenant.lane))
                    .map_or(0, |lane| tenants.waiting_in(lane))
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
