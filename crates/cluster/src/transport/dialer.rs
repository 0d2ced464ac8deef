//! Connects to another node and reconnects when the link is lost.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::LinkContext;
use super::connection::Connection;
use super::link_handshake::{LinkError, dial, new_hello};
use super::node::Peer;
use crate::transport::handshake::Purpose;

/// A link shorter than this is followed by a delay before the next attempt.
const SHORT_LINK: Duration = Duration::from_secs(1);

/// Failures that are normal while nodes start or join become a warning after this time.
const WARNING_DELAY: Duration = Duration::from_secs(5);

/// Current reason for the missing link, and whether it was logged as a warning.
struct ConnectFailure {
    text: String,
    since: Instant,
    is_warned: bool,
}

/// Keeps the link to a node with a higher ID connected. Calls a node with a lower ID while there is no link.
pub(super) async fn run(context: Arc<LinkContext>, peer: Arc<Peer>) {
    let (delay_min, delay_max) = context.options.retry_delay;
    let mut retry_after = delay_min;
    let mut failure = None;
    loop {
        let started = Instant::now();
        match connect_once(&context, &peer).await {
            Ok(()) => {
                retry_after = delay_min;
                failure = None;
                if started.elapsed() > SHORT_LINK {
                    continue;
                }
            }
            Err(problem) => {
                if problem == LinkError::Refused {
                    peer.mark_dead(&*context.incoming);
                }
                log_failure(&peer, &problem, &mut failure);
            }
        }
        tokio::select! {
            biased;
            () = sleep(retry_after) => retry_after = (retry_after * 2).min(delay_max),
            () = peer.changed.notified() => retry_after = delay_min,
        }
    }
}

/// Connects once and returns when the link is lost.
async fn connect_once(context: &Arc<LinkContext>, peer: &Peer) -> Result<(), LinkError> {
    let (own, address) = (&context.own, peer.address());
    let attempt = context.attempts.fetch_add(1, Ordering::Relaxed);
    if own.node > peer.node {
        if peer.is_up() {
            // The accepting task reports when the link is lost.
            peer.changed.notified().await;
            return Ok(());
        }
        let hello = new_hello(own, Purpose::Callback, peer.node, attempt)?;
        return dial(&context.options, &address, &hello).await.map(drop);
    }
    let hello = new_hello(own, Purpose::Link, peer.node, attempt)?;
    let (stream, other) = dial(&context.options, &address, &hello).await?;
    if let Some(reason) = peer.outdated_reason(other.run) {
        return Err(LinkError::Other(reason));
    }
    let connection = Connection::new();
    if peer.up(&connection, other.run, attempt, &*context.incoming) {
        tracing::info!(node = peer.name, address, "link established");
        let reason = connection.run(context, peer, stream).await;
        peer.log_lost_link(&reason);
    }
    Ok(())
}

/// Logs each reason once as information. Logs a warning if the reason is permanent or lasts too long.
fn log_failure(peer: &Peer, problem: &LinkError, last: &mut Option<ConnectFailure>) {
    let text = problem.to_string();
    let known = last.take().filter(|known| known.text == text);
    let is_new = known.is_none();
    let mut failure =
        known.unwrap_or_else(|| ConnectFailure { text, since: Instant::now(), is_warned: false });
    let (node, address) = (&peer.name, peer.address());
    if !failure.is_warned && (!problem.is_transient() || failure.since.elapsed() >= WARNING_DELAY) {
        failure.is_warned = true;
        tracing::warn!(node, address, error = %problem, "cannot connect to a node; trying again");
    } else if is_new {
        tracing::info!(node, address, error = %problem, "cannot connect to a node yet; trying again");
    }
    *last = Some(failure);
}
