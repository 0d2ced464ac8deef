//! A channel of the raw client: shortcuts for common methods, and waiting for events.

use super::conn::Conn;
use super::event::{Confirm, Delivery, Event, Ids, Method, text_matches};
use super::wait::{QUIET, eventually, unique};

/// One channel of a connection.
#[derive(Clone, Copy)]
pub(crate) struct Channel<'c> {
    pub(crate) conn: &'c Conn,
    pub(crate) number: u16,
}

impl<'c> Channel<'c> {
    /// Publishes `body` to `queue` through the default exchange.
    pub(crate) fn put(self, queue: &str, body: impl AsRef<[u8]>) {
        self.publish("", queue, body).send();
    }

    /// Writes 16 MiB to the log, more than the limit of
    /// [`Broker::with_small_log`](super::broker::Broker::with_small_log).
    pub(crate) fn fill_log(self) {
        self.queue_declare("bulk").durable().arg("x-max-length", 1).ok();
        (0..64).for_each(|_| self.publish("", "bulk", [7; 256 * 1024]).persistent().send());
        self.sync();
    }

    /// Declares a [scratch](super::call::Call::scratch) queue with a unique name.
    pub(crate) fn temp_queue(self) -> String {
        let name = unique("q");
        self.queue_declare(&name).scratch().ok();
        name
    }

    /// Declares an exclusive queue with a unique name.
    pub(crate) fn exclusive_queue(self) -> String {
        let name = unique("q");
        self.queue_declare(&name).exclusive().ok();
        name
    }

    /// Declares an exchange with a unique name. It stays until the test deletes it.
    pub(crate) fn temp_exchange(self, kind: &str) -> String {
        let name = unique("x");
        self.exchange_declare(&name, kind).ok();
        name
    }

    /// Gets a message that must be acknowledged.
    pub(crate) fn get(self, queue: &str) -> Option<Delivery> {
        self.basic_get(queue).got()
    }

    /// Gets a message with automatic acknowledgement.
    pub(crate) fn pull(self, queue: &str) -> Option<Delivery> {
        self.basic_get(queue).no_ack().got()
    }

    /// Like [`Self::pull`], but waits for a message.
    pub(crate) fn pull_soon(self, queue: &str) -> Delivery {
        eventually("a message in the queue", || self.pull(queue))
    }

    /// Like [`Self::get`], but waits for a message.
    pub(crate) fn get_soon(self, queue: &str) -> Delivery {
        eventually("a message in the queue", || self.get(queue))
    }

    /// Removes all ready messages; returns their bodies as text.
    pub(crate) fn pull_all(self, queue: &str) -> Vec<String> {
        std::iter::from_fn(|| self.pull(queue)).map(|d| d.text()).collect()
    }

    /// Returns the numbers of ready messages and consumers, from a passive declaration.
    pub(crate) fn counts(self, queue: &str) -> (u32, u32) {
        let (_, ready, consumers) = self.queue_declare(queue).passive().ok().declare_ok();
        (ready, consumers)
    }

    /// Waits until `queue` has this number of ready messages.
    pub(crate) fn await_ready(self, queue: &str, ready: u32) {
        eventually(&format!("{ready} ready messages"), || (self.counts(queue).0 == ready).then_some(()));
    }

    /// Waits until `queue` is deleted. The channel is open afterwards.
    pub(crate) fn await_gone(self, queue: &str) {
        eventually("the queue to be deleted", || {
            let answer = self.queue_declare(queue).passive().reply().method();
            (answer.ids == (20, 40)).then(|| {
                assert_eq!(answer.close().code, 404, "{:?}", answer.close());
                self.close_ok().send();
                self.open().ok();
            })
        });
    }

    /// Waits until the broker has handled all earlier requests.
    pub(crate) fn sync(self) {
        self.flow(true).ok();
    }

    /// Returns the next event, in the order of arrival.
    pub(crate) fn next(self) -> Event {
        self.conn.next(self.number)
    }

    /// Returns the next event, which must be a method.
    pub(crate) fn method(self) -> Method {
        self.next().method()
    }

    /// Returns the next event, which must be a delivery.
    pub(crate) fn delivery(self) -> Delivery {
        self.method().is((60, 60)).delivery()
    }

    /// Returns the next `n` events, which must be deliveries.
    pub(crate) fn deliveries(self, n: usize) -> Vec<Delivery> {
        (0..n).map(|_| self.delivery()).collect()
    }

    /// Returns the bodies of the next `n` deliveries as text.
    pub(crate) fn texts(self, n: usize) -> Vec<String> {
        self.deliveries(n).iter().map(Delivery::text).collect()
    }

    /// Returns the next event, which must be a confirm.
    pub(crate) fn confirm(self) -> Confirm {
        self.method().confirm()
    }

    /// Reads confirms until all numbers from `first` to `last` are confirmed once; returns whether each was
    /// acked.
    pub(crate) fn confirms(self, first: u64, last: u64) -> Vec<bool> {
        let mut states: Vec<Option<bool>> = (first..=last).map(|_| None).collect();
        let (mut missing, mut lowest) = (states.len(), first);
        while missing > 0 {
            let c = self.confirm();
            for n in if c.multiple { lowest } else { c.number }..=c.number {
                let index = n.checked_sub(first).and_then(|index| usize::try_from(index).ok());
                let state = index.and_then(|index| states.get_mut(index));
                let state = state.unwrap_or_else(|| panic!("unexpected confirm {n}"));
                assert!(c.multiple || state.is_none(), "number {n} was confirmed twice");
                missing -= usize::from(state.is_none());
                state.get_or_insert(c.acked);
            }
            lowest = if c.multiple { lowest.max(c.number + 1) } else { lowest };
        }
        states.into_iter().flatten().collect()
    }

    /// Checks that nothing arrives on this channel after all earlier requests have been handled.
    pub(crate) fn expect_silence(self) {
        self.sync();
        self.conn.next_within(self.number, QUIET).expect_silence();
    }

    /// Expects Channel.Close with these fields as the next response and answers it, so the channel can be
    /// opened again.
    pub(crate) fn expect_close(self, code: u16, ids: Ids, text: &str) {
        let close = self.conn.answer(self.number).method().is((20, 40)).close();
        assert_eq!((close.code, close.ids), (code, ids), "wrong close: {close:?}");
        assert!(text_matches(&close.text, text), "wrong text: {:?}, wanted {text:?}", close.text);
        self.close_ok().send();
    }
}
