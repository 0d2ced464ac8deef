//! A timer that a task reuses for all its waits. Moving its deadline later costs nothing until it fires.

use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use tokio::task::coop::unconstrained;
use tokio::time::Sleep;

use super::clock::Clock;

/// The timer of one task. It may fire too early but never too late, so the task must check the time when it
/// wakes.
#[derive(Debug, Default)]
pub struct Timer {
    sleep: Option<Pin<Box<Sleep>>>,
    /// The deadline of `sleep`, see [`Clock::running_ms_at`].
    running_ms: u64,
}

impl Timer {
    /// Becomes ready at `at_ms`, a time of the node. The task is also woken at an earlier deadline that it has requested before.
    #[inline]
    pub fn poll(&mut self, clock: &Clock, at_ms: Option<u64>, cx: &mut Context<'_>) -> Poll<()> {
        let Some(at_ms) = at_ms else { return Poll::Pending };
        let running_ms = clock.running_ms_at(at_ms);
        if self.running_ms <= running_ms && self.sleep.as_ref().is_some_and(|sleep| !sleep.is_elapsed()) {
            return Poll::Pending;
        }
        self.restart(clock, running_ms, cx)
    }

    /// Moves the deadline later at once, for a task whose timer would otherwise wake it for nothing each time.
    pub fn postpone(&mut self, clock: &Clock, at_ms: u64) {
        let running_ms = clock.running_ms_at(at_ms);
        if self.running_ms < running_ms {
            // The next poll restarts the timer.
            self.running_ms = u64::MAX;
        }
    }

    fn restart(&mut self, clock: &Clock, running_ms: u64, cx: &mut Context<'_>) -> Poll<()> {
        let at = clock.instant_after(running_ms);
        let sleep = self.sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(at)));
        sleep.as_mut().reset(at);
        self.running_ms = running_ms;
        // This is the only poll until the timer fires. In a task that has used up its budget, it would not store the waker.
        pin!(unconstrained(sleep)).poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_timer_fires_at_the_earliest_requested_time() {
        let (start, clock) = (tokio::time::Instant::now(), Clock::start());
        let offset_ms = (clock.instant_after(1) - start).as_millis();
        let mut timer = Timer::default();
        let at = |ms| Some(clock.started_ms() + ms);
        for (deadlines, fires_at_ms) in
            [(vec![at(500), at(100)], 100), (vec![at(300)], 300), (vec![at(50)], 300)]
        {
            let mut deadlines = deadlines.into_iter();
            let last = poll_fn(|cx| match deadlines.next() {
                Some(at) if timer.poll(&clock, at, cx).is_pending() && deadlines.len() > 0 => {
                    cx.waker().wake_by_ref();
                    Poll::Pending
                }
                Some(at) => Poll::Ready(at),
                None => Poll::Pending,
            })
            .await;
            poll_fn(|cx| timer.poll(&clock, last, cx)).await;
            // Timers round up to whole milliseconds.
            assert!((fires_at_ms..=fires_at_ms + 2).contains(&(start.elapsed().as_millis() + 1 - offset_ms)));
        }
    }
}
