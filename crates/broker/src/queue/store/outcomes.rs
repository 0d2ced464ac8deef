//! The outcomes of recent half messages, so that a repeated commit or rollback gets the same answer.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::maps::Map;
use crate::named::Resolution;

const REMEMBERED_S: u32 = 24 * 3600;
const OUTCOMES_MAX: usize = if crate::HAS_SMALL_LIMITS { 10_000 } else { 1_000_000 };

/// The hash of an ID, its outcome, and the time in Unix seconds.
type Outcome = ([u8; 11], Resolution, u32);

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(from = "VecDeque<Outcome>")]
pub(super) struct Outcomes {
    /// The oldest first.
    entries: VecDeque<Outcome>,
    #[serde(skip)]
    by_hash: Map<[u8; 11], Resolution>,
}

impl From<VecDeque<Outcome>> for Outcomes {
    fn from(entries: VecDeque<Outcome>) -> Self {
        Self { by_hash: entries.iter().map(|(hash, resolution, _)| (*hash, *resolution)).collect(), entries }
    }
}

impl Outcomes {
    pub(super) fn get(&self, hash: &[u8; 11]) -> Option<Resolution> {
        self.by_hash.get(hash).copied()
    }

    pub(super) fn has_old(&self, now_ms: u64) -> bool {
        self.entries.front().is_some_and(|(.., at_s)| to_seconds(now_ms).saturating_sub(*at_s) > REMEMBERED_S)
    }

    pub(super) fn forget_old(&mut self, now_ms: u64) {
        while (self.entries.len() > OUTCOMES_MAX || self.has_old(now_ms))
            && let Some((hash, ..)) = self.entries.pop_front()
        {
            self.by_hash.remove(&hash);
        }
    }

    pub(super) fn insert(&mut self, hash: [u8; 11], resolution: Resolution, now_ms: u64) {
        self.entries.push_back((hash, resolution, to_seconds(now_ms)));
        self.by_hash.insert(hash, resolution);
        self.forget_old(now_ms);
    }
}

fn to_seconds(ms: u64) -> u32 {
    u32::try_from(ms / 1000).unwrap_or(u32::MAX)
}

#[test]
fn outcomes_are_limited_by_number_and_by_age() {
    let hash = |number: usize| *format!("{number:11}").as_bytes().first_chunk().unwrap();
    let mut outcomes = Outcomes::default();
    (0..=OUTCOMES_MAX).for_each(|number| outcomes.insert(hash(number), Resolution::Commit, number as u64));
    assert_eq!((outcomes.get(&hash(0)), outcomes.get(&hash(1))), (None, Some(Resolution::Commit)));
    outcomes.forget_old(u64::from(REMEMBERED_S + 2) * 1000);
    assert_eq!((outcomes.get(&hash(1999)), outcomes.get(&hash(2000))), (None, Some(Resolution::Commit)));
}
