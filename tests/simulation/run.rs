//! Executes the operations of a scenario.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::path::Path;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;
use warren_machine::control::{self, Crash, CrashPoint};

use crate::client::Connection;
use crate::codec::Encoder;
use crate::http::{self, Request};
use crate::model::{ChangeId, Fact, Model, Origin, Place, Sent};
use crate::nodes::{self, DATA_DIR, SimulatedNode, address};
use crate::scenario::{
    ClientId, ClientSpec, Exchange, Fault, Feature, JobAction, NodeId, Op, Publish, QueueId, Setup, Target,
};
use crate::wire::{self, queue_name};

type Response = Option<(u16, Value)>;

/// Limit for `Op::AwaitAnswers`, and for watching a job.
const WATCH_MS: u64 = 3_000;

pub(crate) struct Run {
    pub(crate) setup: Setup,
    pub(crate) model: Model,
    pub(crate) nodes: Vec<SimulatedNode>,
    pub(crate) connections: Vec<Connection>,
    /// The number of each client's current connection.
    clients: Vec<Option<usize>>,
    calls: Vec<Call>,
    /// Nodes whose disk has had a fault, which is a reason to stop.
    bad_disks: BTreeSet<NodeId>,
    pub(crate) shovels: BTreeSet<(QueueId, QueueId)>,
    /// The last node has lost its disk, and the cluster does not know that yet.
    pub(crate) is_disk_lost: bool,
}

pub(crate) struct Call {
    request: Request,
    response: Pin<Box<dyn Future<Output = Response>>>,
    change: Option<ChangeId>,
    sent_ms: u64,
    may_be_invalid: bool,
}

impl Run {
    pub(crate) fn new(setup: &Setup) -> Self {
        Self {
            setup: setup.clone(),
            model: Model::new(setup),
            nodes: (0..setup.nodes).map(|node| SimulatedNode::new(node, setup)).collect(),
            connections: Vec::new(),
            clients: vec![None; setup.clients.len()],
            calls: Vec::new(),
            bad_disks: BTreeSet::new(),
            shovels: BTreeSet::new(),
            is_disk_lost: false,
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.model.problem().is_some() || control::has_panicked()
    }

    /// Lets clients and requests proceed until `until` is ready.
    pub(crate) async fn serve<T>(&mut self, until: impl Future<Output = T>) -> T {
        let mut until = pin!(until);
        let result = poll_fn(|context| {
            let Self { connections, calls, model, nodes, .. } = self;
            // A node may still have been stopping when the faults ended.
            if nodes.iter().any(SimulatedNode::is_ending) {
                model.fault_begins();
            }
            connections.iter_mut().for_each(|connection| connection.poll(context, model));
            calls.retain_mut(|call| match call.response.as_mut().poll(context) {
                Poll::Ready(response) => {
                    call.finish(response, model);
                    false
                }
                Poll::Pending => true,
            });
            until.as_mut().poll(context)
        });
        let result = result.await;
        for (node, failure) in self.nodes.iter().map(SimulatedNode::take_failure).enumerate() {
            let Some(failure) = failure else { continue };
            tracing::info!(target: "client", "n{node} has ended: {failure}");
            self.model
                .check(self.bad_disks.contains(&node), || format!("a node has ended: {failure} (n{node})"));
            self.model.fault_begins();
        }
        result
    }

    pub(crate) async fn wait(&mut self, ms: u64) {
        self.serve(sleep(Duration::from_millis(ms))).await;
    }

    /// Describes an answer that the broker still owes.
    pub(crate) fn pending(&self) -> Option<String> {
        let call = self.calls.first().map(|call| format!("no response to {:?}", call.request));
        call.or_else(|| self.connections.iter().find_map(Connection::pending))
    }

    /// Opens a connection, and returns its number.
    pub(crate) fn connect(&mut self, spec: ClientSpec) -> usize {
        self.connections.push(Connection::open(self.connections.len(), spec));
        self.connections.len() - 1
    }

    /// Returns the connection of a client, which connects again if necessary.
    fn client(&mut self, client: ClientId) -> (&mut Connection, &mut Model) {
        let number = match self.clients[client].filter(|number| !self.connections[*number].is_closed()) {
            Some(number) => number,
            None => self.connect(self.setup.clients[client]),
        };
        self.clients[client] = Some(number);
        (&mut self.connections[number], &mut self.model)
    }

    /// Sends requests on a connection of their own.
    pub(crate) fn administer(&mut self, node: NodeId, requests: Vec<(Encoder, Option<(Fact, bool)>)>) {
        let number = self.connect(ClientSpec { node, is_transactional: false, prefetch: 1 });
        let Self { connections, model, .. } = self;
        for (method, change) in requests {
            match change {
                Some((fact, is_true)) => connections[number].change(&method, model.asks(fact, is_true)),
                None => connections[number].call(&method),
            }
        }
        connections[number].close(model);
    }

    pub(crate) fn call(
        &mut self,
        node: NodeId,
        method: &'static str,
        path: String,
        body: Value,
        fact: Option<Fact>,
    ) -> &mut Call {
        let request = Request { node, method, path, body };
        let change = fact.map(|fact| self.model.asks(fact, true));
        // A host that has lost its power does not close connections.
        let response = tokio::time::timeout(Duration::from_secs(60), send_and_watch(request.clone()));
        self.calls.push(Call {
            response: Box::pin(async { response.await.ok().flatten() }),
            request,
            change,
            sent_ms: crate::model::now(),
            may_be_invalid: false,
        });
        self.calls.last_mut().unwrap()
    }

    pub(crate) async fn execute(&mut self, op: &Op) {
        tracing::info!(target: "client", "{op:?}");
        match *op {
            Op::Wait { ms } => self.wait(ms).await,
            Op::AwaitAnswers => {
                let end = crate::model::now() + WATCH_MS;
                while self.pending().is_some() && crate::model::now() < end {
                    self.wait(1).await;
                }
            }
            Op::Fault(fault) => self.inject(fault).await,
            Op::Start { node } if self.is_disk_lost && node == self.setup.nodes - 1 => {}
            Op::Start { node } => self.nodes[node].start(),
            Op::Heal => self.heal().await,
            _ => self.execute_request(op),
        }
    }

    fn execute_request(&mut self, op: &Op) {
        match *op {
            // Such an exchange refuses transactions.
            Op::Publish(Publish { client, to: Target::Exchange(Exchange::Deduplicating), .. })
                if self.setup.clients[client].is_transactional => {}
            Op::Publish(publish) => {
                let (connection, model) = self.client(publish.client);
                for number in 0..u64::from(publish.count) {
                    let spec = Publish { identity: publish.identity.map(|first| first + number), ..publish };
                    let (id, message) = model.publishes(spec, connection.number());
                    connection.publish(wire::publish(id, message), Sent::Message(id));
                }
            }
            Op::EndTransaction { client, commits } if self.setup.clients[client].is_transactional => {
                let (connection, model) = self.client(client);
                connection.end_transaction(commits, model);
            }
            // Resolutions and cancellations are refused in a transaction.
            Op::Resolve { client, count, commits } if !self.setup.clients[client].is_transactional => {
                let (connection, model) = self.client(client);
                resolve(connection, model, count, commits);
            }
            Op::CancelDelayed { client, count } if !self.setup.clients[client].is_transactional => {
                let (connection, model) = self.client(client);
                for id in model.cancels(count) {
                    connection.publish(wire::cancellation(id), Sent::Withdrawal(id));
                }
            }
            Op::Consume { client, queue, no_ack } => {
                let spec = &self.setup.queues[queue];
                let (kind, is_auto_delete) = (spec.kind, spec.has(Feature::AutoDelete));
                let (connection, model) = self.client(client);
                connection.consume(Place::Queue(queue), kind, no_ack, model);
                if is_auto_delete {
                    connection.may_cause(model.deletes(queue, Origin::LastConsumer));
                }
            }
            Op::DeleteOwn { client, queue } => {
                let (connection, model) = self.client(client);
                let change = model.deletes(queue, Origin::Connection(connection.number()));
                connection.change(&wire::delete_queue(queue), change);
            }
            Op::Violate { client, how } => {
                let (connection, model) = self.client(client);
                connection.violate(how, model);
                self.clients[client] = None;
            }
            Op::Cancel { client, queue } => self.client(client).0.cancel(Place::Queue(queue)),
            Op::Get { client, queue } if self.setup.queues[queue].supports_get() => {
                let (connection, model) = self.client(client);
                connection.get(Place::Queue(queue), model);
            }
            Op::Settle { client, skip, count, how } => {
                let (connection, model) = self.client(client);
                connection.settle(skip, count, how, model);
            }
            Op::Disconnect { client, is_orderly } => match self.clients[client].take() {
                Some(number) if is_orderly => self.connections[number].close(&mut self.model),
                Some(number) => self.connections[number].abort(&mut self.model),
                None => {}
            },
            _ => self.execute_change(op),
        }
    }

    fn execute_change(&mut self, op: &Op) {
        match *op {
            Op::Declare { queue } => {
                let spec = &self.setup.queues[queue];
                let declare = (
                    wire::declare_queue(&queue_name(queue), spec, self.setup.has_inlets),
                    Some((Fact::Exists(queue), true)),
                );
                let inlet = wire::declare_inlet(queue).into_iter().filter(|_| self.setup.has_inlets);
                let bind = |exchange| {
                    (wire::bind(queue, exchange, true), Some((Fact::Bound(queue, exchange), true)))
                };
                self.administer(
                    spec.node,
                    [declare]
                        .into_iter()
                        .chain(inlet.map(|method| (method, None)))
                        .chain(spec.bound_to.iter().copied().map(bind))
                        .collect(),
                );
            }
            Op::Delete { node, queue } => {
                self.administer(node, vec![(wire::delete_queue(queue), Some((Fact::Exists(queue), false)))]);
            }
            Op::Purge { node, queue } => {
                let purge = Encoder::method(50, 30).u16(0).short(queue_name(queue)).u8(0);
                self.administer(node, vec![(purge, Some((Fact::Removal(queue), true)))]);
            }
            Op::Bind { node, queue, exchange, is_bound } => {
                let change = Some((Fact::Bound(queue, exchange), is_bound));
                self.administer(node, vec![(wire::bind(queue, exchange, is_bound), change)]);
            }
            _ => self.execute_over_http(op),
        }
    }

    fn execute_over_http(&mut self, op: &Op) {
        match *op {
            Op::Policy { node, queue, ref features } => {
                let (method, body) = if features.is_empty() {
                    ("DELETE", Value::Null)
                } else {
                    ("PUT", wire::policy(queue, features))
                };
                self.call(
                    node,
                    method,
                    format!("policies/%2F/p{queue}"),
                    body,
                    Some(Fact::Policy(queue, features.clone())),
                )
                .may_be_invalid =
                    features.iter().any(|feature| matches!(feature, Feature::DeadLetterKeyBytes(256..)));
            }
            Op::Job { node, action, from, to, key_bytes } => {
                let is_move = action == JobAction::Move;
                let path = format!("queues/%2F/q{from}/messages/{}", if is_move { "move" } else { "copy" });
                let body = match self.setup.has_inlets {
                    true => {
                        json!({"filter": {}, "destination_exchange": wire::inlet_name(to), "routing_key": "k".repeat(key_bytes)})
                    }
                    false => json!({"filter": {}, "destination_queue": queue_name(to)}),
                };
                self.model.asks(Fact::Transfer(action, from, to), true);
                self.call(node, "POST", path, body, is_move.then_some(Fact::Emptied(from))).may_be_invalid =
                    key_bytes > 255;
            }
            Op::RetryUndeliverable { node } => {
                self.call(
                    node,
                    "POST",
                    "undeliverable/%2F/messages/retry".to_owned(),
                    json!({"filter": {}}),
                    Some(Fact::Retry),
                );
            }
            Op::Shovel { node, from, to, is_on } => {
                let value = json!({
                    "src-uri": "amqp://", "src-queue": queue_name(from), "src-predeclared": true, "src-prefetch-count": 10,
                    "dest-uri": "amqp://", "dest-queue": queue_name(to), "dest-predeclared": true,
                });
                let (method, body) =
                    if is_on { ("PUT", json!({"value": value})) } else { ("DELETE", Value::Null) };
                let fact = is_on.then_some(Fact::Transfer(JobAction::Move, from, to));
                self.shovels.insert((from, to));
                self.call(node, method, format!("parameters/shovel/%2F/s{from}-{to}"), body, fact);
            }
            Op::Look { node, ref path } => _ = self.call(node, "GET", path.clone(), Value::Null, None),
            Op::Put { node, ref path, ref body } => {
                self.call(node, "PUT", path.clone(), body.clone(), None).may_be_invalid = true;
            }
            // A request that does not fit its client or queue.
            _ => {}
        }
    }

    pub(crate) fn crash_of(&self, loses_power: bool) -> Crash {
        if loses_power && !self.setup.limits.is_sync_relaxed { Crash::PowerFailure } else { Crash::Kill }
    }

    pub(crate) async fn inject(&mut self, fault: Fault) {
        self.model.fault_begins();
        if !matches!(
            fault,
            Fault::Cut { .. } | Fault::Isolate { .. } | Fault::ResetLink { .. } | Fault::MoveLeader { .. }
        ) {
            self.model.nodes_may_end();
        }
        let last = self.setup.nodes - 1;
        match fault {
            Fault::Stop { node } => self.nodes[node].stop(),
            Fault::Crash { node, loses_power } => self.nodes[node].host.crash(self.crash_of(loses_power)),
            Fault::CrashLater { node, loses_power, at_mark, after } => {
                let point = if at_mark { CrashPoint::Mark } else { CrashPoint::DiskChange };
                self.nodes[node].host.crash_at(point, after, self.crash_of(loses_power));
            }
            Fault::Outage { loses_power, ms } => {
                self.nodes.iter().for_each(|node| node.host.crash(self.crash_of(loses_power)));
                self.wait(ms).await;
            }
            Fault::Pause { node, is_paused } => self.nodes[node].host.set_paused(is_paused),
            Fault::StallDisk { node, ms } => {
                self.model.fault_lasts(ms);
                self.nodes[node].host.stall_disk(Duration::from_millis(ms));
            }
            Fault::DiskError { node, after } => {
                self.bad_disks.insert(node);
                self.nodes[node].host.fail_disk_after(after);
            }
            Fault::FillDisk { node, free_bytes } => {
                self.bad_disks.insert(node);
                self.nodes[node].host.set_free_bytes(free_bytes);
            }
            Fault::MemoryAlarm { node } => self.nodes[node].set_memory_alarm(true),
            Fault::Cut { from, to } => control::cut(address(from), address(to)),
            Fault::Isolate { node } => {
                for other in (0..self.setup.nodes).filter(|other| *other != node) {
                    control::cut(address(node), address(other));
                    control::cut(address(other), address(node));
                }
            }
            Fault::ResetLink { from, to } => control::reset_connections(address(from), address(to)),
            Fault::MoveLeader { group, to } => {
                self.call(
                    to,
                    "POST",
                    "cluster/transfer".to_owned(),
                    json!({"group": group, "node": nodes::name(to)}),
                    None,
                );
            }
            Fault::Damage { file, place, is_unreadable } => {
                let is_data = |path: &Path| {
                    path.starts_with("/data/cold/large") || path.extension().is_some_and(|end| end == "log")
                };
                let mut files = self.nodes[last].host.files();
                files.retain(|(path, used)| is_data(path) && *used > 0);
                if let Some((path, used)) = files.get(file as usize % files.len().max(1)) {
                    tracing::info!(target: "client", "damage in {} at {}", path.display(), place % used);
                    self.nodes[last].host.damage(path, place % used, is_unreadable);
                }
            }
            Fault::ReplaceDisk => {
                self.nodes[last].host.crash(Crash::Kill);
                self.nodes[last].host.remove(Path::new(DATA_DIR));
                self.is_disk_lost = true;
            }
        }
    }

    pub(crate) async fn heal(&mut self) {
        control::heal();
        let last = self.setup.nodes - 1;
        for (number, node) in self.nodes.iter_mut().enumerate() {
            node.host.repair();
            node.host.set_paused(false);
            node.set_memory_alarm(false);
            if !(self.is_disk_lost && number == last) {
                node.start();
            }
        }
        if self.is_disk_lost {
            self.replace_last_node().await;
        }
        self.model.healed();
    }

    /// Starts nodes that were still stopping when the faults ended.
    pub(crate) fn restart_stopped_nodes(&mut self) {
        for node in self.nodes.iter_mut().filter(|node| !node.host.is_running()) {
            self.model.fault_begins();
            node.start();
        }
        self.model.healed();
    }

    /// docs/guides/clusters.md describes these steps for a node that has lost its disk.
    async fn replace_last_node(&mut self) {
        let last = self.setup.nodes - 1;
        let mut response = None;
        for _ in 0..60 {
            self.nodes[..last].iter_mut().for_each(SimulatedNode::start);
            self.wait(1000).await;
            let body = json!({"node": nodes::name(last)});
            response =
                self.ask(Request { node: 0, method: "POST", path: "cluster/forget".to_owned(), body }).await;
            // An earlier request may have succeeded, or the node has lost its disk again before it could join.
            let is_unknown =
                |body: &Value| body["reason"].as_str().is_some_and(|text| text.starts_with("no node has"));
            if response.as_ref().is_some_and(|(status, body)| *status < 300 || is_unknown(body))
                || self.has_failed()
            {
                self.is_disk_lost = false;
                return self.nodes[last].start();
            }
        }
        self.model.fail(format!("a node without its disk cannot be forgotten: {response:?}"));
    }

    pub(crate) async fn ask(&mut self, request: Request) -> Response {
        self.serve(tokio::time::timeout(Duration::from_secs(60), http::send(request))).await.ok().flatten()
    }
}

pub(crate) fn resolve(connection: &mut Connection, model: &mut Model, count: usize, commits: bool) {
    for id in model.resolves(count, commits) {
        connection.publish(
            wire::resolution(id, commits),
            if commits { Sent::Commit(id) } else { Sent::Withdrawal(id) },
        );
    }
}

/// Returns the response to a request. For a job, it waits a while, and returns the last state as the body.
async fn send_and_watch(request: Request) -> Response {
    let (node, is_job) = (request.node, request.path.contains("/messages/"));
    let (status, mut body) = http::send(request).await?;
    let end = crate::model::now() + WATCH_MS;
    for pause_ms in 0.. {
        if !is_job || body["state"] != "running" || crate::model::now() > end {
            break;
        }
        sleep(Duration::from_millis(pause_ms)).await;
        let path = format!("jobs/{}", body["id"].to_string().trim_matches('"'));
        let Some((200, job)) = http::send(Request { node, method: "GET", path, body: Value::Null }).await
        else {
            break;
        };
        body = job;
    }
    Some((status, body))
}

impl Call {
    fn finish(&self, response: Response, model: &mut Model) {
        let status = response.as_ref().map_or(0, |(status, _)| *status);
        tracing::debug!(target: "client", status, "{} {}", self.request.method, self.request.path);
        response.iter().for_each(|(_, body)| tracing::trace!(target: "client", "{body}"));
        let is_incomplete =
            |job: &Value| !job["state"].is_null() && (job["state"] != "finished" || job["failed"] != 0);
        let is_done = response.as_ref().is_some_and(|(status, body)| *status < 300 && !is_incomplete(body));
        match self.change {
            Some(change) if is_done => model.answered(change),
            Some(change) => model.unanswered(change),
            None => {}
        }
        // 404 is for objects that an earlier operation has removed, 409 and 429 for too many jobs.
        if !(matches!(status, 200..300 | 404 | 409 | 429) || status == 400 && self.may_be_invalid) {
            model.expect_fault_since(self.sent_ms, || {
                format!("a request has failed: {response:?} for {:?}", self.request)
            });
        }
    }
}
