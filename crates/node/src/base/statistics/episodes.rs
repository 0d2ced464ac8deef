//! Events that are harmless alone and a problem when they repeat.

use std::collections::BTreeMap;
use std::net::IpAddr;

/// Unroutable publishes are remembered for this time after the last one.
pub(crate) const UNROUTABLE_MEMORY_MS: u64 = 10 * 60 * 1000;
/// A habit has ended when it has not occurred for this time.
const HABIT_MEMORY_MS: u64 = 15_000;
/// Maximum number of remembered habits.
const HABITS_MAX: usize = 1000;

/// Events that followed each other without a long gap. Times are those of the node's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Episode {
    pub since_ms: u64,
    pub last_ms: u64,
    pub count: u64,
}

impl Episode {
    pub fn is_over(&self, memory_ms: u64, now_ms: u64) -> bool {
        self.count == 0 || self.last_ms + memory_ms < now_ms
    }

    /// Adds events. They begin a new episode if the previous one is over.
    pub(super) fn add(&mut self, count: u64, memory_ms: u64, now_ms: u64) {
        if self.is_over(memory_ms, now_ms) {
            *self = Self { since_ms: now_ms, ..Self::default() };
        }
        (self.last_ms, self.count) = (now_ms, self.count + count);
    }
}

/// Something expensive that a client does for one or two messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Habit {
    Connecting,
    Declaring,
}

/// A habit of an application. Its connections come and go, so it is known by its login and its host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientHabit {
    pub habit: Habit,
    pub vhost: Box<str>,
    pub user: Box<str>,
    pub host: IpAddr,
}

/// The current habits, each with the name that its client has sent last.
#[derive(Clone, Debug, Default)]
pub struct Habits(BTreeMap<ClientHabit, (Episode, Option<String>)>);

impl Habits {
    pub(crate) fn note(&mut self, habit: ClientHabit, client_name: Option<&str>, now_ms: u64) {
        if self.0.len() < HABITS_MAX || self.0.contains_key(&habit) {
            let (episode, name) = self.0.entry(habit).or_default();
            episode.add(1, HABIT_MEMORY_MS, now_ms);
            *name = client_name.map(str::to_owned);
        }
    }

    pub(crate) fn forget_ended(&mut self, now_ms: u64) {
        self.0.retain(|_, (episode, _)| !episode.is_over(HABIT_MEMORY_MS, now_ms));
    }

    pub fn iter(&self) -> impl Iterator<Item = (&ClientHabit, &Episode, Option<&str>)> {
        self.0.iter().map(|(habit, (episode, name))| (habit, episode, name.as_deref()))
    }
}
