//! A timer that a task reuses for all its waits. Moving its deadline later costs nothing until it fires.

use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::time::{Instant, Sleep};

/// The timer of one task. It may fire too early but never too late, so the task must check the time when it
/// wakes.
#[derive(Debug, Default)]
pub(crate) struct Timer {
    sleep: Option<Pin<Box<Sleep>>>,
}

impl Timer {
    /// Becomes ready at `at`, or earlier if an earlier deadline was requested before.
    pub(crate) fn poll(&mut self, at: Option<Instant>, cx: &mut Context<'_>) -> Poll<()> {
        let Some(at) = at else { return Poll::Pending };
        let sleep = self.sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(at)));
        if at < sleep.deadline() || sleep.is_elapsed() {
            sleep.as_mut().reset(at);
        }
        sleep.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_timer_fires_at_the_earliest_requested_time() {
        let start = Instant::now();
        let mut timer = Timer::default();
        let at = |ms| Some(start + Duration::from_millis(ms));
        for (deadlines, fires_at_ms) in
            [(vec![at(500), at(100)], 100), (vec![at(300)], 300), (vec![at(50)], 300)]
        {
            let mut deadlines = deadlines.into_iter();
            let last = poll_fn(|cx| match deadlines.next() {
                Some(at) if timer.poll(at, cx).is_pending() && deadlines.len() > 0 => {
                    cx.waker().wake_by_ref();
                    Poll::Pending
                }
                Some(at) => Poll::Ready(at),
                None => Poll::Pending,
            })
            .await;
            poll_fn(|cx| timer.poll(last, cx)).await;
            assert_eq!(start.elapsed().as_millis(), fires_at_ms);
        }
    }
}
