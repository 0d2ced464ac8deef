//! The messages that a shovel has received and the destination has not accepted yet.
//!
//! They stay here whatever happens to the destination. A requeue at the source would count towards its delivery limit,
//! so a destination that is away would make the source drop messages.
//!
//! ```text
//! delivery --> waiting --> unconfirmed --> accepted: acknowledged at the source
//!                ^  ^        |     |
//!                |  +--------+     | refused, although the destination takes other messages
//!                +--- set aside <--+
//! ```
//!
//! A publish that fails may still make copies: a fan-out of another broker stores it in the queues that have room, and
//! `reject-publish-dlx` makes a dead letter of it. So after a rejection only one message is tried, at intervals that
//! double without a limit. The number of copies then grows only with the logarithm of the time.

use std::collections::{BTreeMap, BTreeSet};

use std::hash::{DefaultHasher, Hash, Hasher};

use warren_protocol::inbound::LARGE_BODY_BYTES;
use warren_protocol::properties::Properties;
use warren_protocol::server_frames::ReceivedMessage;
use warren_protocol::{properties, table};

/// Above this size a shovel takes no further messages, even if its prefetch count allows them. Those that are set aside are
/// often very large, and only the node's memory limits them.
const BYTES_MAX: usize = 32 * 1024 * 1024;
const FIRST_DELAY_MS: u64 = 250;
/// Longest delay after refusals that cannot make copies.
const HARMLESS_DELAY_MS_MAX: u64 = 30_000;
/// After a failure, this number of messages is published one at a time.
const SINGLE_PUBLISHES: usize = 16;
/// After this number of rejections in a row, a second message shows whether the first one is the reason.
const REJECTIONS_BEFORE_COMPARISON: u32 = 4;
/// Number of remembered user IDs and exchanges.
const KINDS_MAX: usize = 4096;

#[derive(Debug)]
struct Entry {
    message: ReceivedMessage,
    /// False after the source has taken the delivery back. The entry is then only a copy.
    is_held: bool,
}

impl Entry {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.message.header.len() + self.message.body.len()
    }

    /// Returns whether the source has counted an earlier delivery towards its limit.
    fn is_counted(&self) -> bool {
        let count = table::find(properties::headers(&self.message.header), b"x-delivery-count");
        self.message.redelivered && count.and_then(|count| count.as_i64()).is_some_and(|count| count > 0)
    }
}

/// A delay that doubles with each failure.
#[derive(Debug, Default)]
struct Backoff {
    failures: u32,
    until_ms: u64,
}

impl Backoff {
    fn fail(&mut self, now_ms: u64, may_copy: bool) {
        let delay_ms = FIRST_DELAY_MS << self.failures.min(32);
        self.until_ms = now_ms + if may_copy { delay_ms } else { delay_ms.min(HARMLESS_DELAY_MS_MAX) };
        self.failures = self.failures.saturating_add(1);
    }
}

/// The kinds of messages that the destination has accepted.
///
/// A broker refuses a message that is too large, or has a foreign `user_id`, by closing the channel. It has stored the
/// messages before it, but their confirms never arrive, so they would be published twice. Therefore a message that is
/// unlike all accepted ones is published alone.
#[derive(Debug, Default)]
struct Accepted {
    body_bytes_max: usize,
    kinds: BTreeSet<u64>,
}

impl Accepted {
    fn kind(message: &ReceivedMessage) -> u64 {
        let mut hasher = DefaultHasher::new();
        let user = Properties::parse(&message.header).ok().and_then(|properties| properties.user_id);
        (user, &message.exchange).hash(&mut hasher);
        hasher.finish()
    }

    fn add(&mut self, message: &ReceivedMessage) {
        self.body_bytes_max = self.body_bytes_max.max(message.body.len());
        if self.kinds.len() < KINDS_MAX {
            self.kinds.insert(Self::kind(message));
        }
    }

    fn covers(&self, message: &ReceivedMessage) -> bool {
        message.body.len() <= self.body_bytes_max && self.kinds.contains(&Self::kind(message))
    }
}

/// Decides which message is published next, and which may be acknowledged.
#[derive(Debug, Default)]
pub struct Window {
    /// All messages by their position, which is the order of their arrival.
    entries: BTreeMap<u64, Entry>,
    arrivals: u64,
    bytes: usize,
    waiting: BTreeSet<u64>,
    /// Positions by the number of their publish on the current channel.
    unconfirmed: BTreeMap<u64, u64>,
    publishes: u64,
    /// Unconfirmed positions that the destination has returned as unroutable.
    returned: BTreeSet<u64>,
    /// The size of each message that the destination refuses. It stays here during its retries.
    set_aside: BTreeMap<u64, usize>,
    /// Those of them that are invalid at the destination, so that no wait can help, each with its error.
    invalid: BTreeMap<u64, String>,
    /// The tags of deliveries that were too large to be received. They are set aside until the source takes them back.
    skipped: BTreeSet<u64>,
    last_retried: u64,
    retry: Backoff,
    /// Delays all publishes after a rejection.
    pause: Backoff,
    /// The rejected message whose fate depends on the next publish.
    suspect: Option<u64>,
    accepted_in_a_row: usize,
    accepted: Accepted,
    /// Delivery tags of accepted messages, for the caller to acknowledge.
    accepted_tags: Vec<u64>,
}

impl Window {
    /// Adds a delivery.
    pub fn push(&mut self, message: ReceivedMessage) {
        self.arrivals += 1;
        let entry = Entry { message, is_held: true };
        self.bytes += entry.bytes();
        self.entries.insert(self.arrivals, entry);
        self.waiting.insert(self.arrivals);
    }

    /// Adds a delivery whose body was skipped.
    pub fn push_skipped(&mut self, tag: u64) {
        self.skipped.insert(tag);
    }

    /// Returns whether another delivery fits. If memory is short, the shovel only takes enough to make progress.
    #[must_use]
    pub fn has_capacity(&self, is_memory_short: bool) -> bool {
        let bytes_max = if is_memory_short { LARGE_BODY_BYTES } else { BYTES_MAX };
        if self.bytes() < bytes_max {
            return true;
        }
        let set_aside: usize = self.set_aside.values().sum();
        self.bytes() - set_aside < bytes_max
            && (!is_memory_short || set_aside < bytes_max || self.set_aside.len() == 1)
    }

    /// Returns the memory for all messages.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes + self.skipped.len() * 2 * size_of::<u64>()
    }

    /// Passes the messages that are due to `publish`. If it fails, it has sent nothing and the message is set aside.
    pub fn publish(&mut self, now_ms: u64, mut publish: impl FnMut(&ReceivedMessage) -> Result<(), String>) {
        while let Some(position) = self.next(now_ms) {
            self.waiting.remove(&position);
            let Some(entry) = self.entries.get(&position) else { continue };
            if let Err(error) = publish(&entry.message) {
                self.refuse(position, now_ms, false);
                self.invalid.insert(position, error);
            } else {
                self.publishes += 1;
                self.unconfirmed.insert(self.publishes, position);
            }
        }
    }

    fn next(&mut self, now_ms: u64) -> Option<u64> {
        let is_alone = self.unconfirmed.is_empty();
        if is_alone && self.suspect.is_some() {
            let others = self.waiting.iter().copied().filter(|position| Some(*position) != self.suspect);
            let smallest = others.min_by_key(|position| self.entries.get(position).map(Entry::bytes));
            if smallest.is_some() {
                return smallest;
            }
            self.suspect = None;
        }
        if now_ms < self.pause.until_ms {
            return None;
        }
        if !self.set_aside.is_empty() && self.retry.until_ms <= now_ms {
            let mut in_turn = self.set_aside.range(self.last_retried + 1..).chain(&self.set_aside);
            self.last_retried = *in_turn.next().filter(|_| is_alone)?.0;
            return Some(self.last_retried);
        }
        let position = *self.waiting.first()?;
        let is_usual = |position: &u64| {
            self.entries.get(position).is_some_and(|entry| self.accepted.covers(&entry.message))
        };
        let may_follow = || {
            self.unconfirmed.len() < self.accepted_in_a_row.saturating_sub(SINGLE_PUBLISHES)
                && is_usual(&position)
                && (self.unconfirmed.len() > 1 || self.unconfirmed.values().all(is_usual))
        };
        (is_alone || may_follow()).then_some(position)
    }

    /// Returns the time of the next retry, unless a confirm must come first.
    #[must_use]
    pub fn retry_at_ms(&self) -> Option<u64> {
        let at_ms = match (self.waiting.is_empty(), self.set_aside.is_empty()) {
            (true, true) => return None,
            (true, false) => self.retry.until_ms.max(self.pause.until_ms),
            (false, _) => self.pause.until_ms,
        };
        self.unconfirmed.is_empty().then_some(at_ms)
    }

    /// Applies `basic.ack` or `basic.nack` of the destination.
    pub fn confirm(&mut self, number: u64, multiple: bool, is_accepted: bool, now_ms: u64) {
        let first = if multiple { 0 } else { number };
        while let Some((&number, &position)) = self.unconfirmed.range(first..=number).next() {
            self.unconfirmed.remove(&number);
            if self.returned.remove(&position) || !is_accepted && self.set_aside.contains_key(&position) {
                self.refuse(position, now_ms, true);
            } else if is_accepted {
                self.accept(position);
            } else {
                self.reject(position, now_ms);
            }
        }
    }

    /// Marks the messages of a `basic.nack` as possible duplicates, before [`Self::confirm`] gets it. The destination may
    /// have stored them in some of their queues.
    pub fn mark_partly_stored(&mut self, number: u64, multiple: bool) {
        let first = if multiple { 0 } else { number };
        for (_, position) in self.unconfirmed.range(first..=number) {
            self.entries.entry(*position).and_modify(|entry| entry.message.redelivered = true);
        }
    }

    fn accept(&mut self, position: u64) {
        if self.set_aside.contains_key(&position) {
            self.retry = Backoff::default();
        }
        if let Some(entry) = self.remove(position) {
            self.accepted.add(&entry.message);
            self.accepted_tags.extend(entry.is_held.then_some(entry.message.tag));
        }
        if let Some(suspect) = self.suspect.take() {
            self.put_aside(suspect);
        }
        self.accepted_in_a_row += 1;
        self.pause = Backoff::default();
    }

    fn reject(&mut self, position: u64, now_ms: u64) {
        self.waiting.insert(position);
        self.accepted_in_a_row = 0;
        if self.suspect.take().is_none() && self.unconfirmed.is_empty() {
            self.pause.fail(now_ms, true);
            self.suspect = (self.pause.failures >= REJECTIONS_BEFORE_COMPARISON).then_some(position);
        }
    }

    fn refuse(&mut self, position: u64, now_ms: u64, may_copy: bool) {
        if self.set_aside.is_empty() || self.set_aside.contains_key(&position) {
            self.retry.fail(now_ms, may_copy);
        }
        self.put_aside(position);
    }

    fn put_aside(&mut self, position: u64) {
        self.waiting.remove(&position);
        self.set_aside.extend(self.entries.get(&position).map(|entry| (position, entry.bytes())));
    }

    fn remove(&mut self, position: u64) -> Option<Entry> {
        self.waiting.remove(&position);
        self.set_aside.remove(&position);
        self.invalid.remove(&position);
        self.entries.remove(&position).inspect(|entry| self.bytes -= entry.bytes())
    }

    /// Applies `basic.return`. It has no number, so all unconfirmed messages with this body are published again.
    pub fn mark_returned(&mut self, body: &[u8]) {
        let has_body = |position: &&u64| self.entries.get(position).is_some_and(|it| it.message.body == body);
        self.returned.extend(self.unconfirmed.values().filter(has_body));
    }

    /// Ends the pause after a rejection, because the destination queue has become shorter.
    pub fn retry_now(&mut self) {
        self.pause.until_ms = 0;
    }

    /// The channel to the destination has ended. `refusal` is the error if a message was the reason. That message is
    /// known only if it was published alone; otherwise the single publishes that follow find it.
    pub fn lose_destination(&mut self, refusal: Option<&str>, now_ms: u64) {
        let refusal = refusal.filter(|_| self.unconfirmed.len() == 1);
        for position in std::mem::take(&mut self.unconfirmed).into_values() {
            if refusal.is_some() || self.set_aside.contains_key(&position) {
                self.refuse(position, now_ms, false);
                self.invalid.extend(refusal.map(|error| (position, error.to_owned())));
            } else {
                self.waiting.insert(position);
                // The destination may have stored it.
                self.entries.entry(position).and_modify(|entry| entry.message.redelivered = true);
            }
        }
        self.returned.clear();
        (self.publishes, self.accepted_in_a_row, self.suspect) = (0, 0, None);
    }

    /// The source has taken all deliveries back, for example after its consumer timeout.
    ///
    /// If the shovel consumed again at once, a destination that takes nothing would lead to the next timeout, and so on
    /// until the source's delivery limit drops the messages. So one message stays here as a copy, and the shovel does not
    /// consume until the destination has accepted it. The price is one duplicate. A message that is set aside stops the
    /// shovel in the same way once the source has counted a delivery of it.
    pub fn lose_source(&mut self, is_stalled: bool) {
        let counted = self.set_aside.keys().find(|it| self.entries.get(it).is_some_and(Entry::is_counted));
        let witness = counted.or_else(|| self.waiting.first().filter(|_| is_stalled));
        let kept: BTreeSet<_> = self.unconfirmed.values().chain(witness).copied().collect();
        let others: Vec<_> = self.entries.keys().copied().filter(|it| !kept.contains(it)).collect();
        for position in others {
            self.remove(position);
        }
        self.entries.values_mut().for_each(|entry| entry.is_held = false);
        self.accepted_tags.clear();
        self.skipped.clear();
        self.suspect = None;
    }

    /// Removes a message that is invalid at the destination, for a caller that has another place for it. Also returns its
    /// delivery tag, unless the source has taken it back, and its error.
    pub fn take_invalid(&mut self) -> Option<(ReceivedMessage, Option<u64>, String)> {
        let position =
            *self.invalid.keys().find(|position| !self.unconfirmed.values().any(|it| it == *position))?;
        let error = self.invalid.remove(&position)?;
        let Entry { message, is_held } = self.remove(position)?;
        let tag = is_held.then_some(message.tag);
        Some((message, tag, error))
    }

    /// Removes the delivery tags of the messages that were accepted since the last call.
    pub fn take_accepted(&mut self) -> impl Iterator<Item = u64> {
        self.accepted_tags.drain(..)
    }

    /// Returns the lowest delivery tag that must not be acknowledged.
    #[must_use]
    pub fn oldest_tag(&self) -> Option<u64> {
        let held = self.entries.values().find(|entry| entry.is_held).map(|entry| entry.message.tag);
        held.into_iter().chain(self.skipped.first().copied()).min()
    }

    /// Returns whether copies of messages are left that the source has taken back.
    #[must_use]
    pub fn has_copies(&self) -> bool {
        self.entries.values().next().is_some_and(|entry| !entry.is_held)
    }

    #[must_use]
    pub fn count(&self) -> u64 {
        (self.entries.len() + self.skipped.len()) as u64
    }

    #[must_use]
    pub fn set_aside_count(&self) -> u64 {
        (self.set_aside.len() + self.skipped.len()) as u64
    }

    /// Returns whether the destination has rejected the last publish.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.pause.failures > 0 && self.count() > self.set_aside_count()
    }

    /// Returns whether no publish is unconfirmed or could be sent now.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.unconfirmed.is_empty() && (self.waiting.is_empty() || self.is_paused())
    }

    #[must_use]
    pub fn has_unconfirmed(&self) -> bool {
        !self.unconfirmed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window_of(sizes: &[usize]) -> Window {
        let mut window = Window::default();
        for (tag, size) in (1..).zip(sizes) {
            window.push(ReceivedMessage { tag, body: vec![0; *size].into(), ..Default::default() });
        }
        window
    }

    /// Answers each publish until `end_ms`. Returns the number of publishes.
    fn run(window: &mut Window, end_ms: u64, accepts: impl Fn(&ReceivedMessage) -> bool) -> u64 {
        let mut now_ms = 0;
        while let Some(at_ms) = window.retry_at_ms().filter(|at_ms| *at_ms <= end_ms) {
            now_ms = at_ms.max(now_ms);
            let (first, mut answers) = (window.publishes + 1, Vec::new());
            window.publish(now_ms, |message| {
                answers.push(accepts(message));
                Ok(())
            });
            (first..).zip(answers).for_each(|(number, is_ack)| window.confirm(number, false, is_ack, now_ms));
        }
        window.publishes
    }

    #[test]
    fn a_full_destination_gets_few_publishes_in_a_year() {
        assert!(run(&mut window_of(&[1; 1000]), 365 * 86_400_000, |_| false) < 60);
    }

    #[test]
    fn a_message_that_is_always_rejected_lets_the_others_pass() {
        let mut window = window_of(&[1, 9, 1, 1]);
        run(&mut window, 60_000, |message| message.body.len() < 9);
        assert_eq!(window.take_accepted().collect::<Vec<_>>(), [1, 3, 4]);
        assert_eq!((window.oldest_tag(), window.set_aside_count()), (Some(2), 1));
    }

    #[test]
    fn each_invalid_message_keeps_its_own_error() {
        let mut window = window_of(&[1, 1, 1]);
        window.publish(0, |message| if message.tag < 3 { Err(message.tag.to_string()) } else { Ok(()) });
        window.lose_destination(Some("3"), 0);
        let errors = std::iter::from_fn(|| window.take_invalid()).map(|(_, _, error)| error);
        assert_eq!(errors.collect::<Vec<_>>(), ["1", "2", "3"]);
    }

    #[test]
    fn a_message_that_some_queues_may_have_is_marked_when_it_is_published_again() {
        let mut window = window_of(&[1]);
        window.publish(0, |message| if message.redelivered { Err(String::new()) } else { Ok(()) });
        window.mark_partly_stored(1, false);
        window.confirm(1, false, false, 0);
        run(&mut window, 1000, |message| message.redelivered);
        assert_eq!(window.take_accepted().collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn one_copy_stays_when_the_source_takes_the_deliveries_of_a_stalled_shovel_back() {
        let mut window = window_of(&[1; 5]);
        run(&mut window, 1000, |_| false);
        window.lose_source(true);
        assert_eq!((window.count(), window.has_copies()), (1, true));
        run(&mut window, 60_000, |_| true);
        assert_eq!((window.take_accepted().count(), window.has_copies()), (0, false));
    }
}
