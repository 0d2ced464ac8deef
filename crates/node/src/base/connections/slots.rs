//! Limits the number of connections. If there are too many, a new connection replaces the oldest one without
//! a login, so that silent or slow strangers cannot keep users and other nodes out.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use warren_platform::sync::lock;

use crate::base::signal::Signal;

/// Value of [`SlotState::number`] while the connection is protected.
const PROTECTED: u64 = 0;

/// The places for connections.
#[derive(Debug)]
pub struct ConnectionSlots {
    max: usize,
    table: Mutex<SlotTable>,
    freed: Signal,
}

#[derive(Debug, Default)]
struct SlotTable {
    used: usize,
    last_number: u64,
    /// Connections that may be replaced, oldest first.
    replaceable: BTreeMap<u64, Arc<SlotState>>,
}

#[derive(Debug)]
struct SlotState {
    /// Key in [`SlotTable::replaceable`], or [`PROTECTED`].
    number: AtomicU64,
    replacement: Mutex<Replacement>,
}

#[derive(Debug, Default)]
struct Replacement {
    has_happened: bool,
    waker: Option<Waker>,
}

/// The place of one connection. It is free again when this value is dropped.
#[derive(Debug)]
pub struct ConnectionSlot {
    slots: Arc<ConnectionSlots>,
    state: Arc<SlotState>,
}

impl ConnectionSlots {
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, table: Mutex::default(), freed: Signal::default() })
    }

    /// Takes a place for a new connection. Returns `None` if all places belong to protected connections.
    pub fn take(self: &Arc<Self>) -> Option<ConnectionSlot> {
        let mut table = lock(&self.table);
        if table.used < self.max {
            table.used += 1;
        } else {
            let (_, oldest) = table.replaceable.pop_first()?;
            oldest.replace();
        }
        let state = SlotState { number: AtomicU64::new(PROTECTED), replacement: Mutex::default() };
        let slot = ConnectionSlot { slots: Arc::clone(self), state: Arc::new(state) };
        table.expose(&slot.state);
        Some(slot)
    }

    /// Returns whether there are no connections.
    pub fn is_empty(&self) -> bool {
        lock(&self.table).used == 0
    }

    /// Waits until there are no connections.
    pub(crate) async fn emptied(&self) {
        self.freed.until(|| self.is_empty()).await;
    }
}

impl SlotTable {
    fn expose(&mut self, state: &Arc<SlotState>) {
        self.last_number += 1;
        state.number.store(self.last_number, Ordering::Relaxed);
        self.replaceable.insert(self.last_number, Arc::clone(state));
    }
}

impl SlotState {
    fn replace(&self) {
        let mut replacement = lock(&self.replacement);
        replacement.has_happened = true;
        if let Some(waker) = replacement.waker.take() {
            waker.wake();
        }
    }

    /// Costs one atomic read while the connection is protected.
    fn poll_replaced(&self, cx: &Context<'_>) -> Poll<()> {
        if self.number.load(Ordering::Relaxed) == PROTECTED {
            return Poll::Pending;
        }
        let mut replacement = lock(&self.replacement);
        if replacement.has_happened {
            return Poll::Ready(());
        }
        replacement.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl ConnectionSlot {
    /// Protects the connection from being replaced, because a user or node has authenticated on it.
    pub fn protect(&self) {
        let mut table = lock(&self.slots.table);
        if table.replaceable.remove(&self.state.number.load(Ordering::Relaxed)).is_some() {
            self.state.number.store(PROTECTED, Ordering::Relaxed);
        }
    }

    /// Allows again that the connection is replaced, as the youngest one.
    pub fn expose(&self) {
        let mut table = lock(&self.slots.table);
        if self.state.number.load(Ordering::Relaxed) == PROTECTED {
            table.expose(&self.state);
        }
    }

    /// Waits until the connection is replaced or protected, and returns whether it was replaced. Protection is noticed
    /// when the task runs the next time.
    pub(crate) async fn is_replaced_before_protection(&self) -> bool {
        let is_protected = || self.state.number.load(Ordering::Relaxed) == PROTECTED;
        poll_fn(
            |cx| {
                if is_protected() { Poll::Ready(false) } else { self.state.poll_replaced(cx).map(|()| true) }
            },
        )
        .await
    }

    /// Serves the connection. Returns `None` if it was replaced.
    pub async fn run<T>(&self, mut serving: Pin<&mut impl Future<Output = T>>) -> Option<T> {
        poll_fn(|cx| match self.state.poll_replaced(cx) {
            Poll::Ready(()) => Poll::Ready(None),
            Poll::Pending => serving.as_mut().poll(cx).map(Some),
        })
        .await
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut table = lock(&self.slots.table);
        let number = self.state.number.load(Ordering::Relaxed);
        // The place of a replaced connection already belongs to another one.
        if number == PROTECTED || table.replaceable.remove(&number).is_some() {
            table.used -= 1;
            self.slots.freed.raise();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::pin::pin;

    use super::*;

    async fn is_replaced(slot: &ConnectionSlot) -> bool {
        slot.run(pin!(ready(()))).await.is_none()
    }

    #[tokio::test]
    async fn a_new_connection_replaces_the_oldest_one_without_a_login() {
        let slots = ConnectionSlots::new(3);
        let [user, first, second] = [0; 3].map(|_| slots.take().unwrap());
        user.protect();
        let third = slots.take().unwrap();
        assert!(is_replaced(&first).await && !is_replaced(&user).await && !is_replaced(&second).await);
        // A replaced connection does not free a second place, and can no longer be protected.
        first.protect();
        assert!(is_replaced(&first).await);
        drop(first);
        let _fourth = slots.take().unwrap();
        assert!(is_replaced(&second).await && !is_replaced(&third).await);
        third.protect();
        user.expose();
        let _fifth = slots.take().unwrap();
        assert!(!is_replaced(&user).await, "the youngest one is replaced last");
    }

    #[tokio::test]
    async fn connections_with_a_login_are_never_replaced() {
        let slots = ConnectionSlots::new(2);
        let users = [0; 2].map(|_| slots.take().unwrap());
        users.iter().for_each(ConnectionSlot::protect);
        assert!(slots.take().is_none());
        drop(users);
        assert!(slots.is_empty());
        assert!(slots.take().is_some());
    }

    #[tokio::test]
    async fn a_waiting_connection_notices_that_it_is_replaced() {
        let slots = ConnectionSlots::new(1);
        let slot = slots.take().unwrap();
        let replacing = async {
            tokio::task::yield_now().await;
            slots.take().unwrap()
        };
        let mut serving = pin!(pending::<()>());
        let (served, _other) = tokio::join!(slot.run(serving.as_mut()), replacing);
        assert_eq!(served, None);
    }
}
