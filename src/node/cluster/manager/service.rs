//! The manager's task. Runs the reconciliation loop and answers requests of other nodes and of operators.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Semaphore;

use super::node_environment::NodeEnvironment;
use super::requests::RequestSource;
use super::{Manager, ManagerOptions};
use crate::broker::ids::NodeId;
use crate::node::admin::message_jobs;
use crate::node::admin::message_jobs::job_request::JobRequest;
use crate::node::cluster::formation::membership::Membership;
use crate::node::cluster::inputs::ManagerInput;
use crate::node::cluster::manager::admin_requests::{AdminRequest, AdminResponse, decode, encode};
use crate::node::cluster::peer::{LinkState, PeerMessage};
use crate::node::mailbox::Mailbox;

/// Maximum number of concurrent requests. Further ones are rejected.
const REQUESTS_MAX: usize = 64;

/// Runs until the node stops.
pub(crate) async fn run(environment: NodeEnvironment, own: Membership, options: ManagerOptions) {
    let mailbox = Arc::clone(&environment.cluster.manager);
    let shared = Arc::clone(&environment.shared);
    let manager = Arc::new(Manager::new(environment, own, options));
    tokio::select! {
        () = Arc::clone(&manager).run() => {}
        () = manager.local.monitor_membership(&manager.options) => {}
        () = serve(&manager, &mailbox) => {}
        () = shared.stopped() => {}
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
        ManagerInput::RequestAll(request, reply) => spawn_ask_all(manager, request, reply),
        ManagerInput::Link(node, state) => link_changed(manager, node, state),
        ManagerInput::Drain(reply) => spawn_drain(manager, reply),
    }
}

fn link_changed(manager: &Manager<NodeEnvironment>, node: NodeId, state: LinkState) {
    if state != LinkState::Up {
        manager.local.environment.fail_requests_to(node);
    }
    manager.wake();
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
    tokio::spawn(async move {
        let answer = match decode(&request) {
            Some(AdminRequest::MessageJob { to, request }) if source != RequestSource::External => {
                run_message_job(&manager, source, to, *request).await
            }
            Some(request) => manager.answer(source, request).await,
            None => AdminResponse::reject("unknown request; the node runs another version"),
        };
        drop(permit);
        reply(encode(&answer).into());
    });
}

/// Runs a message job request on the node that leads the queue.
async fn run_message_job(
    manager: &Manager<NodeEnvironment>,
    source: RequestSource,
    to: NodeId,
    request: JobRequest,
) -> AdminResponse {
    if to == manager.local.own.node {
        AdminResponse::MessageJob(
            message_jobs::handle_request(&manager.local.environment.shared, request).await,
        )
    } else if source == RequestSource::Local {
        manager.forward(to, &AdminRequest::MessageJob { to, request: Box::new(request) }).await
    } else {
        AdminResponse::reject("the request is for another node")
    }
}

#[expect(clippy::disallowed_methods, reason = "a short task for each request")]
fn spawn_ask_all(
    manager: &Arc<Manager<NodeEnvironment>>,
    request: AdminRequest,
    reply: tokio::sync::oneshot::Sender<Vec<(NodeId, Option<AdminResponse>)>>,
) {
    let manager = Arc::clone(manager);
    tokio::spawn(async move {
        // The caller may have disappeared.
        let _ = reply.send(manager.ask_all_others(&request).await);
    });
}

#[expect(clippy::disallowed_methods, reason = "a short task, once")]
fn spawn_drain(manager: &Arc<Manager<NodeEnvironment>>, reply: tokio::sync::oneshot::Sender<usize>) {
    let manager = Arc::clone(manager);
    tokio::spawn(async move {
        let remaining = manager.handover.drain(manager.options.drain).await;
        // The node stops in any case.
        let _ = reply.send(remaining);
    });
}
