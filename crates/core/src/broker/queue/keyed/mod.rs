//! Delivery for queues with message groups or tenants, which choose their messages one by one.
//!
//! Tenants decide which lane has its turn. Groups decide whether the next message of the lane may be delivered.
//! A message that must wait for its group is *parked*: the cursor passes it, and it counts as requeued. Expiry,
//! limits, purges and claims therefore need not know about groups.
//!
//! - `groups`: the order within each group
//! - `tenants`: the lane of each tenant

mod groups;
mod tenants;

use std::collections::{BTreeSet, VecDeque};

pub use groups::{GroupInfo, GroupStats};
pub use tenants::{TenantInfo, TenantStats};

use super::delivery::entry_requeues;
use super::features::FeatureState;
use super::lanes::{SegmentPosition, priority_of};
use super::segment::to_u32;
use super::tables::Change;
use super::{
    BASIC_GET_CONSUMER, ConsumerId, Delivery, DeliveryEntry, Effect, GetReply, MigrationState, Queue,
};
use crate::broker::maps::Map;
use groups::{Admission, Groups};
use tenants::Tenants;

/// Messages that one command examines before other queues have their turn.
const MESSAGES_PER_STEP: u32 = if crate::HAS_SMALL_LIMITS { 100 } else { 8192 };
/// A queue with this many parked messages examines no new ones.
const PARKED_MAX: usize = if crate::HAS_SMALL_LIMITS { 500 } else { 1_000_000 };
/// Smaller records are copied into one delivery per consumer, because they come from many segments.
const SHARED_RECORD_BYTES: u32 = 4096;

#[derive(Debug, Default)]
pub(super) struct KeyedDelivery {
    groups: Option<Groups>,
    tenants: Option<Tenants>,
    /// Messages below the cursor of their lane that must be examined.
    candidates: BTreeSet<u64>,
    /// The lane that had the last turn.
    last_lane: usize,
    examined: u32,
    /// Messages may be deliverable although the last command has not delivered them.
    has_more: bool,
}

/// A message that may be delivered now.
struct Choice {
    at: SegmentPosition,
    seq: u64,
    admission: Admission,
}

/// Reason why there is no such message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NoChoice {
    Empty,
    /// A chunk is being loaded, or the step is over.
    NotYet,
}

impl KeyedDelivery {
    fn serve(&mut self, queue: &mut Queue, effects: &mut Vec<Effect>) {
        (self.examined, self.has_more) = (0, false);
        if let Some(groups) = &mut self.groups {
            groups.update(queue, &mut self.candidates);
            groups.resume_consumers(queue, &mut self.candidates);
        }
        self.deliver(queue, effects);
        self.answer_gets(queue, effects);
    }

    fn deliver(&mut self, queue: &mut Queue, effects: &mut Vec<Effect>) {
        if queue.ready == 0 || !queue.has_ready_consumer() {
            return;
        }
        let (mut lanes, mut deliveries) = (self.lanes_in_turn(queue), Deliveries::default());
        while queue.consumers.next_ready().is_some()
            && let Ok(choice) = self.choose(queue, &mut lanes, false, effects)
        {
            if let Some((consumer, no_ack)) = deliveries.add(queue, &choice, effects) {
                self.delivered(queue, &choice, (!no_ack).then_some(consumer));
            }
        }
        deliveries.finish(effects);
    }

    fn answer_gets(&mut self, queue: &mut Queue, effects: &mut Vec<Effect>) {
        while let Some(no_ack) = queue.pending_gets.front().copied() {
            let mut lanes = if queue.options.paused { VecDeque::new() } else { self.lanes_in_turn(queue) };
            match self.choose(queue, &mut lanes, true, effects) {
                Ok(choice) => {
                    queue.answer_get(choice.at, choice.seq, no_ack, effects);
                    self.delivered(queue, &choice, (!no_ack).then_some(BASIC_GET_CONSUMER));
                }
                Err(NoChoice::Empty) => {
                    queue.counters.messages.get_empty += 1;
                    effects.push(Effect::ReplyToGet(GetReply::Empty));
                }
                Err(NoChoice::NotYet) => return,
            }
            queue.pending_gets.pop_front();
        }
    }

    /// Returns the lanes with messages in the order in which they are served.
    fn lanes_in_turn(&self, queue: &Queue) -> VecDeque<usize> {
        let lanes = &queue.messages.lanes;
        // The first lane has the messages of the predecessor, which are older than all others.
        let is_migrating = match queue.options.migration {
            MigrationState::None => false,
            MigrationState::InProgress => true,
            MigrationState::Complete => {
                self.tenants.is_some() && queue.messages.next_undelivered(0).is_some()
            }
        };
        if is_migrating {
            return VecDeque::from([0]);
        }
        let start = if self.tenants.is_some() { (self.last_lane + 1).min(lanes.count()) } else { 0 };
        let shared = self.lanes_of_first_turn(queue);
        let has_turn = |lane: &usize| *lane == 0 || *lane >= shared && lanes.get(*lane).alive > 0;
        (start..lanes.count()).chain(0..start).filter(has_turn).collect()
    }

    /// Message numbers jump at a restart, so a policy for tenants may find the older messages in several lanes.
    /// These share one turn, which keeps their order.
    fn lanes_of_first_turn(&self, queue: &Queue) -> usize {
        let lanes = queue.messages.lanes.iter();
        lanes
            .take_while(|lane| self.tenants.is_some() && priority_of(lane.base) > *tenants::LANES.end())
            .count()
    }

    /// Returns the next message, and removes lanes that have none.
    fn choose(
        &mut self,
        queue: &mut Queue,
        lanes: &mut VecDeque<usize>,
        is_get: bool,
        effects: &mut Vec<Effect>,
    ) -> Result<Choice, NoChoice> {
        let mut reason = NoChoice::Empty;
        while let Some(lane) = lanes.pop_front() {
            let mut result = self.choose_in(queue, lane, is_get, effects);
            let mut last = lane;
            while matches!(result, Err(NoChoice::Empty))
                && last + 1 < self.lanes_of_first_turn(queue)
                && queue.messages.next_undelivered(last).is_none()
            {
                last += 1;
                result = self.choose_in(queue, last, is_get, effects);
            }
            match result {
                Ok(choice) => {
                    if self.tenants.is_some() {
                        lanes.push_back(lane);
                    } else {
                        lanes.push_front(lane);
                    }
                    return Ok(choice);
                }
                // Other tenants need not wait for the disk.
                Err(NoChoice::NotYet) if self.tenants.is_some() => reason = NoChoice::NotYet,
                Err(NoChoice::NotYet) => return Err(NoChoice::NotYet),
                Err(NoChoice::Empty) => {}
            }
        }
        Err(reason)
    }

    fn choose_in(
        &mut self,
        queue: &mut Queue,
        lane: usize,
        is_get: bool,
        effects: &mut Vec<Effect>,
    ) -> Result<Choice, NoChoice> {
        let base = queue.messages.lanes.get(lane).base;
        if self.tenants.as_ref().is_some_and(|tenants| tenants.is_at_limit(priority_of(base))) {
            return Err(NoChoice::Empty);
        }
        while self.examined < MESSAGES_PER_STEP {
            let cursor = queue.messages.lanes.get(lane).cursor;
            let (at, seq, is_ready) = match self.candidates.range(base..cursor).next().copied() {
                Some(seq) => (queue.messages.position(seq), seq, queue.requeued.contains(&seq)),
                None if queue.is_stalled() => return Err(NoChoice::Empty),
                None => {
                    let (at, seq) = queue.messages.next_undelivered(lane).ok_or(NoChoice::Empty)?;
                    read_ahead(queue, at, effects);
                    (Some(at), seq, !queue.withheld.contains(&seq))
                }
            };
            self.examined += 1;
            if let Some(at) = at.filter(|_| is_ready || self.groups.is_some() && !queue.has_left(seq)) {
                if !queue.ensure_hot(at, effects) {
                    return Err(NoChoice::NotYet);
                }
                let admission = match &mut self.groups {
                    Some(groups) => groups.admit(queue, (at, seq), is_ready, is_get),
                    None => Some(Admission::default()),
                };
                if let Some(admission) = admission {
                    return Ok(Choice { at, seq, admission });
                }
            }
            if seq < cursor {
                self.candidates.remove(&seq);
            } else {
                queue.pass(lane, seq, is_ready);
            }
        }
        self.has_more = true;
        Err(NoChoice::NotYet)
    }

    /// `holder` is `None` if the message needs no acknowledgement.
    fn delivered(&mut self, queue: &Queue, choice: &Choice, holder: Option<ConsumerId>) {
        self.candidates.remove(&choice.seq);
        self.last_lane = choice.at.lane;
        // The lanes of tenants may have been waiting for the last message of a predecessor.
        self.has_more |= choice.at.lane == 0 && queue.options.migration == MigrationState::Complete;
        if let Some(tenants) = &mut self.tenants {
            tenants.count_delivery(choice.seq, holder.is_some());
        }
        if let Some(groups) = &mut self.groups {
            groups.delivered(queue, choice.seq, choice.admission, holder, &mut self.candidates);
        }
    }
}

/// Requests the next chunk of a lane, unless the messages are large.
#[inline]
fn read_ahead(queue: &mut Queue, at: SegmentPosition, effects: &mut Vec<Effect>) {
    let cursor = queue.messages.lanes.get(at.lane).cursor;
    if queue
        .messages
        .get(at)
        .is_some_and(|segment| cursor <= segment.first && segment.is_hot() && !segment.is_large())
    {
        queue.ensure_hot(SegmentPosition { index: at.index + 1, ..at }, effects);
    }
}

/// Records and entries for each consumer.
#[derive(Default)]
struct Deliveries(Map<ConsumerId, (Vec<u8>, Vec<DeliveryEntry>)>);

impl Deliveries {
    /// Assigns a message to a consumer. Returns the consumer and its `no_ack` flag.
    fn add(
        &mut self,
        queue: &mut Queue,
        choice: &Choice,
        effects: &mut Vec<Effect>,
    ) -> Option<(ConsumerId, bool)> {
        let Choice { at, seq, admission } = *choice;
        let segment = queue.messages.get(at)?;
        let record = segment.record(seq)?;
        let (consumer, no_ack) = queue.consumers.assign_one(admission.consumer(), to_u32(record.len()))?;
        let (data, entries) = self.0.entry(consumer).or_default();
        let shared =
            (to_u32(record.len()) >= SHARED_RECORD_BYTES).then(|| segment.share_record(seq)).flatten();
        let (offset, requeues) = (to_u32(data.len()), entry_requeues(segment, seq));
        if shared.is_none() {
            data.extend_from_slice(record);
        }
        let finished_segment = (seq + 1 == segment.end()).then_some(segment.first);
        let entry = DeliveryEntry { seq, offset, redelivered: queue.take_one(at, seq, no_ack), requeues };
        let counts = &mut queue.counters.messages;
        *(if no_ack { &mut counts.deliver_no_ack } else { &mut counts.deliver }) += 1;
        counts.redeliver += u64::from(entry.redelivered);
        finished_segment.into_iter().for_each(|first| queue.unload_behind_cursor(first));
        match shared {
            Some(data) => {
                self.finish(effects);
                effects.push(Effect::Deliver(Delivery {
                    consumer,
                    data,
                    entries: vec![DeliveryEntry { offset: 0, ..entry }],
                }));
            }
            None => entries.push(entry),
        }
        Some((consumer, no_ack))
    }

    fn finish(&mut self, effects: &mut Vec<Effect>) {
        for (consumer, (data, entries)) in self.0.drain().filter(|(_, (_, entries))| !entries.is_empty()) {
            effects.push(Effect::Deliver(Delivery { consumer, data: data.into(), entries }));
        }
    }
}

impl FeatureState {
    #[inline]
    fn groups(&mut self) -> Option<&mut Groups> {
        self.keyed.as_mut()?.groups.as_mut()
    }

    fn tenants(&mut self) -> Option<&mut Tenants> {
        self.keyed.as_mut()?.tenants.as_mut()
    }

    /// Sets the time of the current command.
    pub(super) fn set_time(&mut self, now_ms: u64) {
        if let Some(groups) = self.groups() {
            groups.set_time(now_ms);
        }
        if let Some(tenants) = self.tenants() {
            tenants.update_rates(now_ms);
        }
    }

    /// Notes a message below the cursor that has become ready, or that the cursor has passed unexamined.
    #[inline]
    pub(super) fn examine(&mut self, seq: u64) {
        if let Some(keyed) = &mut self.keyed {
            keyed.candidates.insert(seq);
        }
    }

    /// Notes that the current command may settle or withhold a message.
    #[inline]
    pub(super) fn state_changed(&mut self, seq: u64) {
        if let Some(groups) = self.groups() {
            groups.state_changed(seq);
        }
    }

    pub(super) fn all_states_changed(&mut self) {
        if let Some(groups) = self.groups() {
            groups.all_states_changed();
        }
    }

    /// Counts a delivery of the previous leader.
    pub(super) fn recover_delivery(&mut self, seq: u64) {
        if let Some(tenants) = self.tenants() {
            tenants.count_delivery(seq, true);
        }
    }

    pub(super) fn end_delivery(&mut self, seq: u64) {
        if let Some(tenants) = self.tenants() {
            tenants.end_delivery(seq);
        }
    }
}

impl Queue {
    pub(super) fn configure_keyed(&mut self, now_ms: u64) {
        let (groups, tenants) = (self.settings().groups.clone(), self.settings().tenants.clone());
        if tenants.is_some() && self.lane_tenants().is_none() {
            self.change_tables(Change::SplitLanes);
        }
        if self.lane_tenants().is_some() {
            self.messages.lanes.set_keep_idle(true);
        }
        let old = self.features.keyed.take();
        if groups.is_none() && tenants.is_none() {
            return;
        }
        let mut keyed = old.unwrap_or_default();
        keyed.groups = groups.map(|settings| Groups::configure(keyed.groups.take(), settings));
        keyed.tenants =
            tenants.map(|settings| Tenants::configure(keyed.tenants.take(), settings, self, now_ms));
        let passed = self.withheld.iter().filter(|seq| **seq < self.messages.cursor(**seq));
        keyed.candidates.extend(self.requeued.iter().chain(passed));
        self.features.keyed = Some(keyed);
        self.features.set_time(now_ms);
    }

    pub(super) fn serve_keyed(&mut self, effects: &mut Vec<Effect>) {
        if let Some(mut keyed) = self.features.keyed.take() {
            keyed.serve(self, effects);
            self.features.keyed = Some(keyed);
        }
    }

    /// Handles the messages that have left after the deliveries of a command.
    pub(super) fn update_keyed(&mut self) {
        let Some(mut keyed) = self.features.keyed.take() else { return };
        if let Some(groups) = &mut keyed.groups {
            keyed.has_more |= groups.update(self, &mut keyed.candidates);
        }
        // Without consumers no candidate is examined.
        while keyed.candidates.first().is_some_and(|seq| !self.messages.is_alive(*seq)) {
            keyed.candidates.pop_first();
        }
        self.features.keyed = Some(keyed);
    }

    pub(super) fn has_keyed_work(&self) -> bool {
        self.features.keyed.as_ref().is_some_and(|keyed| keyed.has_more) && !self.has_overdue_messages
    }

    fn is_stalled(&self) -> bool {
        self.requeued.len() >= PARKED_MAX && self.settings().groups.is_some()
    }

    /// Whether a message will never be delivered again.
    pub(super) fn has_left(&self, seq: u64) -> bool {
        !self.messages.is_alive(seq)
            || self.withheld.contains(&seq) && !self.retries.contains(seq) && !self.claims.contains_key(&seq)
    }

    /// Moves the cursor past the next message of a lane without delivering it.
    fn pass(&mut self, lane: usize, seq: u64, is_ready: bool) {
        let lane = self.messages.lanes.get_mut(lane);
        lane.cursor = seq + 1;
        if is_ready {
            self.requeued.insert(seq);
            self.late_arrivals.extend((seq >= lane.redelivered_below).then_some(seq));
        }
    }
}
