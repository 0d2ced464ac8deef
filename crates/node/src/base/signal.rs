//! Lets tasks wait for a condition on shared state without asking again and again.

use tokio::sync::Notify;

/// Belongs to some state, whose owner raises it after each change that a task may wait for.
#[derive(Debug, Default)]
pub struct Signal(Notify);

impl Signal {
    pub fn raise(&self) {
        self.0.notify_waiters();
    }

    /// Waits for the next raise. That suits only a signal that is raised regularly, because an earlier one is missed.
    pub(crate) async fn raised(&self) {
        self.0.notified().await;
    }

    /// Waits until `condition` holds.
    pub async fn until(&self, mut condition: impl FnMut() -> bool) {
        loop {
            // Created before the check, so that a change between the check and the wait is not missed.
            let raised = self.0.notified();
            if condition() {
                return;
            }
            raised.await;
        }
    }
}
