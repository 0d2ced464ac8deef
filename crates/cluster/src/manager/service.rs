//! The manager's task. Runs the reconciliation loop and answers requests of other nodes and of operators.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;
use warren_broker::ids::NodeId;
use warren_node::base::mailbox::Mailbox;
use warren_node::base::node_requests::EncodedResponse;
use warren_platform::task;

use super::environment::Environment;
use super::node_environment::{NO_ANSWER, NO_LINK, NodeEnvironment};
use super::requests::RequestSource;
use super::{Manager, ManagerOptions};
use crate::formation::membership::Membership;
use crate::inputs::ManagerInput;
use crate::manager::admin_requests::{AdminResponse, decode, encode};
use crate::peer::{LinkState, PeerMessage};

/// Maximum number of concurrent requests. Further ones are rejected.
const REQUESTS_MAX: usize = 64;
/// A node that hangs must not delay the statistics of the others, or the connect of an MQTT client, for long.
const ASK_ALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub async fn run(environment: NodeEnvironment, own: Membership, options: ManagerOptions) {
    let mailbox = Arc::clone(&environment.cluster.manager);
    let shared = Arc::clone(&environment.shared);
    let manager = Arc::new(Manager::new(environment, own, options));
    tokio::select! {
        biased;
        () = shared.shutdown.begun() => {}
        () = Arc::clone(&manager).run() => {}
        () = manager.local.monitor_membership(&manager.options) => {}
        () = serve(&manager, &mailbox) => {}
    }
}

async fn serve(manager: &Arc<Manager<NodeEnvironment>>, mailbox: &Mailbox<ManagerInput>) {
    let permits = Arc::new(Semaphore::new(REQUESTS_MAX));
    let mut inputs = Vec::new();
    loop {
        mailbox.wait_until_filled().await;
        mailbox.take(&mut inputs);
        for input in inputs.drain(..) {
            handle(manager, &permits, input);
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "a short task for each request")]
fn handle(manager: &Arc<Manager<NodeEnvironment>>, permits: &Arc<Semaphore>, input: ManagerInput) {
    // The caller may have disappeared.
    let send_to = |reply: tokio::sync::oneshot::Sender<Bytes>| move |answer| drop(reply.send(answer));
    match input {
        ManagerInput::PeerRequest(from, number, request) => {
            let peers = Arc::clone(&manager.local.environment.cluster.peers);
            let reply = move |answer| peers.send(from, PeerMessage::AdminResponse(number, answer));
            spawn_answer(manager, permits, RequestSource::Node, request, reply);
        }
        ManagerInput::PeerResponse(number, answer) => {
            manager.local.environment.complete_request(number, answer);
        }
        ManagerInput::ExternalRequest(request, reply) => {
            spawn_answer(manager, permits, RequestSource::External, request, send_to(reply));
        }
        ManagerInput::LocalRequest(request, reply) => {
            spawn_answer(manager, permits, RequestSource::Local, request, send_to(reply));
        }
        ManagerInput::Ask(node, request, reply) => {
            let manager = Arc::clone(manager);
            task::spawn(
                async move { reply.send(manager.local.environment.request(node, request).await).ok() },
            );
        }
        ManagerInput::AskAll(request, reply) => {
            let manager = Arc::clone(manager);
            task::spawn(async move { reply.send(ask_all(&manager, request).await).ok() });
        }
        ManagerInput::Link(node, state) => {
            if state != LinkState::Up {
                manager.local.environment.fail_requests_to(node);
            }
            manager.wake();
        }
        // A round that is running has usually waited for the silent node's report. Another one at once would not see its
        // transfers yet, and move a second leader to the same node.
        ManagerInput::ResponsivenessChanged => manager.wake_up.notify_waiters(),
        ManagerInput::Drain(reply) => {
            let manager = Arc::clone(manager);
            task::spawn(async move { reply.send(manager.drain().await).ok() });
        }
    }
}

/// Sends an encoded request to all other members. The responses are sorted by node.
async fn ask_all(manager: &Arc<Manager<NodeEnvironment>>, request: Bytes) -> Vec<(NodeId, EncodedResponse)> {
    let others =
        manager.local.environment.members().into_keys().filter(|node| *node != manager.local.own.node);
    let mut pending = JoinSet::new();
    for node in others {
        let (manager, request) = (Arc::clone(manager), request.clone());
        pending.spawn(task::adopt(async move {
            let environment = &manager.local.environment;
            if !environment.is_linked(node) {
                return (node, Err(NO_LINK.to_owned()));
            }
            let response = timeout(ASK_ALL_TIMEOUT, environment.request(node, request)).await;
            (node, response.unwrap_or_else(|_| Err(NO_ANSWER.to_owned())))
        }));
    }
    let mut responses = Vec::new();
    while let Some(response) = pending.join_next().await {
        responses.extend(response.ok());
    }
    responses.sort_by_key(|(node, _)| *node);
    responses
}

#[expect(clippy::disallowed_methods, reason = "a short task for each request")]
fn spawn_answer(
    manager: &Arc<Manager<NodeEnvironment>>,
    permits: &Arc<Semaphore>,
    source: RequestSource,
    request: Bytes,
    reply: impl FnOnce(Bytes) + Send + 'static,
) {
    let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
        return reply(
            encode(&AdminResponse::retry_later("this node is processing too many requests; try again"))
                .into(),
        );
    };
    let manager = Arc::clone(manager);
    task::spawn(async move {
        let response = answer(&manager, source, &request).await;
        drop(permit);
        reply(response);
    });
}

/// Passes a request to its handler or to the manager, and returns the encoded response.
async fn answer(manager: &Arc<Manager<NodeEnvironment>>, source: RequestSource, request: &[u8]) -> Bytes {
    // Only members of the cluster may reach the queues and clients of this node.
    if source == RequestSource::Node
        && let Some(response) = manager.local.environment.handlers.answer(request).await
    {
        return response;
    }
    let response = match decode(request) {
        Some(request) => manager.answer(source, request).await,
        None => AdminResponse::reject("unknown request; the node runs another version"),
    };
    encode(&response).into()
}
