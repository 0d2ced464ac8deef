//! Named delayed messages and transactional messages, also while their leader is killed.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::json;

use super::http_api::{self, eventually};
use super::message_jobs::await_job;
use super::nodes::Nodes;
use super::program;
use crate::support::waiting::*;
use crate::support::wire::{Conn, Dial};

const SMALL_BUFFERS: [(&str, &str); 2] =
    [("WARREN_MEMORY__MESSAGES_BYTES", "1048576"), ("WARREN_LIMITS__MAILBOX_BYTES", "65536")];
const DELAYED: &str = "/exchanges/%2F/later/delayed";
/// Usually ends after the next leader has taken over.
const DELAY_MS: i32 = 4000;
/// The clocks of two nodes may differ by this much.
const CLOCK_TOLERANCE_MS: i32 = 100;

fn start() -> Nodes {
    let mut nodes = Nodes::not_started(3);
    (0..3).for_each(|index| nodes.start_program(index, &program(), &SMALL_BUFFERS));
    nodes.await_healthy();
    nodes
}

/// Waits until the first node, which leads all groups of a new cluster, has handed over the others' share.
pub(super) fn await_balanced_leaders(nodes: &Nodes) {
    let api = http_api::HttpApi::at(&nodes.management()[0]);
    eventually("balanced leaders", || {
        let (_, status) = api.get("/cluster");
        let led: Vec<_> =
            status["nodes"].as_array()?.iter().filter_map(|node| node["leaders"].as_u64()).collect();
        let have_leaders = status["groups"].as_array()?.iter().all(|group| group["leader"] != 0);
        (have_leaders && led.iter().max()? - led.iter().min()? <= 1).then_some(())
    });
}

/// Returns the node with samples of a metric, which only the leader has.
fn leader(nodes: &Nodes, metric: &str) -> usize {
    let has_samples = |address: &String| {
        let text = ureq::get(format!("http://{address}/metrics"))
            .call()
            .and_then(|mut page| page.body_mut().read_to_string());
        text.is_ok_and(|text| text.contains(&format!("{metric}{{")))
    };
    eventually("a leader", || nodes.metrics().iter().position(has_samples))
}

/// Starts a cluster with the exchange `later`, its queue `q`, and the message `other` that waits for an hour. Returns
/// clients of a node that does not lead the exchange.
fn start_with_follower() -> (Nodes, Conn, http_api::HttpApi) {
    let nodes = start();
    await_balanced_leaders(&nodes);
    let conn = Dial::to(&nodes.addresses()[0]).open();
    let ch = confirming(&conn, 1);
    delayed_exchange(ch, "later").ok();
    bind_new(ch, "q", "quorum", "later");
    acked(ch, delay(ch, "other", HOUR_MS, "other"));
    let follower = (leader(&nodes, "warren_delayed_messages") + 1) % 3;
    let api = http_api::HttpApi::at(&nodes.management()[follower]);
    let conn = Dial::to(&nodes.addresses()[follower]).open();
    (nodes, conn, api)
}

/// Kills the leader of `later`, and returns the API of another node.
fn kill_leader(nodes: &mut Nodes) -> http_api::HttpApi {
    let index = leader(nodes, "warren_delayed_messages");
    nodes.kill(index);
    http_api::HttpApi::at(&nodes.management()[(index + 1) % 3])
}

/// Returns the bodies in a list of messages, each once: the next leader may repeat a transfer.
fn bodies(api: &http_api::HttpApi, path: &str) -> Vec<String> {
    eventually("a list of messages", || {
        let (_, page) = api.get(path);
        let messages = page["messages"].as_array()?.iter();
        let bodies: BTreeSet<_> =
            messages.map(|message| message["payload"].as_str().expect("a body")).collect();
        Some(bodies.into_iter().map(str::to_owned).collect())
    })
}

/// Waits until the message `due` has arrived, not earlier than [`DELAY_MS`] after `sent`, and only `other` still waits.
/// Returns the bodies in `q`.
fn await_due(api: &http_api::HttpApi, sent: Instant) -> Vec<String> {
    let arrived = || bodies(api, "/queues/%2F/q/messages");
    eventually("the message", || arrived().iter().any(|body| body == "due").then_some(()));
    let (elapsed, earliest_ms) = (sent.elapsed(), (DELAY_MS - CLOCK_TOLERANCE_MS).unsigned_abs());
    assert!(elapsed >= Duration::from_millis(earliest_ms.into()), "it arrived after {elapsed:?}");
    eventually("only the other message to wait", || (bodies(api, DELAYED) == ["other"]).then_some(()));
    arrived()
}

#[test]
#[ignore = "long"]
fn a_replacement_through_a_follower_holds_when_the_leader_is_killed() {
    let (mut nodes, conn, _) = start_with_follower();
    let ch = confirming(&conn, 1);
    ["first", "second"].iter().for_each(|body| acked(ch, delay(ch, "a", HOUR_MS, body)));
    let sent = Instant::now();
    acked(ch, delay(ch, "a", DELAY_MS, "due").header("x-delay-replace", true));
    assert_eq!(await_due(&kill_leader(&mut nodes), sent), ["due"]);
}

#[test]
#[ignore = "long"]
fn rescheduling_through_a_follower_holds_when_the_leader_is_killed() {
    let (mut nodes, conn, api) = start_with_follower();
    let ch = confirming(&conn, 1);
    acked(ch, delay(ch, "a", HOUR_MS, "due"));
    let sent = Instant::now();
    let reschedule = || api.request("PATCH", &format!("{DELAYED}/a"), &json!({"delay_ms": DELAY_MS})).0;
    eventually("the new delay", || (reschedule() == 204).then_some(()));
    assert_eq!(await_due(&kill_leader(&mut nodes), sent), ["due"]);
}

#[test]
#[ignore = "long"]
fn jobs_on_delayed_messages_through_a_follower_hold_when_the_leader_is_killed() {
    let (mut nodes, conn, api) = start_with_follower();
    let ch = confirming(&conn, 1);
    ch.queue_declare("there").durable().arg("x-queue-type", "quorum").ok();
    for action in ["move", "delete", "release"] {
        acked(ch, delay(ch, action, HOUR_MS, action));
        let body = json!({"filter": {"headers": {"x-delay-id": action}}, "destination_queue": "there"});
        let job = eventually("a job", || {
            let (status, job) = api.request("POST", &format!("{DELAYED}/{action}"), &body);
            (status == 201).then_some(job)
        });
        let job = await_job(&api, &job);
        assert_eq!((&job["state"], &job["done"]), (&json!("finished"), &json!(1)), "{job}");
    }
    let sent = Instant::now();
    acked(ch, delay(ch, "a", DELAY_MS, "due"));
    let api = kill_leader(&mut nodes);
    assert_eq!(await_due(&api, sent), ["due", "release"]);
    assert_eq!(bodies(&api, "/queues/%2F/there/messages"), ["move"]);
}

/// The commits fill the connection to a group, which their messages need too.
#[test]
fn many_commits_do_not_block_their_own_messages() {
    let nodes = start();
    let conn = Dial::to(&nodes.addresses()[0]).open();
    let ch = conn.channel(1);
    shop(ch, "direct", HOUR_MS, HOUR_MS).ok();
    let one_in_each_group = ["a", "b", "c", "d"];
    one_in_each_group.iter().for_each(|queue| bind_new(ch, queue, "quorum", "shop"));
    let conn = Dial::to(&nodes.addresses()[leader(&nodes, "warren_half_messages")]).open();
    all_acked(&conn, 0..3000, |ch, id| prepare(ch, id, id));
    all_acked(&conn, 0..3000, |ch, id| resolve(ch, "commit", id));
    one_in_each_group.iter().for_each(|queue| ch.await_ready(queue, 3000));
}

#[test]
#[ignore = "long"]
fn the_next_leader_knows_outcomes_and_check_counts() {
    let mut nodes = start();
    let conn = Dial::to(&nodes.addresses()[0]).open();
    let ch = confirming(&conn, 1);
    shop(ch, "direct", 1, 1).arg("x-transaction-check-max", 3).ok();
    bind_new(ch, "q", "quorum", "shop");
    all_acked(&conn, 0..3, |ch, id| prepare(ch, id, id));
    acked(ch, resolve(ch, "commit", "0"));
    acked(ch, resolve(ch, "rollback", "1"));
    let first = leader(&nodes, "warren_half_messages");
    nodes.kill(first);
    for index in [(first + 1) % 3, (first + 2) % 3] {
        let api = http_api::HttpApi::at(&nodes.management()[index]);
        let in_doubt = || api.get("/exchanges/%2F/shop/transactions?state=in_doubt").1["messages"][0].clone();
        let half = eventually("a message in doubt", || Some(in_doubt()).filter(|half| !half.is_null()));
        assert_eq!((&half["transaction_id"], &half["checks"]), (&json!("2"), &json!(3)));
        let conn = Dial::to(&nodes.addresses()[index]).open();
        let ch = confirming(&conn, 1);
        for (action, id, reason) in [
            ("rollback", "0", "ALREADY_COMMITTED"),
            ("commit", "1", "ALREADY_ROLLED_BACK"),
            ("commit", "9", "NO_HALF_MESSAGE"),
        ] {
            let ask =
                || Some(response(ch, resolve(ch, action, id).mandatory())).filter(|text| text != "nack");
            assert_eq!(eventually("a reason", ask), format!("{reason} nack"));
        }
    }
    let other = (first + 1) % 3;
    let api = http_api::HttpApi::at(&nodes.management()[other]);
    let commit = || api.request("POST", "/exchanges/%2F/shop/transactions/2/commit", &json!({})).0;
    eventually("the commit", || (commit() == 204).then_some(()));
    eventually("both messages", || (api.get("/queues/%2F/q/messages").1["scanned"] == 2).then_some(()));
}
