//! The channel between tasks. The receiver takes all queued items at once.

use std::future::poll_fn;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use tokio::sync::Notify;

use warren_platform::sync::lock;

/// A mailbox. Senders of messages wait for [`Self::capacity_available`] first; control items are always
/// accepted.
#[derive(Debug)]
pub struct Mailbox<T> {
    state: Mutex<MailboxState<T>>,
    /// Whether `state` has items. It is written under the lock, and lets the receiver look without it.
    has_items: AtomicBool,
    /// The address of the waker in `state`, or 0. Likewise written under the lock.
    waker_address: AtomicUsize,
    bytes: AtomicUsize,
    bytes_max: usize,
    paused: AtomicBool,
    drained: Notify,
}

#[derive(Debug)]
struct MailboxState<T> {
    items: Vec<T>,
    /// Waker of the receiver while it waits for items.
    receiver: Option<Waker>,
}

impl<T> Mailbox<T> {
    /// Creates an empty mailbox. Publishers wait while it contains more than `bytes_max` bytes.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self {
            state: Mutex::new(MailboxState { items: Vec::new(), receiver: None }),
            has_items: AtomicBool::new(false),
            waker_address: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            bytes_max,
            paused: AtomicBool::new(false),
            drained: Notify::new(),
        }
    }

    /// Adds an item and wakes the receiver.
    #[inline]
    pub fn push(&self, item: T) {
        let waker = {
            let mut state = lock(&self.state);
            state.items.push(item);
            self.has_items.store(true, Ordering::Release);
            self.waker_address.store(0, Ordering::Release);
            state.receiver.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Wakes the receiver without an item, so that it checks its timers.
    pub fn wake(&self) {
        let waker = lock(&self.state).receiver.clone();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Adds an item whose size counts until the receiver takes it.
    #[inline]
    pub fn push_counted(&self, item: T, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
        self.push(item);
    }

    /// Returns the total size of queued items.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Acquire)
    }

    /// Waits until more messages may be sent.
    pub async fn capacity_available(&self) {
        while !self.has_capacity() {
            let drained = self.drained.notified();
            tokio::pin!(drained);
            drained.as_mut().enable();
            if self.has_capacity() {
                return;
            }
            drained.await;
        }
    }

    /// Returns whether messages may be sent without waiting.
    #[must_use]
    pub fn has_capacity(&self) -> bool {
        !self.paused.load(Ordering::Acquire) && self.bytes() <= self.bytes_max
    }

    /// Stops or resumes the acceptance of messages.
    #[inline]
    pub fn set_paused(&self, paused: bool) {
        if self.paused.load(Ordering::Acquire) != paused && self.paused.swap(paused, Ordering::AcqRel) {
            self.drained.notify_waiters();
        }
    }

    /// Takes all items. `into` must be empty.
    #[inline]
    pub fn take(&self, into: &mut Vec<T>) {
        if self.is_empty() {
            return;
        }
        {
            let mut state = lock(&self.state);
            std::mem::swap(&mut state.items, into);
            self.has_items.store(false, Ordering::Release);
        }
        if self.bytes.swap(0, Ordering::AcqRel) > self.bytes_max {
            self.drained.notify_waiters();
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.has_items.load(Ordering::Acquire)
    }

    /// Releases the memory of an empty mailbox after a burst.
    pub(crate) fn shrink_if_empty(&self) {
        let mut state = lock(&self.state);
        if state.items.is_empty() {
            state.items = Vec::new();
        }
    }

    /// Waits for an item.
    pub async fn wait_until_filled(&self) {
        poll_fn(|cx| self.poll_filled(cx)).await;
    }

    /// Becomes ready when the mailbox has an item. Only the receiver may call this; it is woken then.
    #[inline]
    pub fn poll_filled(&self, cx: &Context<'_>) -> Poll<()> {
        match self.waker_address.load(Ordering::Acquire) {
            // The next item takes this waker, so there is none yet.
            address @ 1.. if address == cx.waker().data().addr() => Poll::Pending,
            _ if self.is_empty() => self.register_unless_filled(cx),
            _ => Poll::Ready(()),
        }
    }

    fn register_unless_filled(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = lock(&self.state);
        if !state.items.is_empty() {
            return Poll::Ready(());
        }
        state.receiver = Some(cx.waker().clone());
        self.waker_address.store(cx.waker().data().addr(), Ordering::Release);
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn messages_wait_for_capacity_and_control_items_do_not() {
        let mailbox = Arc::new(Mailbox::new(10));
        mailbox.push_counted(1, 11);
        mailbox.push(2);
        let waiting = {
            let mailbox = Arc::clone(&mailbox);
            async move { mailbox.capacity_available().await }
        };
        tokio::pin!(waiting);
        assert!(futures_util::poll!(waiting.as_mut()).is_pending());
        let mut items = Vec::new();
        mailbox.take(&mut items);
        assert_eq!(items, [1, 2]);
        waiting.await;
        mailbox.set_paused(true);
        assert!(!mailbox.has_capacity());
    }
}
