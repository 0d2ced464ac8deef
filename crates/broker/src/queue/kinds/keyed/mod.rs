//! Queues with message groups or tenants, which choose their messages one by one. They support the options of an ordinary
//! queue, but ignore priorities.
//!
//! Tenants decide which lane has its turn. Groups decide whether the next message of the lane may be delivered.
//! A message that must wait for its group is *parked*: the cursor passes it, and it counts as requeued. Expiry,
//! limits, purges and claims therefore need not know about groups. So is a message in a shared lane whose tenant is at a limit.
//!
//! - `groups`: the order within each group
//! - `tenants`: the lanes and limits of tenants; `levels`: the turn of the lanes that they share
//! - `parked`: the messages that wait for their group or tenant

mod groups;
mod levels;
mod parked;
mod tenants;

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use crate::arguments::{KeySettings, Rate};
use crate::maps::Map;
use crate::queue::core::Core;
use crate::queue::kinds::in_order;
use crate::queue::states::MessageStates;
use crate::queue::store::{SegmentPosition, to_u32};
use crate::queue::{BASIC_GET_CONSUMER, ConsumerId, Delivery, DeliveryEntry, Effect, Options, read_ahead};
use groups::Admission;
use levels::{LevelTurn, levels};
use tenants::{TenantId, TenantTurn};

pub(in crate::queue) use groups::MessageGroups;
pub use groups::{GroupInfo, GroupStats};
pub use tenants::{TenantInfo, TenantStats};
pub(in crate::queue) use tenants::{TenantShares, Tenants};

/// Messages that one command examines before other queues have their turn.
const MESSAGES_PER_STEP: u32 = if crate::HAS_SMALL_LIMITS { 100 } else { 8192 };
/// A queue with this many parked messages examines no new ones. Simulated clients publish far fewer than unit tests.
const PARKED_MAX: usize = match (cfg!(test), crate::HAS_SMALL_LIMITS) {
    (true, _) => 500,
    (false, true) => 8,
    (false, false) => 1_000_000,
};
/// Smaller records are copied into one delivery per consumer, because they come from many segments.
const SHARED_RECORD_BYTES: u32 = 4096;
/// A delivery begins with room for the expected records, up to this size.
const RESERVED_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug, Default)]
pub(in crate::queue) struct KeyedDelivery {
    groups: Option<MessageGroups>,
    tenants: Option<Tenants>,
    /// Deliveries of the previous leader whose groups are not known yet.
    recovered: BTreeSet<u64>,
    /// The lanes that may still have a message in this round, in the order in which they are served.
    round: VecDeque<Turn>,
    /// The base of the last lane that had its turn, apart from the levels.
    last_base: u64,
    level_turn: LevelTurn,
    examined: u32,
    /// Messages may be deliverable although the last command has not delivered them.
    has_more: bool,
}

#[derive(Clone, Copy, Debug)]
enum Turn {
    Lane(usize),
    /// The lanes that tenants share.
    Levels,
}

impl Turn {
    /// Whether the other tenants continue while this one waits, usually for the disk.
    ///
    /// They do, unless memory is too short to keep the loaded message until the tenant's next turn. Otherwise one job would
    /// load the chunks of all tenants, and the next spill would drop them again. A tenant whose messages are in memory
    /// would also take every turn.
    fn can_be_skipped(self, core: &Core) -> bool {
        !matches!(self, Self::Lane(lane) if read_ahead::is_loading_beyond_allowance(core, lane))
    }
}

/// A message that may be delivered now.
struct Choice {
    at: SegmentPosition,
    seq: u64,
    admission: Admission,
    tenant: Option<TenantId>,
}

/// Reason why there is no such message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NoChoice {
    Empty,
    /// A chunk is being loaded, a high-water mark is being synced, or the step is over.
    NotYet,
    /// The tenant of the next message is at a limit.
    Limited,
    /// The levels have more messages, for the next round.
    TurnIsOver,
}

impl KeyedDelivery {
    pub(in crate::queue) fn serve(&mut self, core: &mut Core, effects: &mut Vec<Effect>) {
        self.examined = 0;
        self.has_more = false;
        if let Some(tenants) = &mut self.tenants {
            tenants.limits.begin_round(&mut core.states, core.consumers.progress().now_ms);
        }
        if let Some(groups) = &mut self.groups {
            groups.update(&mut core.states);
            groups.resume_consumers(core);
        }
        if self.recovered.is_empty() || self.block_recovered_groups(core, effects) {
            self.deliver(core, effects);
            self.answer_gets(core, effects);
        }
    }

    /// Reads the groups of all recovered deliveries, because a ready message of any lane may belong to one of them.
    /// Returns false while a chunk is being loaded. If it is damaged, the group stays unknown, so no message is safe to
    /// deliver until the consumer settles this one.
    #[cold]
    fn block_recovered_groups(&mut self, core: &mut Core, effects: &mut Vec<Effect>) -> bool {
        while let Some(seq) = self.recovered.first().copied() {
            if let Some(groups) = self.groups.as_mut().filter(|_| core.states.is_unacked(seq))
                && let Some(at) = core.states.store.position(seq)
            {
                if !core.states.ensure_in_memory(at, seq, effects) {
                    return false;
                }
                groups.admit(core, at, seq, false, false);
            }
            self.recovered.pop_first();
        }
        true
    }

    fn deliver(&mut self, core: &mut Core, effects: &mut Vec<Effect>) {
        if core.states.ready() == 0 || !core.consumers.any_ready(&core.options) {
            return;
        }
        self.start_round(core);
        let mut deliveries = Deliveries::default();
        while core.consumers.next_ready().is_some()
            && let Ok(choice) = self.choose(core, false, effects)
        {
            if let Some((consumer, no_ack)) = deliveries.add(core, &choice, effects) {
                self.delivered(core, &choice, (!no_ack).then_some(consumer));
            }
        }
        deliveries.finish(effects);
    }

    fn answer_gets(&mut self, core: &mut Core, effects: &mut Vec<Effect>) {
        while let Some(no_ack) = core.consumers.next_get() {
            self.start_round(core);
            if core.consumers.throttle.room(no_ack) == 0 {
                self.round.clear();
            }
            match self.choose(core, true, effects) {
                Ok(choice) => {
                    in_order::answer_get(core, choice.at, choice.seq, no_ack, effects);
                    self.delivered(core, &choice, (!no_ack).then_some(BASIC_GET_CONSUMER));
                }
                Err(NoChoice::NotYet) => return,
                Err(_) => in_order::answer_empty(core, effects),
            }
            core.consumers.pop_get();
        }
    }

    fn start_round(&mut self, core: &Core) {
        self.round.clear();
        if core.options.paused {
            return;
        }
        // If the queue has tenants, the first lane has the messages from before them.
        self.round.push_back(Turn::Lane(0));
        let lanes = core.states.lanes();
        let used = |lanes_in_turn: Range<usize>| {
            lanes_in_turn.filter(|lane| lanes.get(*lane).alive() > 0).map(Turn::Lane)
        };
        let Some(tenants) = &self.tenants else { return self.round.extend(used(1..lanes.count())) };
        let first = levels(lanes).end;
        let next = (lanes.lane_of(self.last_base) + 1).max(first);
        let own_lanes = used(next..lanes.count()).chain(used(first..next));
        if used(levels(lanes)).next().is_none() {
            self.level_turn = LevelTurn::default();
            return self.round.extend(own_lanes);
        }
        // The turn of the levels is long, so a lane that gets its first message during it does not wait for its end.
        let is_due =
            |lane: usize| !self.level_turn.served.contains(&tenants.turn_holder(lanes.get(lane).base()));
        let (due, later): (Vec<_>, Vec<_>) =
            own_lanes.partition(|turn| matches!(turn, Turn::Lane(lane) if is_due(*lane)));
        self.round.extend(due.into_iter().chain([Turn::Levels]).chain(later));
    }

    /// Whether the lane with this base takes turns. Other lanes come first, one after the other.
    fn takes_turns(&self, base: u64) -> bool {
        self.tenants.is_some() && base > 0
    }

    /// Returns the next message, and removes lanes that have none from the round.
    fn choose(
        &mut self,
        core: &mut Core,
        is_get: bool,
        effects: &mut Vec<Effect>,
    ) -> Result<Choice, NoChoice> {
        let mut reason = NoChoice::Empty;
        while let Some(turn) = self.round.pop_front() {
            let (result, takes_turns) = match turn {
                Turn::Lane(lane) => {
                    let takes_turns = self.takes_turns(core.states.lanes().get(lane).base());
                    (self.choose_in(core, lane, is_get, effects), takes_turns)
                }
                Turn::Levels => (self.choose_in_levels(core, is_get, effects), true),
            };
            match result {
                // If the other lanes had their turns meanwhile, each would raise its mark for a delivery that may never
                // come.
                Ok(choice) if core.states.deliverable_below(choice.seq).is_none() => {
                    return Err(NoChoice::NotYet);
                }
                Ok(choice) => {
                    if takes_turns && matches!(turn, Turn::Lane(_)) {
                        self.round.push_back(turn);
                    } else {
                        self.round.push_front(turn);
                    }
                    return Ok(choice);
                }
                Err(NoChoice::NotYet) if takes_turns && turn.can_be_skipped(core) => {
                    reason = NoChoice::NotYet;
                }
                Err(NoChoice::NotYet) => return Err(NoChoice::NotYet),
                Err(NoChoice::TurnIsOver) => self.round.push_back(turn),
                Err(NoChoice::Empty | NoChoice::Limited) => {}
            }
        }
        Err(reason)
    }

    fn choose_in(
        &mut self,
        core: &mut Core,
        lane: usize,
        is_get: bool,
        effects: &mut Vec<Effect>,
    ) -> Result<Choice, NoChoice> {
        let base = core.states.lanes().get(lane).base();
        if self.tenants.as_mut().is_some_and(|tenants| !tenants.allow_lane(base)) {
            return Err(NoChoice::Limited);
        }
        while self.examined < MESSAGES_PER_STEP {
            let cursor = core.states.marks_of(lane).cursor;
            let (at, seq, is_ready) = match core.states.watch.first_candidate(base..cursor) {
                Some(seq) => (core.states.store.position(seq), seq, core.states.requeued().contains(seq)),
                None => {
                    let (at, seq) = core.states.first_undelivered(lane).ok_or(NoChoice::Empty)?;
                    if is_stalled(&core.states, &core.options) {
                        self.check_stall(core, lane)?;
                    }
                    core.states.read_ahead_in_lane(at, effects);
                    (Some(at), seq, !core.states.withheld().contains(&seq))
                }
            };
            self.examined += 1;
            let mut is_held = false;
            if let Some(at) = at.filter(|_| is_ready || self.groups.is_some() && !core.states.has_left(seq)) {
                if !core.states.ensure_in_memory(at, seq, effects) {
                    return Err(NoChoice::NotYet);
                }
                let tenant = self.tenants.as_ref().and_then(|tenants| tenants.tenant_of(&core.states, seq));
                if let Some((tenants, tenant)) = self.tenants.as_mut().zip(tenant).filter(|_| is_ready) {
                    match tenants.limits.admit(tenant, seq) {
                        TenantTurn::Allowed => {}
                        TenantTurn::Parked => is_held = true,
                        TenantTurn::Blocks if self.takes_turns(base) => return Err(NoChoice::Limited),
                        TenantTurn::Blocks => return Err(self.end_round()),
                    }
                }
                let admission = match &mut self.groups {
                    _ if is_held => None,
                    Some(groups) => groups.admit(core, at, seq, is_ready, is_get),
                    None => Some(Admission::default()),
                };
                if let Some(admission) = admission {
                    return Ok(Choice { at, seq, admission, tenant });
                }
            }
            if let Some(tenants) = self.tenants.as_mut().filter(|_| !is_held) {
                tenants.limits.unpark(&mut core.states, seq);
            }
            if seq < cursor {
                core.states.watch.remove_candidate(seq);
            } else {
                core.states.pass(lane, seq, is_ready);
            }
        }
        self.has_more = true;
        Err(NoChoice::NotYet)
    }

    /// Keeps all other lanes from passing a lane that comes first.
    fn end_round(&mut self) -> NoChoice {
        self.round.clear();
        NoChoice::Limited
    }

    /// Fails if a stalled queue examines no new message of this lane.
    ///
    /// A deeper level may have a parked message whose group is free, although this level has an earlier one of that group
    /// that was not examined yet. So this level must not count as empty then. It continues unless the parked messages up to
    /// it stall the queue by themselves, because those of later lanes may wait for it.
    #[cold]
    fn check_stall(&mut self, core: &Core, lane: usize) -> Result<(), NoChoice> {
        let (states, lanes) = (&core.states, core.states.lanes());
        let has_candidate =
            |lane| states.watch.first_candidate(lanes.get(lane).base()..lanes.get(lane).next_seq()).is_some();
        if self.takes_turns(lanes.get(lane).base()) && (lane + 1..levels(lanes).end).any(has_candidate) {
            let parked = states.requeued().count_in(0..lanes.get(lane).next_seq());
            return if parked < PARKED_MAX { Ok(()) } else { Err(NoChoice::Limited) };
        }
        if self.stalls_at(core, lanes.get(lane).base()) { Err(NoChoice::Empty) } else { Ok(()) }
    }

    /// Whether a stalled queue examines no new message of the lane with this base.
    ///
    /// A lane that comes first then ends the round, because its other messages may precede any later one of their
    /// groups. The ready messages of later lanes wait for it, so they do not count. A new leader may have many.
    #[cold]
    fn stalls_at(&mut self, core: &Core, base: u64) -> bool {
        if self.takes_turns(base) {
            return true;
        }
        let (requeued, lanes) = (core.states.requeued(), core.states.lanes());
        let later = self.round.iter().flat_map(|turn| match turn {
            Turn::Lane(lane) => *lane..lane + 1,
            Turn::Levels => levels(lanes),
        });
        let later = later.map(|lane| lanes.get(lane));
        let later: usize = later.map(|lane| requeued.count_in(lane.base()..lane.next_seq())).sum();
        let is_stalled = requeued.len() - later >= PARKED_MAX;
        if is_stalled {
            self.round.clear();
        }
        is_stalled
    }

    /// `holder` is `None` if the message needs no acknowledgement.
    fn delivered(&mut self, core: &mut Core, choice: &Choice, holder: Option<ConsumerId>) {
        core.states.watch.remove_candidate(choice.seq);
        if let Some(tenants) = &mut self.tenants {
            let (lanes, lane) = (core.states.lanes(), choice.at.lane);
            if levels(lanes).contains(&lane) {
                self.level_turn.served.extend(choice.tenant);
            } else {
                self.last_base = lanes.get(lane).base();
                self.level_turn
                    .served
                    .extend((!levels(lanes).is_empty()).then(|| tenants.turn_holder(self.last_base)));
            }
            tenants.limits.unpark(&mut core.states, choice.seq);
            tenants.count_delivery(choice.seq, choice.tenant, holder.is_some());
        }
        if let Some(groups) = &mut self.groups {
            groups.delivered(&mut core.states, choice.seq, choice.admission, holder);
        }
    }

    /// Handles the messages that have left after the deliveries of a command.
    pub(in crate::queue) fn update(&mut self, states: &mut MessageStates) {
        if let Some(groups) = &mut self.groups {
            self.has_more |= groups.update(states);
        }
        // Without consumers no candidate is examined.
        while let Some(seq) = states.watch.first_candidate(..).filter(|seq| !states.store.is_alive(*seq)) {
            states.watch.remove_candidate(seq);
            self.has_more |= self.tenants.as_mut().is_some_and(|tenants| tenants.limits.unpark(states, seq));
        }
    }

    pub(in crate::queue) fn has_more(&self) -> bool {
        self.has_more
    }
}

/// Records and entries for each consumer.
#[derive(Default)]
struct Deliveries(Map<ConsumerId, (Vec<u8>, Vec<DeliveryEntry>)>);

impl Deliveries {
    /// Assigns a message to a consumer. Returns the consumer and its `no_ack` flag.
    fn add(
        &mut self,
        core: &mut Core,
        choice: &Choice,
        effects: &mut Vec<Effect>,
    ) -> Option<(ConsumerId, bool)> {
        let Choice { at, seq, admission, .. } = *choice;
        let segment = core.states.store.get(at)?;
        let record = segment.record(seq)?;
        let spec = core.consumers.assign_one(admission.consumer(), to_u32(record.len()))?;
        let (consumer, no_ack, is_settled) = (spec.id, spec.no_ack, spec.settles_on_delivery());
        // A channel receives its messages in order, also if it has several consumers (AMQP 0-9-1, section 4.7).
        if core.consumers.has_shared_channel() && !self.0.contains_key(&consumer) {
            self.finish(effects);
        }
        let (data, entries) = self.0.entry(consumer).or_insert_with(|| {
            let new = core.states.ready().saturating_sub(core.states.requeued().len() as u64);
            let count = core.consumers.share_of(consumer, new).min(RESERVED_BYTES_MAX / record.len());
            (Vec::with_capacity(count * record.len()), Vec::with_capacity(count))
        });
        let shared =
            (to_u32(record.len()) >= SHARED_RECORD_BYTES).then(|| segment.share_record(seq)).flatten();
        let offset = to_u32(data.len());
        let requeues = if core.options.shows_requeues() { segment.entry_requeues(seq) } else { 0 };
        if shared.is_none() {
            data.extend_from_slice(record);
        }
        let (first, end) = (segment.first(), segment.end());
        let entry =
            DeliveryEntry { seq, offset, redelivered: core.states.take_one(at, seq, is_settled), requeues };
        let counts = &mut core.counters.messages;
        *(if no_ack { &mut counts.deliver_no_ack } else { &mut counts.deliver }) += 1;
        counts.redeliver += u64::from(entry.redelivered);
        // The first level stays in memory. The first messages of other tenants would wait behind a requeued one that must be
        // read from disk, while the lanes of large tenants continue.
        if seq + 1 == end
            && (core.states.store.layout().tenants.is_none() || at.lane != levels(core.states.lanes()).start)
        {
            core.states.unload_behind_cursor(&core.options, first);
        }
        match shared {
            Some(data) => {
                self.finish(effects);
                let entries = vec![DeliveryEntry { offset: 0, ..entry }];
                effects.push(Effect::Deliver(Delivery { consumer, data, entries }));
            }
            None => entries.push(entry),
        }
        Some((consumer, no_ack))
    }

    fn finish(&mut self, effects: &mut Vec<Effect>) {
        for (consumer, (mut data, mut entries)) in
            self.0.drain().filter(|(_, (_, entries))| !entries.is_empty())
        {
            // A slow consumer may keep many deliveries waiting.
            data.shrink_to(2 * data.len());
            entries.shrink_to(2 * entries.len());
            effects.push(Effect::Deliver(Delivery { consumer, data: data.into(), entries }));
        }
    }
}

impl KeyedDelivery {
    pub(super) fn groups(&self) -> Option<&MessageGroups> {
        self.groups.as_ref()
    }

    pub(super) fn tenants(&self) -> Option<&Tenants> {
        self.tenants.as_ref()
    }

    pub(super) fn tenants_mut(&mut self) -> Option<&mut Tenants> {
        self.tenants.as_mut()
    }

    pub(super) fn set_time(&mut self, now_ms: u64) {
        if let Some(groups) = &mut self.groups {
            groups.set_time(now_ms);
        }
        if let Some(tenants) = &mut self.tenants {
            tenants.update_rates(now_ms);
        }
    }

    /// Counts a delivery of the previous leader.
    pub(in crate::queue) fn recover_delivery(&mut self, states: &MessageStates, seq: u64) {
        self.tenants
            .iter_mut()
            .for_each(|tenants| tenants.begin_delivery(seq, tenants.tenant_of(states, seq)));
        self.recovered.extend(self.groups.is_some().then_some(seq));
    }

    /// Follows the settings for groups, and the tenants of the store's layout.
    pub(super) fn configure(
        &mut self,
        groups: Option<KeySettings>,
        tenant_rate: Option<Rate>,
        states: &mut MessageStates,
        now_ms: u64,
    ) {
        states.watch.start();
        if groups.is_none() {
            states.watch.reset_changed(false);
        }
        self.groups = groups.map(|settings| MessageGroups::configure(self.groups.take(), settings, states));
        let tenants = states.store.layout().tenants.clone();
        self.tenants = tenants
            .map(|settings| Tenants::configure(self.tenants.take(), settings, tenant_rate, states, now_ms));
        let passed = states.withheld().iter().filter(|seq| **seq < states.cursor(**seq));
        let candidates: Vec<_> = states.requeued().iter().chain(passed.copied()).collect();
        for seq in candidates {
            states.watch.examine(seq);
        }
        self.set_time(now_ms);
    }
}

/// Whether no more messages can be parked.
pub(in crate::queue) fn is_stalled(states: &MessageStates, options: &Options) -> bool {
    states.requeued().len() >= PARKED_MAX && options.features().groups.is_some()
}
