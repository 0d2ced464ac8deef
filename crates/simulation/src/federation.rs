//! A [dialogue](crate::dialogues) over a federation link between two vhosts of the cluster.
//!
//! Without a fault, each message arrives once and in order, also across a restart of the link. A fault may end the dialogue,
//! but the link must continue: at the end of the run, [`Sites::finish`] expects every message that was confirmed upstream.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use crate::dialogues::{self, ACK, Client, Failure, Outcome, within};
use crate::http::{self, Request};
use crate::machines::USER;
use crate::model::Rule;
use crate::props::Props;
use crate::scenario::{Federated, NodeId};
use crate::wire;

const MESSAGES: u8 = 60;
/// The longest delay before a link reconnects, and time for its work.
const FINISH_MS: u64 = 60_000;
/// The exchange and the queue have this name in both vhosts.
const NAME: &str = "orders";

/// The two vhosts, and what their clients have seen.
pub(crate) struct Sites {
    federated: Federated,
    upstream: String,
    downstream: String,
    /// The link has been running, so it has its bindings.
    is_linked: Cell<bool>,
    confirmed: RefCell<BTreeSet<u8>>,
    received: RefCell<Vec<u8>>,
}

impl Sites {
    /// `number` is unique in the run.
    pub(crate) fn new(federated: Federated, number: u64) -> Rc<Self> {
        let [upstream, downstream] =
            ["up", "down"].map(|side| format!("{}-{number}-{side}", dialogues::PREFIX));
        let (is_linked, confirmed, received) = Default::default();
        Rc::new(Self { federated, upstream, downstream, is_linked, confirmed, received })
    }

    pub(crate) async fn exchange_messages(self: Rc<Self>, [node, other]: [NodeId; 2]) -> Outcome {
        within(dialogues::DIALOGUE_MS, async {
            self.set_up(node).await?;
            tokio::try_join!(self.publish(node), self.receive(other, || (0..MESSAGES).collect()))?;
            let received = self.received.borrow();
            Rule::LinkKeepsOrder
                .require(received.iter().copied().eq(0..MESSAGES), || format!("it delivers {received:?}"))
                .map_err(Failure::Interrupted)
        })
        .await
    }

    async fn set_up(&self, node: NodeId) -> Outcome {
        let (upstream, downstream) = (&self.upstream, &self.downstream);
        let put = |path, body| dialogues::put(node, path, body);
        for vhost in [upstream, downstream] {
            put(format!("vhosts/{vhost}"), json!({})).await?;
            put(
                format!("permissions/{vhost}/{USER}"),
                json!({"configure": ".*", "write": ".*", "read": ".*"}),
            )
            .await?;
        }
        put(format!("exchanges/{downstream}/{NAME}"), json!({"type": "direct", "durable": true})).await?;
        put(
            format!("queues/{downstream}/{NAME}"),
            json!({"durable": true, "arguments": {"x-queue-type": "quorum"}}),
        )
        .await?;
        call(node, "POST", format!("bindings/{downstream}/e/{NAME}/q/{NAME}"), json!({"routing_key": NAME}))
            .await?;
        let value =
            json!({"uri": format!("amqp:///{upstream}"), "queue-type": "quorum", "prefetch-count": 5});
        put(format!("parameters/federation-upstream/{downstream}/up"), json!({"value": value})).await?;
        let apply_to = if self.federated == Federated::Exchange { "exchanges" } else { "queues" };
        let policy = json!({"pattern": format!("^{NAME}$"), "apply-to": apply_to, "definition": {"federation-upstream": "up"}});
        put(format!("policies/{downstream}/link"), policy).await?;
        self.await_running(node).await?;
        self.is_linked.set(true);
        Ok(())
    }

    /// Returns the ID of the link.
    async fn await_running(&self, node: NodeId) -> Outcome<String> {
        loop {
            let links =
                call(node, "GET", format!("federation-links/{}", self.downstream), Value::Null).await?;
            if links[0]["status"] == "running" {
                return Ok(links[0]["id"].as_str().unwrap().to_owned());
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn publish(&self, node: NodeId) -> Outcome {
        let (mut client, id) =
            (Client::open_in(node, &self.upstream).await?, self.await_running(node).await?);
        let exchange = if self.federated == Federated::Exchange { NAME } else { "" };
        for number in 0..MESSAGES {
            client.send(&wire::message(exchange, NAME, false, &Props::default(), &[number])).await?;
            client.expect(ACK).await?;
            self.confirmed.borrow_mut().insert(number);
            if number % 25 == 10 {
                // No node has the link while it follows a leader.
                let path = format!("federation-links/vhost/{}/{id}/any/restart", self.downstream);
                http::send(Request { node, method: "DELETE", path, body: Value::Null }).await;
            }
            sleep(Duration::from_millis(u64::from(number % 8) * 5)).await;
        }
        Ok(())
    }

    async fn receive(&self, node: NodeId, expected: impl Fn() -> BTreeSet<u8>) -> Outcome {
        let mut client = Client::open_in(node, &self.downstream).await?;
        client.consume(NAME, false).await?;
        while !expected().iter().all(|number| self.received.borrow().contains(number)) {
            let (tag, body) = client.next_delivery().await?;
            self.received.borrow_mut().push(body[0]);
            client.send(&wire::method(&crate::codec::Encoder::method(60, 80).u64(tag).u8(0))).await?;
        }
        Ok(())
    }

    /// Runs on a broker that has recovered. Deletes both vhosts, because a link changes the definitions at each start.
    pub(crate) async fn finish(&self) -> Outcome {
        if self.is_linked.get() {
            let outcome = within(FINISH_MS, self.receive(0, || self.confirmed.borrow().clone())).await;
            let problem = || {
                format!(
                    "{outcome:?}: of {:?}, it has brought {:?}",
                    self.confirmed.borrow(),
                    self.received.borrow()
                )
            };
            Rule::LinkLosesNothing.require(outcome.is_ok(), problem).map_err(Failure::Wrong)?;
            let outcome = within(FINISH_MS, self.remove_link()).await;
            Rule::LinkCleansUp
                .require(outcome.is_ok(), || format!("its queue stays: {outcome:?}"))
                .map_err(Failure::Wrong)?;
        }
        for vhost in [&self.downstream, &self.upstream] {
            http::send(Request {
                node: 0,
                method: "DELETE",
                path: format!("vhosts/{vhost}"),
                body: Value::Null,
            })
            .await;
            // Time for the link to stop, which would otherwise fail in the deleted upstream.
            sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    async fn remove_link(&self) -> Outcome {
        self.await_running(0).await?;
        call(0, "DELETE", format!("policies/{}/link", self.downstream), Value::Null).await?;
        while self.federated == Federated::Exchange
            && call(0, "GET", format!("queues/{}", self.upstream), Value::Null).await? != json!([])
        {
            sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }
}

async fn call(node: NodeId, method: &'static str, path: String, body: Value) -> Outcome<Value> {
    match http::send(Request { node, method, path, body }).await {
        Some((200..300, body)) => Ok(body),
        response => Err(Failure::Interrupted(format!("{response:?}"))),
    }
}
