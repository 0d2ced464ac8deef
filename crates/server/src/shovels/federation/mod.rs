//! The work of a federation link besides moving messages, which it does like any shovel.
//!
//! - `links`: makes shovels of the links that the topology has
//! - `bindings`: keeps the bindings of a federated exchange upstream; `cleanup`: deletes its queue there at the end
//! - this file: tells a link when its federated queue wants messages
//! - `invalid`: keeps messages that this broker refuses

mod bindings;
mod cleanup;
mod invalid;
mod links;

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::time::sleep;
use warren_broker::shovel::federation::{Link, LinkKind};

pub(super) use self::cleanup::clean_up;
pub(super) use self::invalid::InvalidMessage;
pub(super) use self::links::LinkShovels;
use warren_node::base::requests::Goal;
use warren_node::base::shared::Shared;

use super::worker::Worker;

/// Interval for repeating a request to a queue that cannot be reached.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs beside the messages of a shovel, for as long as these move.
pub(super) async fn accompany(worker: &Worker, shared: &Shared) -> Infallible {
    match worker.shovel().link() {
        Some(link) if link.kind() == LinkKind::Exchange => bindings::keep(worker, shared, link).await,
        Some(link) => follow_demand(worker, shared, link).await,
        None => pending().await,
    }
}

/// Waits at the federated queue for each change of its demand.
///
/// A shovel with `dest-on-demand` probes with `queue.declare` instead, because its queue may be in any broker. That shows
/// neither the room nor the priority of consumers, keeps `x-expires` from running, and is too costly for a thousand queues.
async fn follow_demand(worker: &Worker, shared: &Shared, link: &Link) -> Infallible {
    let mut is_starved = false;
    loop {
        // The queue may have been deleted and declared again.
        let queue = shared.topology().queue(link.vhost(), link.object()).cloned();
        let counts = match queue {
            Some(queue) => shared.queues.await_counts(&queue, Goal::Starved(!is_starved)).await,
            None => None,
        };
        is_starved = counts.is_some_and(|counts| counts.is_starved);
        worker.change_link_state(|state| state.wants_messages = is_starved);
        if counts.is_none() {
            sleep(RETRY_INTERVAL).await;
        }
    }
}
