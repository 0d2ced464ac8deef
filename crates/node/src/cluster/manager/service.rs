//! The manager's task. Runs the reconciliation loop and answers requests of other nodes and of operators.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Semaphore;
use warren_core::broker::ids::NodeId;
use warren_machine::task;

use super::environment::Environment;
use super::node_environment::NodeEnvironment;
use super::requests::RequestSource;
use super::{Manager, ManagerOptions};
use crate::base::connections::client_ids::Verdict;
use crate::base::mailbox::Mailbox;
use crate::cluster::formation::membership::Membership;
use crate::cluster::inputs::ManagerInput;
use crate::cluster::manager::admin_requests::{AdminRequest, AdminResponse, decode, encode};
use crate::cluster::peer::{LinkState, PeerMessage};

/// Maximum number of concurrent requests. Further ones are rejected.
const REQUESTS_MAX: usize = 64;

/// Runs until the node stops.
pub(crate) async fn run(environment: NodeEnvironment, own: Membership, options: ManagerOptions) {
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
        ManagerInput::RequestAll(request, reply) => {
            let manager = Arc::clone(manager);
            task::spawn(async move { reply.send(manager.ask_all_others(&request).await).ok() });
        }
        ManagerInput::Link(node, state) => {
            if state == LinkState::Up {
                repeat_claims(manager, node);
            } else {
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

/// Sends a node the claims of MQTT client IDs that it has missed, so that it closes their old connections.
#[expect(clippy::disallowed_methods, reason = "the task ends at the latest with the link")]
fn repeat_claims(manager: &Arc<Manager<NodeEnvironment>>, node: NodeId) {
    let keys = manager.local.environment.shared.connections.client_ids.missed_by(node);
    if keys.is_empty() {
        return;
    }
    let manager = Arc::clone(manager);
    task::spawn(async move {
        let environment = &manager.local.environment;
        let ids = &environment.shared.connections.client_ids;
        for claim in keys.iter().filter_map(|key| ids.missed_claim(key, node)) {
            if environment.ask(node, &AdminRequest::ClaimClientId(claim.clone())).await.is_err() {
                return;
            }
            ids.on_claim_answered(&claim, node);
        }
    });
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
        let answer = match decode(&request) {
            Some(request) => answer(&manager, source, request).await,
            None => AdminResponse::reject("unknown request; the node runs another version"),
        };
        drop(permit);
        reply(encode(&answer).into());
    });
}

/// Answers requests about the queues and clients of this node. Passes all others to the manager.
async fn answer(
    manager: &Arc<Manager<NodeEnvironment>>,
    source: RequestSource,
    request: AdminRequest,
) -> AdminResponse {
    let shared = &manager.local.environment.shared;
    match request {
        // The manager rejects those that need a link.
        request if source == RequestSource::External => manager.answer(source, request).await,
        AdminRequest::Operator { to, request } if to.is_none_or(|to| to == manager.local.own.node) => {
            (manager.local.environment.answer_operator)(request).await
        }
        AdminRequest::Operator { to: Some(to), .. } if source == RequestSource::Local => {
            manager.forward(to, &request).await
        }
        AdminRequest::Operator { .. } => AdminResponse::reject("the request is for another node"),
        AdminRequest::HasReplyConsumer { vhost, name } => {
            match shared.connections.replies.find(&vhost, &name) {
                Some(_) => AdminResponse::Done("replies are expected".to_owned()),
                None => AdminResponse::reject("no channel on this node expects replies"),
            }
        }
        AdminRequest::ClaimClientId(claim) => match shared.connections.client_ids.judge(&claim) {
            Verdict::Free => AdminResponse::Done(String::new()),
            Verdict::Busy => AdminResponse::retry_later("the client ID is still in use"),
            Verdict::Refused => AdminResponse::reject("another user has the client ID"),
        },
        AdminRequest::HasMqttClient(key) if shared.connections.client_ids.is_connected(&key) => {
            AdminResponse::Done(String::new())
        }
        AdminRequest::HasMqttClient(_) => AdminResponse::reject("the client is not connected to this node"),
        request => manager.answer(source, request).await,
    }
}
