//! Executes the requests of a scenario. Its faults are in `faults`.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use crate::client::{Channel, Connection};
use crate::codec::Encoder;
use crate::dialogues::{self, Failure, Outcome};
use crate::faults::Faults;
use crate::federation::Sites;
use crate::http::Request;
use crate::machines::Machines;
use crate::model::{ChangeId, ChannelId, Fact, Model, Origin, Place, Sent};
use crate::scenario::{
    ClientId, ClientSpec, Feature, JobAction, NodeId, Op, Publish, QueueId, Setup, Subject, Violation,
};
use crate::wire::queue_name;
use crate::{http, wire};

type Response = Option<(u16, Value)>;

/// Limit for `Op::AwaitAnswers`, and for watching a job.
const WATCH_MS: u64 = 3_000;

pub(crate) struct Run {
    pub(crate) setup: Setup,
    pub(crate) model: Model,
    pub(crate) machines: Machines,
    pub(crate) faults: Faults,
    pub(crate) connections: Vec<Connection>,
    /// The current channel of each client.
    clients: Vec<Option<ChannelId>>,
    dialogues: Vec<Dialogue>,
    /// Number of dialogues that have begun.
    pub(crate) dialogue_count: u64,
    calls: Vec<Call>,
    pub(crate) shovels: BTreeSet<(QueueId, QueueId)>,
    /// The features of all requests to alter each queue.
    alterations: BTreeMap<QueueId, Vec<Vec<Feature>>>,
    pub(crate) federations: Vec<Rc<Sites>>,
}

struct Dialogue {
    subject: Subject,
    /// The nodes whose faults may interrupt it.
    nodes: Vec<NodeId>,
    began_ms: u64,
    outcome: Pin<Box<dyn Future<Output = Outcome>>>,
}

pub(crate) struct Call {
    request: Request,
    response: Pin<Box<dyn Future<Output = Response>>>,
    change: Option<ChangeId>,
    /// For a job: that it is running, once for each target.
    job: Vec<ChangeId>,
    sent_ms: u64,
    may_be_invalid: bool,
}

impl Run {
    pub(crate) fn new(setup: &Setup) -> Self {
        Self {
            setup: setup.clone(),
            model: Model::new(setup),
            machines: Machines::new(setup),
            faults: Faults::default(),
            connections: Vec::new(),
            clients: vec![None; setup.clients.len()],
            dialogues: Vec::new(),
            dialogue_count: 0,
            calls: Vec::new(),
            shovels: BTreeSet::new(),
            alterations: BTreeMap::new(),
            federations: Vec::new(),
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.model.problem().is_some() || self.machines.has_panicked()
    }

    /// Lets clients and requests proceed until `until` is ready.
    pub(crate) async fn serve<T>(&mut self, until: impl Future<Output = T>) -> T {
        let mut until = pin!(until);
        let result = poll_fn(|context| {
            self.notice_faults();
            let Self { connections, dialogues, calls, model, .. } = self;
            dialogues.retain_mut(|Dialogue { subject, nodes, began_ms, outcome }| {
                match outcome.as_mut().poll(context) {
                    Poll::Pending => return true,
                    Poll::Ready(Ok(())) => {}
                    Poll::Ready(Err(Failure::Wrong(problem))) => {
                        model.fail(format!("{subject:?}: {problem}"));
                    }
                    // An attempt fails if a leader moves while the images are taken. `warren backup` then tries again for
                    // a minute, but the few attempts of a dialogue can all meet a scenario's moves.
                    Poll::Ready(Err(Failure::Interrupted(problem)))
                        if problem.contains("its node or its leader does not respond") =>
                    {
                        model.expect_fault_since(*began_ms, || format!("{subject:?}: {problem}"));
                    }
                    Poll::Ready(Err(Failure::Late(_))) if model.may_have_failed_over(*began_ms) => {}
                    Poll::Ready(Err(Failure::Interrupted(problem) | Failure::Late(problem))) => {
                        // A backup needs the leaders of all its queues, and names the node that has not responded.
                        if matches!(subject, Subject::Backup(_)) {
                            nodes.extend(named_node(&problem));
                        }
                        model.expect_outage(nodes, *began_ms, || format!("{subject:?}: {problem}"));
                    }
                }
                false
            });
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
        self.check_nodes();
        result
    }

    /// Ends the dialogues that count the coins in backups. With a relaxed sync, a power failure can take confirmed coins
    /// out of their queues, and a later backup then rightly lacks them.
    pub(crate) fn abandon_backups(&mut self) {
        self.dialogues.retain(|dialogue| !matches!(dialogue.subject, Subject::Backup(_)));
    }

    pub(crate) async fn wait(&mut self, ms: u64) {
        self.serve(sleep(Duration::from_millis(ms))).await;
    }

    /// Waits for at most a few seconds.
    pub(crate) async fn wait_while(&mut self, holds: impl Fn(&Self) -> bool) {
        let end = crate::model::now() + WATCH_MS;
        while holds(self) && crate::model::now() < end {
            self.wait(1).await;
        }
    }

    /// The clients of a node give up.
    pub(crate) fn abandon(&mut self, node: NodeId) {
        let Self { connections, calls, model, .. } = self;
        connections.iter_mut().filter(|open| open.node() == node).for_each(|open| open.abort(model));
        calls.extract_if(.., |call| call.request.node == node).for_each(|call| call.finish(None, model));
    }

    /// Describes an answer that the broker still owes.
    pub(crate) fn pending(&self) -> Option<String> {
        let call = self.calls.first().map(|call| format!("no response to {:?}", call.request));
        call.or_else(|| self.channels().find_map(Channel::pending))
    }

    pub(crate) fn open_dialogue(&self) -> Option<String> {
        self.dialogues.first().map(|it| format!("a dialogue does not end: {:?}", it.subject))
    }

    pub(crate) fn channels(&self) -> impl Iterator<Item = &Channel> {
        self.connections.iter().flat_map(Connection::channels)
    }

    pub(crate) fn each_usable_channel(&mut self, mut act: impl FnMut(&mut Channel, &mut Model)) {
        let channels = self.connections.iter_mut().flat_map(Connection::channels_mut);
        channels.filter(|it| it.is_usable()).for_each(|channel| act(channel, &mut self.model));
    }

    fn connection_of(&mut self, id: ChannelId) -> (&mut Connection, &mut Model) {
        let has_it = |it: &&mut Connection| it.channels().iter().any(|channel| channel.id() == id);
        (self.connections.iter_mut().rfind(has_it).unwrap(), &mut self.model)
    }

    fn channel(&mut self, id: ChannelId) -> (&mut Channel, &mut Model) {
        let (connection, model) = self.connection_of(id);
        (connection.channels_mut().iter_mut().find(|it| it.id() == id).unwrap(), model)
    }

    /// Opens a channel, and a connection for it unless it can share one.
    pub(crate) fn connect(&mut self, spec: ClientSpec) -> (&mut Channel, &mut Model) {
        let at = self.connections.iter().position(|it| it.has_room_for(spec)).unwrap_or_else(|| {
            self.connections.push(Connection::open(spec));
            self.connections.len() - 1
        });
        let id = self.connections[at].open_channel(spec, &mut self.model);
        tracing::debug!(target: "client", channel = id, connection = at, "opens on n{}", spec.node);
        self.channel(id)
    }

    fn usable_channel(&mut self, client: ClientId) -> Option<ChannelId> {
        self.clients[client].filter(|id| self.channel(*id).0.is_usable())
    }

    /// Returns the channel of a client, which connects again if necessary.
    fn client(&mut self, client: ClientId) -> (&mut Channel, &mut Model) {
        let id =
            self.usable_channel(client).unwrap_or_else(|| self.connect(self.setup.clients[client]).0.id());
        self.clients[client] = Some(id);
        self.channel(id)
    }

    /// Sends requests on a connection of their own.
    pub(crate) fn administer(&mut self, node: NodeId, requests: Vec<(Encoder, Option<(Fact, bool)>)>) {
        let (channel, model) = self.connect(ClientSpec::plain(node));
        for (method, change) in requests {
            match change {
                Some((fact, is_true)) => channel.change(&method, model.asks(fact, is_true)),
                None => channel.call(&method),
            }
        }
        channel.close(model);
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
            job: Vec::new(),
            sent_ms: crate::model::now(),
            may_be_invalid: false,
        });
        self.calls.last_mut().unwrap()
    }

    pub(crate) async fn execute(&mut self, op: &Op) {
        tracing::info!(target: "client", "{op:?}");
        match *op {
            Op::Wait { ms } => self.wait(ms).await,
            Op::AwaitAnswers => self.wait_while(|run| run.pending().is_some()).await,
            Op::AwaitProgress if self.model.is_calm() => _ = self.await_progress().await,
            Op::Fault(fault) => self.inject(fault).await,
            Op::Trap { ref mark, passes, effect } => self.set_trap(mark, passes, effect),
            Op::AwaitTrap => self.wait_while(|run| run.machines.is_trap_set()).await,
            Op::Upgrade => self.upgrade_next_node().await,
            Op::Convert(fault) => {
                self.begin_conversion(fault).await;
                self.recover(None).await;
            }
            Op::ForgetLostNode => _ = self.forget_lost_node().await,
            Op::Start { node } => self.start(node),
            Op::Heal => self.heal().await,
            Op::MoveToBoth { node, from, to } => self.move_to_both(node, from, to).await,
            Op::Dialogue { subject, nodes } => {
                self.dialogue_count += 1;
                let outcome: Pin<Box<dyn Future<Output = Outcome>>> = match subject {
                    // A relaxed sync may lose confirmed messages.
                    Subject::Federation(_) if self.setup.limits.is_sync_relaxed || self.setup.is_rabbitmq => {
                        return;
                    }
                    Subject::Federation(federated) => {
                        let sites = Sites::new(federated, self.dialogue_count);
                        self.federations.push(Rc::clone(&sites));
                        Box::pin(sites.exchange_messages(nodes))
                    }
                    _ => Box::pin(dialogues::hold(subject, nodes, self.dialogue_count)),
                };
                // A link may run on any node, and repeats messages when it moves.
                // docs/guides/federation.md: "If `redelivered` is true in an entry, the message may be a duplicate."
                let has_link = matches!(subject, Subject::Federation(_));
                let nodes = if has_link { (0..self.setup.nodes).collect() } else { nodes.to_vec() };
                self.dialogues.push(Dialogue { subject, nodes, began_ms: crate::model::now(), outcome });
            }
            _ => self.execute_request(op),
        }
    }

    async fn move_to_both(&mut self, node: NodeId, from: QueueId, to: [QueueId; 2]) {
        let key = to.map(queue_name).join("+");
        self.administer(node, to.map(|queue| (wire::bind_direct(queue, &key), None)).into());
        self.wait_while(|run| run.pending().is_some()).await;
        let job = to.map(|to| self.model.asks(Fact::Job(JobAction::Move, from, to), true));
        let body = json!({"filter": {}, "destination_exchange": "amq.direct", "routing_key": key});
        let path = format!("queues/%2F/q{from}/messages/move");
        self.call(node, "POST", path, body, Some(Fact::Emptied(from))).job = job.into();
    }

    fn execute_request(&mut self, op: &Op) {
        match *op {
            Op::Publish(publish) => {
                let (channel, model) = self.client(publish.client);
                send_messages(channel, model, publish);
            }
            Op::RepeatUnconfirmed => {
                for spec in self.model.take_unconfirmed() {
                    self.execute_request(&Op::Publish(Publish { count: 1, ..spec }));
                }
            }
            Op::EndTransaction { client, commits } if self.setup.clients[client].is_transactional => {
                let (channel, model) = self.client(client);
                channel.end_transaction(commits, model);
            }
            // Resolutions and cancellations are refused in a transaction.
            Op::Resolve { client, count, commits } if !self.setup.clients[client].is_transactional => {
                let (channel, model) = self.client(client);
                resolve(channel, model, count, commits);
            }
            Op::CancelDelayed { client, count } if !self.setup.clients[client].is_transactional => {
                let (channel, model) = self.client(client);
                for id in model.cancels(count) {
                    channel.publish(wire::cancellation(id), Sent::Withdrawal(id));
                }
            }
            Op::Consume { client, queue, no_ack } => {
                let (channel, model) = self.client(client);
                channel.consume(Place::Queue(queue), no_ack, model);
            }
            Op::DeleteOwn { client, queue } => {
                let (channel, model) = self.client(client);
                let change = model.deletes(queue, Origin::Channel(channel.id()));
                channel.change(&wire::delete_queue(queue), change);
            }
            Op::Violate { client, how } => {
                let (channel, model) = self.client(client);
                channel.violate(how, model);
                if how != Violation::UnknownTag {
                    let id = channel.id();
                    let (connection, model) = self.connection_of(id);
                    connection.expect_refusal(model);
                }
            }
            Op::Cancel { client, queue } => {
                let (channel, model) = self.client(client);
                channel.cancel(Place::Queue(queue), model);
            }
            Op::Get { client, queue } if self.setup.queues[queue].supports_get() => {
                let (channel, model) = self.client(client);
                channel.get(Place::Queue(queue), model);
            }
            Op::Settle { client, skip, count, how } => {
                let (channel, model) = self.client(client);
                channel.settle(skip, count, how, model);
            }
            Op::Disconnect { client, is_orderly } => match self.usable_channel(client) {
                Some(id) if is_orderly => {
                    let (channel, model) = self.channel(id);
                    channel.close(model);
                }
                Some(id) => {
                    let (connection, model) = self.connection_of(id);
                    connection.abort(model);
                }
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
                // docs/guides/change-a-queue.md: "accepts declarations with the previous arguments until you alter it"
                let is_accepted = self.alterations.get(&queue).is_none_or(|all| all.len() < 2);
                self.administer(
                    spec.node % self.expected_nodes().end,
                    is_accepted
                        .then_some(declare)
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
                self.administer(node, vec![(purge, Some((Fact::Purge(queue), true)))]);
            }
            Op::Bind { node, queue, exchange, is_bound } => {
                let change = Some((Fact::Bound(queue, exchange), is_bound));
                self.administer(node, vec![(wire::bind(queue, exchange, is_bound), change)]);
            }
            _ => self.execute_over_http(op),
        }
    }

    /// Replaces the arguments of the last alteration. Those of the queue's declaration stay.
    fn alter(&mut self, node: NodeId, queue: QueueId, mut features: Vec<Feature>) {
        let declared = &self.setup.queues[queue].features;
        features.retain(|feature| !declared.iter().any(|other| wire::overlap(*feature, *other)));
        let earlier = self.alterations.entry(queue).or_default();
        let mut arguments = wire::keys(&earlier.concat(), "x-");
        arguments.values_mut().for_each(|value| *value = Value::Null);
        arguments.extend(wire::keys(&features, "x-"));
        earlier.push(features.clone());
        let body = json!({"arguments": arguments, "discard_messages": true});
        self.call(node, "PATCH", format!("queues/%2F/q{queue}"), body, Some(Fact::Policy(queue, features)));
    }

    fn execute_over_http(&mut self, op: &Op) {
        match *op {
            Op::Policy { node, queue, ref features } if self.setup.altered_queues.contains(&queue) => {
                self.alter(node, queue, features.clone());
            }
            Op::Policy { node, queue, ref features } => {
                let features = &self.setup.queues[queue].policy_with(features);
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
                let job = vec![self.model.asks(Fact::Job(action, from, to), true)];
                let result = if is_move { Fact::Emptied(from) } else { Fact::Copied(from, to) };
                let call = self.call(node, "POST", path, body, Some(result));
                (call.job, call.may_be_invalid) = (job, key_bytes > 255);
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
                if is_on {
                    self.model.starts_shovel(from, to);
                }
                self.shovels.insert((from, to));
                let change = Some(self.model.asks(Fact::ShovelIsOn(from, to), is_on));
                self.call(node, method, format!("parameters/shovel/%2F/s{from}-{to}"), body, None).change =
                    change;
            }
            Op::Look { node, ref path } => _ = self.call(node, "GET", path.clone(), Value::Null, None),
            Op::Put { node, ref path, ref body } => {
                self.call(node, "PUT", path.clone(), body.clone(), None).may_be_invalid = true;
            }
            // A request that does not fit its client or queue.
            _ => {}
        }
    }

    pub(crate) async fn ask(&mut self, request: Request) -> Response {
        self.serve(tokio::time::timeout(Duration::from_secs(60), http::send(request))).await.ok().flatten()
    }
}

pub(crate) fn send_messages(channel: &mut Channel, model: &mut Model, publish: Publish) {
    for number in 0..u64::from(publish.count) {
        let spec = Publish { identity: publish.identity.map(|first| first + number), ..publish };
        let (id, message) = model.publishes(spec, channel.id());
        channel.publish(wire::publish(id, message), Sent::Message(id));
    }
}

pub(crate) fn resolve(channel: &mut Channel, model: &mut Model, count: usize, commits: bool) {
    for id in model.resolves(count, commits) {
        channel.publish(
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
        let is_incomplete =
            |job: &Value| !job["state"].is_null() && (job["state"] != "finished" || job["failed"] != 0);
        let is_done = response.as_ref().is_some_and(|(status, body)| *status < 300 && !is_incomplete(body));
        match self.change {
            Some(change) if is_done => model.answered(change),
            Some(change) => model.unanswered(change),
            None => {}
        }
        let says = |text: &str| response.as_ref().is_some_and(|(_, body)| body.to_string().contains(text));
        // The cluster balances its leaders at any time.
        let has_moved = status == 503 && says("is led by");
        let is_refused =
            (400..500).contains(&status) || has_moved || status == 503 && says("has no leader at");
        let has_ended = is_refused
            || response.as_ref().is_some_and(|(status, body)| *status < 500 && body["state"] != "running");
        let done = response.as_ref().and_then(|(_, job)| job["done"].as_u64()).unwrap_or(0);
        match self.job[..] {
            _ if !has_ended => {}
            [job] => model.removed(job, done as u32),
            // The number does not say which target has the messages.
            _ => self.job.iter().for_each(|job| model.answered(*job)),
        }
        if is_refused {
            self.change.iter().chain(&self.job).for_each(|change| model.withdraw(*change));
        }
        let is_passing = ["is led by", "no leader", "majority of", "does not respond"].into_iter().any(says);
        model.check(!(is_passing && matches!(status, 400 | 404)), || {
            format!("a passing state was answered with {response:?} for {:?}", self.request)
        });
        let Request { method, path, body, .. } = &self.request;
        let is_job = path.contains("/messages/") || path.starts_with("undeliverable/");
        let has_reason = match status {
            200..300 => true,
            400 => self.may_be_invalid || says("are running") || says("changed by another request"),
            404 => {
                *method == "DELETE" || model.mentions_missing_queue(&format!("{path} {body}"), self.sent_ms)
            }
            // There are too many jobs.
            409 | 429 => is_job,
            _ => has_moved,
        };
        let problem = || format!("a request has failed: {response:?} for {:?}", self.request);
        // docs/guides/clusters.md: "An HTTP request fails with 503 if it needs an unavailable node"
        match has_reason {
            true => {}
            false if status == 503 || path.starts_with("cluster") => {
                model.expect_fault_since(self.sent_ms, problem);
            }
            false => model.expect_outage(&[self.request.node], self.sent_ms, problem),
        }
    }
}

/// Returns the node that the text of an error names.
fn named_node(text: &str) -> Option<NodeId> {
    text.split_once("node 'n")?.1.split('\'').next()?.parse().ok()
}
