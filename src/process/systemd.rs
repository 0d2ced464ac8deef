//! Notifies the service manager about the state of this process (`sd_notify(3)`). Does nothing without a
//! service manager.

use std::time::Duration;

use sd_notify::NotifyState;

const START_EXTENSION_INTERVAL: Duration = Duration::from_secs(10);

/// Reports that the node accepts clients.
pub(crate) fn ready(status: &str) {
    notify(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// Reports that the configuration is being reloaded. [`ready`] ends this state.
pub(crate) fn reloading() {
    if let Ok(now) = NotifyState::monotonic_usec_now() {
        notify(&[NotifyState::Reloading, now]);
    }
}

/// Sets the status line of the service.
pub(crate) fn status(status: &str) {
    notify(&[NotifyState::Status(status)]);
}

/// Reports that the shutdown has begun and how long it may take.
pub(crate) fn stopping(at_most: Duration) {
    notify(&[NotifyState::Stopping, NotifyState::Status("stopping"), extension(at_most)]);
}

/// Completes when the next ping of the watchdog is due. Never completes without a watchdog.
pub(crate) async fn ping_due() {
    match sd_notify::watchdog_enabled() {
        Some(deadline) => tokio::time::sleep(deadline / 3).await,
        None => std::future::pending().await,
    }
}

/// Runs the startup and regularly extends the start timeout of the service manager, because reading a long
/// log takes time.
pub(crate) async fn extend_start_timeout<T>(starting: impl Future<Output = T>) -> T {
    let mut starting = Box::pin(starting);
    loop {
        match tokio::time::timeout(START_EXTENSION_INTERVAL, starting.as_mut()).await {
            Ok(started) => return started,
            Err(_) => notify(&[extension(START_EXTENSION_INTERVAL * 3)]),
        }
    }
}

pub(crate) fn ping_watchdog() {
    notify(&[NotifyState::Watchdog]);
}

fn extension(time: Duration) -> NotifyState<'static> {
    NotifyState::ExtendTimeoutUsec(u32::try_from(time.as_micros()).unwrap_or(u32::MAX))
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "cannot notify the service manager");
    }
}
