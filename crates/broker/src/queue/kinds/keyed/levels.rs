//! The turn of the levels, which are the lanes that tenants share (see `tenants`).
//!
//! In each round they deliver about one message for each of their tenants, from the first level to the last. That alone would
//! starve long backlogs: a tenant that always has one new message would take all turns. So the levels then *catch up*: each
//! delivers its next messages as long as these belong to tenants that have had no turn in this round.

use std::ops::Range;

use super::tenants::TenantId;
use super::{Choice, KeyedDelivery, NoChoice};
use crate::maps::Set;
use crate::queue::Effect;
use crate::queue::core::Core;
use crate::queue::ranks::LEVELS;
use crate::queue::store::{Lanes, base_of};

#[derive(Debug, Default)]
pub(super) struct LevelTurn {
    phase: Phase,
    /// The tenants that have got a message in this round, which ends with the turn of the levels.
    pub(super) served: Set<TenantId>,
}

/// The numbers are the remaining deliveries of a phase.
#[derive(Clone, Copy, Debug, Default)]
enum Phase {
    #[default]
    NotBegun,
    InOrder(u64),
    /// For first messages that have arrived during the turn. They must not wait for another round.
    Newcomers(u64),
    CatchUp,
}

/// Returns the positions of the levels among the lanes of a fair queue. They follow the first lane.
pub(super) fn levels(lanes: &Lanes) -> Range<usize> {
    1..lanes.lane_of(base_of(*LEVELS.start())) + 1
}

impl KeyedDelivery {
    pub(super) fn choose_in_levels(
        &mut self,
        core: &mut Core,
        is_get: bool,
        effects: &mut Vec<Effect>,
    ) -> Result<Choice, NoChoice> {
        let tenants = self.tenants.as_ref().ok_or(NoChoice::Empty)?;
        let phase = match self.level_turn.phase {
            Phase::NotBegun => Phase::InOrder(tenants.tenants_in_levels(&core.states).max(1)),
            Phase::InOrder(0) => Phase::Newcomers(tenants.newcomers(&core.states)),
            phase => phase,
        };
        let (result, next) = match phase {
            Phase::InOrder(left @ 1..) => {
                (self.first_in_levels(core, is_get, effects), Phase::InOrder(left - 1))
            }
            Phase::Newcomers(left @ 1..) => {
                (self.first_in_levels(core, is_get, effects), Phase::Newcomers(left - 1))
            }
            _ => (self.catch_up(core, is_get, effects).ok_or(NoChoice::TurnIsOver), Phase::CatchUp),
        };
        match result {
            Ok(_) => self.level_turn.phase = next,
            Err(NoChoice::NotYet) => {}
            Err(_) => self.level_turn = LevelTurn::default(),
        }
        result
    }

    /// Returns the next message of the first level that has one. If that message must wait, so do the deeper levels,
    /// because they have later messages of the tenants behind it.
    fn first_in_levels(
        &mut self,
        core: &mut Core,
        is_get: bool,
        effects: &mut Vec<Effect>,
    ) -> Result<Choice, NoChoice> {
        let mut results = levels(core.states.lanes()).map(|lane| self.choose_in(core, lane, is_get, effects));
        results.find(|result| !matches!(result, Err(NoChoice::Empty))).unwrap_or(Err(NoChoice::Empty))
    }

    fn catch_up(&mut self, core: &mut Core, is_get: bool, effects: &mut Vec<Effect>) -> Option<Choice> {
        levels(core.states.lanes()).find_map(|lane| {
            let choice = self.choose_in(core, lane, is_get, effects).ok()?;
            let is_due = !self.level_turn.served.contains(&choice.tenant?);
            (is_due && self.tenants.as_ref()?.has_none_in_earlier_levels(&core.states, choice.seq))
                .then_some(choice)
        })
    }
}
