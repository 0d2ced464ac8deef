//! Ways for threads to wait for each other. None of them blocks for real, because the thread that could end the wait
//! would never get its turn.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError, TryLockResult};
use std::task::{Poll, Waker};
use std::time::Duration;

use super::{locked, thread};

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    acquire(|| mutex.try_lock())
}

pub fn read<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    acquire(|| lock.try_read())
}

pub fn write<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    acquire(|| lock.try_write())
}

/// A lock is taken only while its holder waits for the disk. Releasing it wakes no thread, so they try again.
fn acquire<G>(attempt: impl Fn() -> TryLockResult<G>) -> G {
    let attempt = || match attempt() {
        Ok(guard) => Some(guard),
        Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
        Err(TryLockError::WouldBlock) => None,
    };
    loop {
        let retry = || Signal::default().wait_for(Some(Duration::from_millis(1)), attempt);
        if let Some(guard) = attempt().or_else(retry) {
            return guard;
        }
    }
}

/// Wakes threads that wait for something.
#[derive(Debug, Default)]
pub(super) struct Signal(Mutex<Vec<Waker>>);

impl Signal {
    pub(super) fn notify(&self) {
        std::mem::take(&mut *locked(&self.0)).into_iter().for_each(Waker::wake);
    }

    /// Blocks until `check` returns a value, or returns `None` after the timeout.
    pub(super) fn wait_for<T>(
        &self,
        timeout: Option<Duration>,
        mut check: impl FnMut() -> Option<T>,
    ) -> Option<T> {
        let mut timer: Option<Pin<Box<_>>> = timeout.map(|timeout| Box::pin(tokio::time::sleep(timeout)));
        thread::block_on(poll_fn(|context| {
            if let Some(value) = check() {
                return Poll::Ready(Some(value));
            }
            let mut wakers = locked(&self.0);
            // Not `will_wake`, which may not recognise a clone, so that each poll would make the list longer.
            if !wakers.iter().any(|known| known.data() == context.waker().data()) {
                wakers.push(context.waker().clone());
            }
            timer.as_mut().map_or(Poll::Pending, |timer| timer.as_mut().poll(context).map(|()| None))
        }))
    }
}

#[derive(Debug, Default)]
pub struct Condvar {
    notifications: AtomicU64,
    signal: Signal,
}

impl Condvar {
    pub fn wait<'m, T>(
        &self,
        mutex: &'m Mutex<T>,
        guard: MutexGuard<'m, T>,
        timeout: Option<Duration>,
    ) -> MutexGuard<'m, T> {
        let before = self.notifications.load(Ordering::Relaxed);
        drop(guard);
        self.signal
            .wait_for(timeout, || (self.notifications.load(Ordering::Relaxed) != before).then_some(()));
        lock(mutex)
    }

    pub fn notify_all(&self) {
        self.notifications.fetch_add(1, Ordering::Relaxed);
        self.signal.notify();
    }
}

/// Channels between threads.
pub mod mpsc {
    use std::sync::Arc;
    use std::sync::mpsc as real;
    pub use std::sync::mpsc::{RecvError, RecvTimeoutError, SendError, TryRecvError};
    use std::time::Duration;

    use super::Signal;

    #[derive(Debug)]
    pub struct Sender<T>(real::Sender<T>, Arc<Signal>);
    pub struct Receiver<T>(real::Receiver<T>, Arc<Signal>);

    pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
        let ((sender, receiver), signal) = (real::channel(), Arc::<Signal>::default());
        (Sender(sender, Arc::clone(&signal)), Receiver(receiver, signal))
    }

    impl<T> Sender<T> {
        pub fn send(&self, value: T) -> Result<(), SendError<T>> {
            self.1.notify();
            self.0.send(value)
        }
    }

    impl<T> Clone for Sender<T> {
        fn clone(&self) -> Self {
            Self(self.0.clone(), Arc::clone(&self.1))
        }
    }

    impl<T> Drop for Sender<T> {
        fn drop(&mut self) {
            self.1.notify();
        }
    }

    impl<T> Receiver<T> {
        pub fn recv(&self) -> Result<T, RecvError> {
            self.receive(None).map_err(|_| RecvError)
        }

        pub fn try_recv(&self) -> Result<T, TryRecvError> {
            self.0.try_recv()
        }

        pub fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
            self.receive(Some(timeout))
        }

        fn receive(&self, timeout: Option<Duration>) -> Result<T, RecvTimeoutError> {
            let received = self.1.wait_for(timeout, || match self.0.try_recv() {
                Ok(value) => Some(Ok(value)),
                Err(TryRecvError::Disconnected) => Some(Err(RecvTimeoutError::Disconnected)),
                Err(TryRecvError::Empty) => None,
            });
            received.unwrap_or(Err(RecvTimeoutError::Timeout))
        }
    }
}
