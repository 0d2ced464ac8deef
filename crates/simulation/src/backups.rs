//! A [dialogue](crate::dialogues) that takes backups while workers pass coins round a ring of three queues.
//!
//! A fault may end a worker or fail a backup. But each backup that succeeds has all coins, and with transactions each only
//! once.

use std::future::pending;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;
use warren_server::SavedMessage;

use crate::codec::{Encoder, table};
use crate::dialogues::{ACK, Client, Failure, Outcome};
use crate::http::{self, Request};
use crate::model::Rule;
use crate::props::Props;
use crate::scenario::{Handover, NodeId};
use crate::wire;

const COINS: u8 = 6;
/// Enough to outlast the backups, unless a fault delays them.
const MOVES_PER_WORKER: u64 = 60;
const ATTEMPTS: usize = 4;

pub(crate) async fn ring(name: &str, handover: Handover, node: NodeId, other: NodeId) -> Outcome {
    let account = |index: u8| format!("{name}-{}", index % 3);
    let mut bank = Client::open(node).await?;
    for index in 0..3 {
        let arguments = table([
            ("x-queue-type", "quorum".into()),
            ("x-dead-letter-exchange", "".into()),
            ("x-dead-letter-routing-key", account(index + 1).as_str().into()),
        ]);
        bank.declare(&account(index), false, &arguments).await?;
    }
    for coin in 0..COINS {
        bank.send(&message(&account(coin), &[coin])).await?;
        bank.expect(ACK).await?;
    }
    let worker = async |index, node| drop(work(node, handover, &account(index), &account(index + 1)).await);
    let workers = async { tokio::join!(worker(0, node), worker(1, other), worker(2, other), pending()).3 };
    tokio::select! {
        biased;
        outcome = workers => outcome,
        outcome = check_backups(name, handover, node) => outcome,
    }
}

fn message(queue: &str, coin: &[u8]) -> Vec<u8> {
    wire::message("", queue, false, &Props::default(), coin)
}

async fn work(node: NodeId, handover: Handover, from: &str, to: &str) -> Outcome {
    let mut client = Client::connect(node, crate::machines::USER, 0).await?;
    let is_transactional = handover == Handover::Transaction;
    client
        .call(&if is_transactional { Encoder::method(90, 10) } else { Encoder::method(85, 10).u8(0) })
        .await?;
    let mut tag = 0;
    for _ in 0..MOVES_PER_WORKER {
        sleep(Duration::from_millis(2)).await;
        let Some(coin) = client.get(from).await? else { continue };
        tag += 1;
        let settle = |method| wire::method(&Encoder::method(60, method).u64(tag).u8(0));
        match handover {
            Handover::Transaction => {
                client.send(&[message(to, &coin), settle(80)].concat()).await?;
                client.call(&Encoder::method(90, 20)).await?;
            }
            Handover::Confirm => {
                client.send(&message(to, &coin)).await?;
                client.expect(ACK).await?;
                client.send(&settle(80)).await?;
            }
            Handover::DeadLetter => client.send(&settle(90)).await?,
        }
    }
    Ok(())
}

/// An attempt may fail without a fault, for instance because another backup begins or a leader moves at the same time.
async fn check_backups(name: &str, handover: Handover, node: NodeId) -> Outcome {
    let mut outcome = Err(Failure::Interrupted(String::new()));
    for attempt in 0..ATTEMPTS {
        match saved_coins(name, handover, node).await {
            Ok(mut coins) => {
                coins.sort_unstable();
                coins.dedup_by(|one, other| one == other && handover != Handover::Transaction);
                let is_complete = coins.iter().copied().eq(0..COINS);
                Rule::BackupAddsUp
                    .require(is_complete, || format!("it has the coins {coins:?}"))
                    .map_err(Failure::Wrong)?;
                if std::mem::replace(&mut outcome, Ok(())).is_ok() {
                    break;
                }
            }
            // A scenario can start more backups at once than the attempts outlast, and the broker takes one at a time.
            Err(Failure::Interrupted(text)) if attempt == ATTEMPTS - 1 && text.contains("another backup") => {
                return Ok(());
            }
            Err(failure) => {
                tracing::debug!(target: "client", "a backup of {name} fails: {failure:?}");
                outcome = outcome.or(Err(failure));
                sleep(Duration::from_millis((200 + 70 * node as u64) << attempt)).await;
            }
        }
    }
    outcome
}

/// Sends the requests of `warren backup`.
async fn saved_coins(name: &str, handover: Handover, node: NodeId) -> Outcome<Vec<u8>> {
    let call = async |method, path: &str, body| match http::exchange(Request {
        node,
        method,
        path: path.to_owned(),
        body,
    })
    .await
    {
        Some((200..300, bytes)) => Ok(bytes),
        response => {
            Err(Failure::Interrupted(String::from_utf8_lossy(&response.unwrap_or_default().1).into_owned()))
        }
    };
    let prefix = format!("{name}-");
    // A dead letter for a queue without a majority waits among the at-least-once messages of the vhost.
    let others = if handover == Handover::DeadLetter { "|^amq[.]at-least-once$" } else { "" };
    let plan = call("POST", "backup", json!({"queues": format!("^{prefix}{others}")})).await?;
    let (plan, mut coins): (Value, _) = (serde_json::from_slice(&plan).unwrap(), Vec::new());
    for source in plan["sources"].as_array().unwrap() {
        let mut position = source["position"].clone();
        while !position.is_null() {
            let page =
                call("POST", "backup/messages", json!({"name": source["source"], "position": position}))
                    .await?;
            let (next, messages) = page.split_at(1 + page.iter().position(|byte| *byte == b'\n').unwrap());
            position = serde_json::from_slice(next).unwrap();
            let messages = SavedMessage::decode_all(messages).map(Option::unwrap);
            let of_ring = messages.filter(|message| message.routing_key.starts_with(prefix.as_bytes()));
            coins.extend(of_ring.map(|message| message.body[0]));
        }
    }
    call("DELETE", &format!("backup/images/{}", plan["id"]), Value::Null).await?;
    Ok(coins)
}
