//! Chooses the lane for each new message of a fair queue.

use std::ops::Range;

use super::{CLEANUP_TENANTS_MIN, TENANTS_MAX, Tenant, Tenants, level_size};
use crate::batch::{self, Batch};
use crate::queue::ranks::{LEVELS, OVERFLOW_LANE, OWN_LANES};
use crate::queue::states::MessageStates;
use crate::queue::store::{BitSet, Change, base_of, rank_of};

/// The set of the hashes of tenants in the overflow lane takes at most 128 KiB.
const OVERFLOW_HASH_BITS: u32 = 20;

/// The messages of a tenant in one level. Those of other tenants are between them.
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) seqs: Range<u64>,
    pub(super) count: u64,
}

impl Span {
    /// Whether one of the messages may still be there, or is about to be added.
    pub(super) fn has_messages(&self, states: &MessageStates) -> bool {
        let Range { start, end } = self.seqs;
        let lane = states.lanes().find(rank_of(start));
        lane.is_none_or(|lane| {
            lane.next_seq() < end || lane.next_alive(start).is_some_and(|(_, seq)| seq < end)
        }) || states.store.reserved().any(|seqs| seqs.start < end && start < seqs.end)
    }
}

/// The lanes while a batch is distributed, by rank.
struct Distribution([LaneState; *LEVELS.end() as usize + 1]);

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
        let mut lanes = [LaneState::default(); _];
        let alive = states.lanes().iter().map(|lane| (lane.base(), lane.alive()));
        for (seq, count) in
            alive.chain(states.store.reserved().map(|seqs| (seqs.start, seqs.end - seqs.start)))
        {
            if let Some(lane) = lanes.get_mut(usize::from(rank_of(seq))) {
                lane.load += count;
            }
        }
        Self(lanes)
    }

    /// Counts a message, and returns its number.
    fn add(&mut self, states: &MessageStates, rank: u8) -> u64 {
        let lane = &mut self.0[usize::from(rank)];
        let seq = if lane.next_seq == 0 { states.store.next_seq(base_of(rank)) } else { lane.next_seq };
        lane.load += 1;
        lane.next_seq = seq + 1;
        seq
    }

    /// Returns an empty lane for one tenant. The search begins after the last one that was taken, so that tenants keep
    /// their lanes for as long as possible.
    fn free_lane(&self, last: u8) -> Option<u8> {
        let mut lanes = OWN_LANES.filter(|lane| *lane > last).chain(OWN_LANES.filter(|lane| *lane <= last));
        lanes.find(|lane| self.0[usize::from(*lane)].load == 0)
    }
}

impl Tenants {
    /// Splits a batch by the lanes of its tenants. All parts must be added or reserved before the next call.
    pub(in crate::queue) fn split(&mut self, states: &mut MessageStates, batch: &Batch) -> Vec<(u8, Batch)> {
        let mut lanes = Distribution::new(states);
        let (mut parts, mut places) =
            (Vec::<(u8, Batch, usize)>::new(), Vec::with_capacity(batch.count as usize));
        for message in batch::messages(&batch.records) {
            let name = self.settings.key.name(&message);
            let lane = self.assign(states, &mut lanes, &name, message.persistent);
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

    /// Returns the lane for the next message of a tenant.
    fn assign(
        &mut self,
        states: &mut MessageStates,
        lanes: &mut Distribution,
        name: &[u8],
        is_persistent: bool,
    ) -> u8 {
        let known = self.by_name.get(name);
        // A tenant keeps a lane of its own until another one takes it. In the levels, it only goes deeper.
        if known.is_none_or(|tenant| !tenant.spans.is_empty() && !tenant.is_in_levels(states)) {
            if known.is_none() && self.overflows(states, lanes, name) {
                lanes.add(states, OVERFLOW_LANE);
                return OVERFLOW_LANE;
            }
            let lane = lanes.free_lane(self.last_taken).unwrap_or(*LEVELS.end());
            self.take_lane(states, lane, name);
        }
        let tenant = self.by_name.get_mut(name).expect("the tenant has a lane");
        if tenant.spans.last().is_some_and(|span| span.count >= level_size(tenant.lane))
            && tenant.lane > *LEVELS.start()
        {
            tenant.lane -= 1;
        }
        let seq = lanes.add(states, tenant.lane);
        match tenant.spans.last_mut() {
            _ if !LEVELS.contains(&tenant.lane) => {}
            Some(span) if rank_of(span.seqs.start) == tenant.lane => {
                span.seqs.start = span.seqs.start.min(seq);
                span.seqs.end = span.seqs.end.max(seq + 1);
                span.count += 1;
            }
            _ => tenant.spans.push(Span { seqs: seq..seq + 1, count: 1 }),
        }
        if is_persistent && tenant.recorded_lane.replace(tenant.lane) != Some(tenant.lane) {
            states.store.record(&Change::TenantLane(name.to_vec(), Some(tenant.lane)));
        }
        tenant.lane
    }

    /// Lets a tenant without messages begin again, in an empty lane or in the first level.
    fn take_lane(&mut self, states: &mut MessageStates, lane: u8, name: &[u8]) {
        if OWN_LANES.contains(&lane) {
            self.last_taken = lane;
            let owner = (super::TenantLimits::id(name), name.into());
            if let Some((_, previous)) = self.usage[usize::from(lane)].owner.replace(owner)
                && self.by_name.remove(&previous).is_some_and(|tenant| tenant.recorded_lane.is_some())
            {
                states.store.record(&Change::TenantLane(previous.into(), None));
            }
        }
        let recorded_lane = self.by_name.get(name).and_then(|tenant| tenant.recorded_lane);
        self.by_name.insert(name.into(), Tenant { lane, spans: Vec::new(), recorded_lane });
    }

    /// Whether the next message of an unknown tenant goes to the overflow lane. A tenant stays there until the lane is
    /// empty, because it would overtake its earlier messages in another one.
    fn overflows(&mut self, states: &mut MessageStates, lanes: &Distribution, name: &[u8]) -> bool {
        self.clean_up(states);
        if lanes.0[usize::from(OVERFLOW_LANE)].load == 0 {
            self.overflowed = BitSet::default();
        }
        let bit =
            u32::try_from(super::TenantLimits::id(name) >> (u64::BITS - OVERFLOW_HASH_BITS)).unwrap_or(0);
        let overflows = self.by_name.len() >= TENANTS_MAX || self.overflowed.get(bit);
        if overflows {
            self.overflowed.set_range(bit, bit + 1);
        }
        overflows
    }

    /// Forgets the tenants that have left the levels.
    fn clean_up(&mut self, states: &mut MessageStates) {
        self.cleanup_in -= 1;
        if self.cleanup_in > 0 {
            return;
        }
        let gone =
            self.by_name.extract_if(|_, tenant| !tenant.spans.is_empty() && !tenant.is_in_levels(states));
        let mut recorded: Vec<_> =
            gone.filter_map(|(name, tenant)| tenant.recorded_lane.and(Some(name))).collect();
        recorded.sort_unstable();
        for name in recorded {
            states.store.record(&Change::TenantLane(name.into(), None));
        }
        self.cleanup_in = self.by_name.len().max(CLEANUP_TENANTS_MIN);
    }
}
