//! A whole run: the start, the operations, and the end, in which the broker must show everything that it has.

use std::panic::AssertUnwindSafe;

use futures_util::FutureExt;
use serde_json::{Value, json};

use crate::client::Channel;
use crate::http::Request;
use crate::machines::{FROM_FILE, Report, USER};
use crate::model::{Demand, Harm, Nodes, Place, Rule, WORK_MS, now};
use crate::run::{Run, resolve, send_messages};
use crate::scenario::{ClientSpec, Fault, Feature, Op, Publish, QueueId, QueueSpec, Scenario};
use crate::wire::{CHECKS, FOUND};
use crate::{dialogues, machines, wire};

/// A healthy broker that does not finish something in this time is stuck.
const PATIENCE_MS: u64 = 120_000;
/// Longer delays are skipped with the nodes turned off, because even idle nodes take time to simulate.
const WAIT_MS_MAX: u64 = 10_000;
/// Time without a delivery after which the queues are expected to be empty.
const QUIET_MS: u64 = 1_000;
/// Time that a large message may need on slow links. Meanwhile the statistics of other nodes may not count it yet.
const TRANSFER_MS: u64 = 20_000;
/// Time after which the statistics of all nodes show a change.
const REPORT_MS: u64 = 1_200;
/// The grace period of mirrored auto-delete queues, and time for the changes of leaders that restart it.
const GRACE_MS: u64 = 45_000;
const OBSERVER: ClientSpec = ClientSpec::plain(0);

#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) problem: Option<String>,
    pub(crate) confirmed: usize,
    pub(crate) deliveries: u64,
    /// The longest wait of a message that was ready. It shows late timers if consumers have always been waiting.
    pub(crate) late_ms: u64,
    /// The numbers that a campaign adds up, by their names.
    pub(crate) tally: Vec<(String, u64)>,
}

pub(crate) fn run(scenario: &Scenario) -> Report<Outcome> {
    let setup = &scenario.setup;
    let mut report = machines::run(setup, async {
        let mut run = Run::new(setup);
        // The clients' codec asserts that what it reads is valid.
        if AssertUnwindSafe(Box::pin(run.all_phases(&scenario.ops))).catch_unwind().await.is_err() {
            run.model.fail("a client has panicked, probably at an invalid frame".to_owned());
        }
        let (confirmed, deliveries) = run.model.counts();
        Outcome {
            problem: run.model.problem().map(str::to_owned),
            confirmed,
            deliveries,
            late_ms: run.model.late_ms(),
            tally: run.model.into_tally(),
        }
    });
    if let Some(panic) = report.panics.first() {
        report.result.problem = Some(format!("panic: {panic}"));
    }
    report
}

/// Whether the drain empties this queue of the HTTP API's list.
fn is_drained(queue: &Value) -> bool {
    let name = queue["name"].as_str().unwrap_or_default();
    queue["vhost"] == "/"
        && queue["type"] != "stream"
        && name != CHECKS
        && !name.starts_with(dialogues::PREFIX)
}

/// The methods return `None` as soon as there is a problem.
impl Run {
    async fn all_phases(&mut self, ops: &[Op]) -> Option<()> {
        self.begin().await?;
        for op in ops {
            self.execute(op).await;
            self.is_ok()?;
        }
        tracing::info!(target: "client", "the end");
        if self.setup.lasting_fault.is_none() {
            self.finish_upgrade().await?;
        }
        self.recover(self.setup.lasting_fault).await?;
        self.finish_clients().await?;
        self.check_refused_count().await?;
        let wait_ms = self.model.longest_wait_ms();
        if wait_ms > WAIT_MS_MAX || self.setup.restarts_at_end {
            self.restart(if wait_ms > WAIT_MS_MAX { wait_ms } else { 1 }, self.setup.lasting_fault).await?;
            for queue in self.setup.transient_queues() {
                self.execute(&Op::Declare { queue }).await;
                self.await_answers().await?;
            }
        }
        self.drain().await?;
        self.model.check_conservation();
        self.is_ok()?;
        (!self.setup.is_rabbitmq).then_some(())?;
        // Nothing that was consumed comes back.
        self.wait(2_500).await;
        self.restart(1, None).await?;
        let queues = self.get("queues").await?;
        let is_empty = |queue: &&Value| !is_drained(queue) || queue["messages"] == 0;
        let refilled = queues.as_array()?.iter().find(|queue| !is_empty(queue));
        self.model.check(refilled.is_none(), || {
            format!("a restart has filled a queue again: {}", refilled.unwrap())
        });
        self.time_failover(queues.as_array()?.iter().find(|queue| queue["name"] == FOUND)?).await
    }

    /// Lets the leader of a queue fail in a healthy cluster.
    async fn time_failover(&mut self, queue: &Value) -> Option<()> {
        let nodes = self.setup.nodes;
        let node = (0..nodes).find(|node| {
            nodes > 1 && queue["leader"].as_str().is_some_and(|it| it.ends_with(&machines::name(*node)))
        })?;
        let client =
            self.hold("a consumer cannot start", dialogues::before_failover((node + 1) % nodes)).await?;
        let faults = [
            Fault::Stop { node },
            Fault::Crash { node, loses_power: false },
            Fault::Crash { node, loses_power: true },
            Fault::Pause { node, is_paused: true },
        ];
        self.inject(faults[self.setup.seed as usize % faults.len()]).await;
        self.hold("a failover is slow", dialogues::failover(client)).await
    }

    /// Waits for a dialogue that no fault may interrupt.
    async fn hold<T>(
        &mut self,
        problem: &str,
        dialogue: impl Future<Output = dialogues::Outcome<T>>,
    ) -> Option<T> {
        self.serve(dialogue).await.map_err(|failure| self.model.fail(format!("{problem}: {failure:?}"))).ok()
    }

    fn is_ok(&self) -> Option<()> {
        (!self.has_failed()).then_some(())
    }

    async fn begin(&mut self) -> Option<()> {
        self.model.suffers(Harm::End, Nodes::MAX, 0);
        if let Some((node, ms)) = self.setup.head_start {
            self.start(node);
            self.wait(ms).await;
        }
        self.recover(None).await?;
        self.model.has_started();
        if self.setup.is_rabbitmq {
            let all = json!({"configure": ".*", "write": ".*", "read": ".*"});
            let (vhost, permissions) = ("vhosts/%2F".to_owned(), format!("permissions/%2F/{USER}"));
            for (method, path, body) in [
                ("DELETE", vhost.clone(), Value::Null),
                ("PUT", vhost, Value::Null),
                ("PUT", permissions, all),
            ] {
                self.ask(Request { node: 0, method, path, body }).await;
            }
        }
        let own = [CHECKS, FOUND].map(|name| wire::declare_queue(name, &QueueSpec::default(), false));
        let exchanges = self.setup.exchanges.iter().map(|exchange| wire::declare_exchange(*exchange));
        self.administer(0, own.into_iter().chain(exchanges).map(|method| (method, None)).collect());
        for queue in 0..self.setup.queues.len() {
            if self.setup.queues[queue].has(Feature::Mirrored) {
                self.execute(&Op::Policy { node: 0, queue, features: Vec::new() }).await;
            }
        }
        self.await_answers().await?;
        self.declare_all().await?;
        if self.setup.limits.is_sync_relaxed {
            self.wait(WORK_MS + 1).await;
        }
        Some(())
    }

    async fn declare_all(&mut self) -> Option<()> {
        for queue in 0..self.setup.queues.len() {
            self.execute(&Op::Declare { queue }).await;
        }
        self.await_answers().await
    }

    /// Waits until `pending` returns nothing, and fails with what it returns if that takes too long.
    async fn await_none(&mut self, mut pending: impl AsyncFnMut(&mut Self) -> Option<String>) -> Option<()> {
        let (started, mut pause_ms) = (tokio::time::Instant::now(), 10);
        while let Some(reason) = pending(self).await {
            let is_patient = (started.elapsed().as_millis() as u64) < PATIENCE_MS;
            self.model.check(is_patient, || format!("the broker is stuck: {reason}"));
            self.is_ok()?;
            self.wait(pause_ms).await;
            pause_ms = (pause_ms * 2).min(500);
        }
        self.is_ok()
    }

    async fn await_answers(&mut self) -> Option<()> {
        self.await_none(async |run| run.pending()).await
    }

    /// Ends all faults except `lasting`, and waits until the nodes have had their time to recover.
    pub(crate) async fn recover(&mut self, lasting: Option<Fault>) -> Option<()> {
        match lasting {
            Some(fault) => self.heal_majority(fault).await,
            None => {
                self.recall_last_node();
                self.heal().await;
            }
        }
        self.await_none(async |run| {
            run.restart_stopped_nodes().await;
            (!run.model.is_calm()).then(|| "nodes keep stopping".to_owned())
        })
        .await?;
        self.await_none(Self::missing_import).await
    }

    /// Each node has imported its definitions file, however long it had to wait for the others.
    async fn missing_import(&mut self) -> Option<String> {
        for node in self.expected_nodes().filter(|_| self.setup.has_definitions_file).collect::<Vec<_>>() {
            let name = self.machines.exchange_from_file(node);
            if !self.get("exchanges").await?.as_array()?.iter().any(|exchange| exchange["name"] == name) {
                return Some(format!("a definitions file is not imported: {name}"));
            }
        }
        None
    }

    /// An upgrade that has begun reaches all nodes, and then finalizes itself.
    async fn finish_upgrade(&mut self) -> Option<()> {
        if !self.upgrade_state().0 {
            return Some(());
        }
        while !self.upgrade_state().1 {
            self.upgrade_next_node().await;
        }
        self.recover(None).await?;
        self.await_none(async |run| {
            let nodes = run.get("cluster").await?["nodes"].as_array()?.clone();
            let is_old = |versions: &Value| versions["in_use"] != versions["newest"];
            let old = nodes.iter().find(|node| is_old(&node["cluster_versions"]))?;
            Some(format!("the upgrade is not finalized: {old}"))
        })
        .await
    }

    /// Every request must get its answer. Then clients and shovels go, and open half messages are committed.
    async fn finish_clients(&mut self) -> Option<()> {
        self.await_answers().await?;
        if !self.setup.is_rabbitmq {
            self.check_progress().await?;
        }
        let (channel, model) = self.connect(OBSERVER);
        resolve(channel, model, usize::MAX, true);
        self.each_usable_channel(Channel::cancel_consumers_without_ack);
        self.await_answers().await?;
        self.close_all().await?;
        if !self.setup.is_rabbitmq {
            self.await_none(Self::unfinished_transfer).await?;
        }
        for (from, to) in self.shovels.clone() {
            self.execute(&Op::Shovel { node: 0, from, to, is_on: false }).await;
        }
        self.await_answers().await?;
        if self.model.may_have_grace_periods() {
            self.wait(GRACE_MS).await;
        }
        self.await_none(Self::abandoned_queue).await?;
        self.model.end_grace_periods();
        if self.setup.queues.iter().any(|spec| spec.has(Feature::AutoDelete)) {
            self.wait(WORK_MS + 1).await;
        }
        self.declare_all().await
    }

    async fn check_refused_count(&mut self) -> Option<()> {
        if self.model.has_complete_counters() {
            // The broker may still be counting the messages of the last connections, and nodes report with a delay.
            self.wait(WORK_MS).await;
            let nodes = self.get("nodes").await?;
            let counts = nodes.as_array()?.iter().filter_map(|node| node["publishes_refused"].as_object());
            self.model.check_refused_count(
                counts.flat_map(|counts| counts.values()).filter_map(Value::as_u64).sum(),
                self.dialogue_count,
            );
        }
        self.is_ok()
    }

    /// The consumers that have survived get new messages, half messages get checks, and exclusive queues have gone.
    async fn check_progress(&mut self) -> Option<()> {
        // A publish wakes a queue, and would hide that it has stopped.
        self.await_progress().await?;
        // Before a restart, the messages rather stay unacknowledged.
        if !self.setup.restarts_at_end {
            self.each_usable_channel(Channel::finish_work);
        }
        for queue in 0..self.setup.queues.len() {
            if !self.demand(queue).free.is_empty() {
                let (channel, model) = self.connect(OBSERVER);
                send_messages(channel, model, Publish::plain(0, queue, 3));
            }
        }
        self.await_answers().await?;
        self.wait(REPORT_MS).await;
        self.await_progress().await?;
        let unresolved = self.model.unresolved();
        if !unresolved.is_empty() {
            self.hold("a half message is forgotten", dialogues::checks(unresolved)).await?;
        }
        self.await_none(async |run| run.open_dialogue()).await?;
        for sites in std::mem::take(&mut self.federations) {
            self.hold("a federation link fails", Box::pin(sites.finish())).await?;
        }
        self.await_none(async |run| {
            (run.dialogue_count > 0).then_some(())?;
            let queues = run.get("queues").await?;
            let left = queues.as_array()?.iter().find(|queue| queue["exclusive"] == true)?;
            Some(format!("an exclusive queue outlives its connection: {}", left["name"]))
        })
        .await
    }

    pub(crate) async fn await_progress(&mut self) -> Option<()> {
        self.await_answers().await?;
        self.await_none(Self::starved_consumer).await
    }

    fn demand(&self, queue: QueueId) -> Demand {
        let mut demand = Demand::default();
        self.channels()
            .filter(|it| it.is_usable())
            .for_each(|it| it.add_demand(Place::Queue(queue), &mut demand));
        demand
    }

    async fn starved_consumer(&mut self) -> Option<String> {
        self.model.check_overdue_dead_letters();
        let queues = self.get("queues").await?;
        (0..self.setup.queues.len()).find_map(|queue| {
            let shown = queues.as_array()?.iter().find(|it| it["name"] == wire::queue_name(queue))?;
            self.model.starved_consumer(queue, &self.demand(queue), shown["messages_ready"].as_u64()?)
        })
    }

    /// Describes an auto-delete queue that has outlived its consumers.
    async fn abandoned_queue(&mut self) -> Option<String> {
        let queues = self.get("queues").await?;
        let mut abandoned = (0..self.setup.queues.len()).filter(|queue| self.model.is_abandoned(*queue));
        let queues = queues.as_array()?;
        let queue = abandoned.find(|queue| {
            Rule::AutoDelete.is_broken(queues.iter().any(|it| it["name"] == wire::queue_name(*queue)))
        })?;
        Some(format!("an auto-delete queue is not deleted: q{queue}"))
    }

    /// Describes a job that has not ended, or a shovel that has not emptied its source.
    async fn unfinished_transfer(&mut self) -> Option<String> {
        for (from, to) in self.shovels.clone() {
            if self.model.must_shovel(from, to)
                && Rule::ShovelsFinish
                    .is_broken(self.get(&format!("queues/%2F/q{from}")).await?["messages"] != 0)
            {
                return Some(format!("a shovel does not empty its source: q{from}"));
            }
        }
        let jobs = self.get("jobs").await?;
        jobs.as_array()?
            .iter()
            .find(|job| job["state"] == "running")
            .map(|job| format!("a job does not end: {job}"))
    }

    async fn close_all(&mut self) -> Option<()> {
        self.each_usable_channel(Channel::close);
        self.await_answers().await
    }

    /// Cuts the power of all nodes. Each must start again, with the same definitions, except for the transient queues
    /// that are not mirrored.
    async fn restart(&mut self, off_ms: u64, lasting: Option<Fault>) -> Option<()> {
        let transient = self.setup.transient_queues();
        let before = self.definitions(&transient).await?;
        let may_survive: Vec<_> =
            transient.into_iter().filter(|queue| self.model.may_be_replicated(*queue)).collect();
        // With a relaxed sync, a power failure may change the definitions.
        self.inject(Fault::Outage { loses_power: !self.setup.limits.is_sync_relaxed, ms: off_ms }).await;
        self.recover(lasting).await?;
        let after = self.definitions(&may_survive).await?;
        self.model.check_policies(after["policies"].as_array()?, after["queues"].as_array()?);
        self.model.check(before == after, || {
            format!("a restart has changed the definitions: {before} became {after}")
        });
        self.is_ok()
    }

    /// Returns the definitions without those that each start adds, and without some queues and their bindings.
    async fn definitions(&mut self, omitted: &[QueueId]) -> Option<Value> {
        let mut definitions = self.get("definitions").await?;
        let is_added =
            |exchange: &Value| exchange["name"].as_str().is_some_and(|name| name.starts_with(FROM_FILE));
        definitions["exchanges"].as_array_mut()?.retain(|exchange| !is_added(exchange));
        for name in omitted.iter().map(|queue| wire::queue_name(*queue)) {
            definitions["queues"].as_array_mut()?.retain(|queue| queue["name"] != name);
            definitions["bindings"].as_array_mut()?.retain(|binding| binding["destination"] != name);
        }
        Some(definitions)
    }

    /// Consumes all queues and the undeliverable messages, until nothing is left anywhere.
    async fn drain(&mut self) -> Option<()> {
        // Until then, the requeues of the last clients would excuse any order.
        self.wait(if self.setup.restarts_at_end { 1 } else { WORK_MS + 1 }).await;
        self.model.drain_begins();
        let queues = 0..self.setup.queues.len();
        let (channel, model) = self.connect(OBSERVER);
        for place in queues.map(Place::Queue).chain([Place::Undeliverable]) {
            channel.consume(place, false, model);
        }
        channel.acknowledge_everything();
        self.wait(self.model.longest_wait_ms()).await;
        let began = now();
        self.await_none(async |run| {
            let mut before = u64::MAX;
            while std::mem::replace(&mut before, run.model.counts().1) != before && !run.has_failed() {
                run.wait(QUIET_MS).await;
            }
            let leftovers = if run.setup.is_rabbitmq { None } else { run.leftovers().await };
            leftovers.or_else(|| run.model.missing_message().filter(|_| now() < began + TRANSFER_MS))
        })
        .await?;
        self.close_all().await
    }

    /// Describes messages that the broker still has, and moves the undeliverable ones to a queue.
    async fn leftovers(&mut self) -> Option<String> {
        let groups = self.get("undeliverable/%2F").await?;
        for group in groups.as_array()? {
            self.model.check_undeliverable(group["source"].as_str()?, group["reason"].as_str()?);
        }
        if let Some(group) = groups.as_array()?.first() {
            let store = if group["at_least_once"] == true { "at-least-once" } else { "messages" };
            let body = json!({"filter": {}, "destination_queue": FOUND});
            self.call(0, "POST", format!("undeliverable/%2F/{store}/move"), body, None);
            return Some(format!("undeliverable messages cannot be moved: {group}"));
        }
        let mut holders = self.get("queues").await?.as_array()?.clone();
        holders.retain(is_drained);
        if self.setup.exchanges.contains(&crate::scenario::Exchange::Delayed) {
            holders.push(self.get("exchanges/%2F/delayed").await?);
        }
        // docs/guides/undeliverable-messages.md: "If 100 entered, and `left` shows 90 `acknowledged` and 3 `expired`,"
        let is_empty = |holder: &&Value| {
            let left = holder["flow"]["left"]
                .as_object()
                .map(|left| left.values().filter_map(Value::as_u64).sum::<u64>());
            ["messages", "messages_ram", "message_bytes", "message_bytes_ram"]
                .iter()
                .all(|key| holder[key].as_u64().unwrap_or(0) == 0)
                && left.is_some()
                && holder["flow"]["entered"].as_u64() == left
        };
        let holder = holders.iter().find(|holder| !is_empty(holder))?;
        tracing::debug!(target: "client", pending = self.pending(), "not empty: {holder}");
        Some(format!(
            "messages stay in {}: {} with {} bytes in memory and the flow {}",
            holder["name"], holder["messages"], holder["message_bytes_ram"], holder["flow"]
        ))
    }

    async fn get(&mut self, path: &str) -> Option<Value> {
        match self.ask(Request { node: 0, method: "GET", path: path.to_owned(), body: Value::Null }).await {
            Some((200, body)) => return Some(body),
            response => self.model.fail(format!("a healthy broker does not answer: {response:?} for {path}")),
        }
        None
    }
}
