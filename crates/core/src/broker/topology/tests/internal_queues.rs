//! Tests of exchanges with internal queues for history or deduplication.

use super::*;
use crate::broker::ids::QueueId;
use crate::protocol::properties::Properties;
use amq_protocol::types::AMQPValue::{Boolean, LongInt};

fn history_exchange(name: &str, length: i32) -> Command {
    with_flag(
        exchange_with(name, "x-recent-history", table(&[("x-recent-history-length", LongInt(length))])),
        "durable",
    )
}

fn dedup_exchange(name: &str) -> Command {
    let arguments = table(&[("x-message-deduplication", Boolean(true)), ("x-cache-size", LongInt(5))]);
    with_flag(exchange_with(name, "topic", arguments), "durable")
}

/// Restores a topology from the rows that result from these changes.
fn restored(changes: &[Change]) -> Topology {
    let mut rows = BTreeMap::new();
    for change in changes {
        match change {
            Change::Put(row) => {
                drop(rows.insert(row.key(), Row::decode(&row.key().0, &row.value()).unwrap()));
            }
            Change::Delete(key) => drop(rows.remove(key)),
        }
    }
    Topology::restore(MailboxLayout::single_node(4), rows.into_values()).unwrap()
}

#[test]
fn internal_queues_are_hidden_and_share_the_lifetime_of_their_exchange() {
    let mut fixture = TestTopology::new();
    let mut changes = vec![Change::Put(Row::Vhost { name: "/".to_owned() })];
    for declare in [history_exchange("h", 3), dedup_exchange("d")] {
        let outcome = fixture.apply(declare.clone());
        assert!(outcome.queue.is_none());
        let internal_queue = outcome.new_queues.last().cloned().unwrap();
        assert!(internal_queue.durable && fixture.topology.queue_by_id(internal_queue.id).is_some());
        assert!(fixture.topology.queue("/", &internal_queue.name).is_none());
        assert!(fixture.topology.queues("/").is_empty());
        assert!(fixture.targets("", &internal_queue.name).is_empty());
        changes.extend(outcome.changes);
        assert!(fixture.apply(declare).new_queues.is_empty(), "redeclaring creates no internal queue");
    }
    let restored_topology = restored(&changes);
    for name in ["h", "d"] {
        let internal_queue = fixture.topology.exchange("/", name).unwrap().internal_queue.clone();
        assert_eq!(restored_topology.exchange("/", name).unwrap().internal_queue, internal_queue);
        assert_eq!(restored_topology.all_queues(), fixture.topology.all_queues());
    }
    for name in ["h", "d"] {
        let delete =
            Command::DeleteExchange { vhost: "/".to_owned(), name: name.to_owned(), if_unused: false };
        let outcome = fixture.apply(delete);
        assert_eq!(outcome.deleted_queues.len(), 1);
        changes.extend(outcome.changes);
    }
    assert!(fixture.topology.all_queues().is_empty());
    let empty = restored(&changes);
    assert!(empty.all_queues().is_empty() && empty.exchange("/", "h").is_none());
}

#[test]
fn internal_queues_are_deleted_with_their_vhost_and_with_auto_deleted_exchanges() {
    let mut fixture = TestTopology::new();
    fixture.apply(with_flag(history_exchange("h", 3), "auto_delete"));
    fixture.apply(queue("q"));
    fixture.apply(bind("h", to_queue("q"), ""));
    let dropped =
        fixture.apply(Command::DeleteQueueById { id: fixture.topology.queue("/", "q").unwrap().id });
    assert_eq!(dropped.queue.map(|queue| queue.name.to_string()).as_deref(), Some("q"));
    assert_eq!(dropped.deleted_queues.len(), 2);
    assert!(fixture.topology.all_queues().is_empty());
    fixture.apply(dedup_exchange("d"));
    let outcome = fixture.apply(Command::DeleteVhost { name: "/".to_owned() });
    assert_eq!(outcome.deleted_queues.len(), 1);
    let internal_queues = outcome.changes.iter().filter(|change| change.key().0.first() == Some(&20));
    assert_eq!(internal_queues.count(), 1);
    assert!(fixture.topology.all_queues().is_empty());
}

#[test]
fn a_history_stores_messages_but_does_not_count_as_a_route() {
    let mut fixture = TestTopology::new();
    let internal_queue = fixture.apply(history_exchange("h", 3)).new_queues[0].target();
    let headers =
        crate::protocol::table::from_field_table(&table(&[("x-recent-history-no-store", Boolean(true))]));
    let not_stored = Properties { headers: Some(&headers), ..Properties::default() };
    let query = RouteQuery { vhost: "/", exchange: "h", keys: &["k"], ..RouteQuery::default() };
    let mut out = Vec::new();
    let route_info = fixture.topology.route(&query, &mut out).unwrap();
    assert_eq!((route_info.history_targets, route_info.is_cacheable, out), (1, false, vec![internal_queue]));
    let mut out = Vec::new();
    let route_info =
        fixture.topology.route(&RouteQuery { properties: Some(&not_stored), ..query }, &mut out).unwrap();
    assert_eq!((route_info.history_targets, out.len()), (0, 0));
    fixture.apply(exchange("x", "fanout"));
    fixture.apply(bind("x", to_exchange("h"), ""));
    let mut out = Vec::new();
    let route_info = fixture.topology.route(&RouteQuery { exchange: "x", ..query }, &mut out).unwrap();
    assert_eq!((route_info.history_targets, out), (1, vec![internal_queue]), "also through another exchange");
}

#[test]
fn a_new_binding_triggers_a_history_replay() {
    let mut fixture = TestTopology::new();
    let internal_queue = fixture.apply(history_exchange("h", 3)).new_queues[0].target();
    fixture.apply(queue("q"));
    fixture.apply(exchange("x", "fanout"));
    let target = fixture.topology.queue("/", "q").unwrap().target();
    let first = fixture.apply(bind("h", to_queue("q"), ""));
    assert_eq!(
        first.history_replay,
        Some(HistoryReplay { internal_queue, target: ReplayTarget::Queue(target.id) })
    );
    assert_eq!(
        fixture.apply(bind("h", to_queue("q"), "")).history_replay,
        None,
        "an existing binding is not new"
    );
    let target = ReplayTarget::Exchange("x".to_owned());
    assert_eq!(
        fixture.apply(bind("h", to_exchange("x"), "")).history_replay,
        Some(HistoryReplay { internal_queue, target })
    );
    fixture.apply(dedup_exchange("d"));
    assert_eq!(fixture.apply(bind("d", to_queue("q"), "")).history_replay, None);
}

#[test]
fn only_the_exchange_that_is_published_to_deduplicates() {
    let mut fixture = TestTopology::new();
    let internal_queue = fixture.apply(dedup_exchange("d")).new_queues[0].target();
    fixture.apply(exchange("x", "fanout"));
    fixture.apply(bind("x", to_exchange("d"), ""));
    fixture.apply(queue("q"));
    fixture.apply(bind("d", to_queue("q"), "#"));
    let dedup_check = |exchange: &str| {
        let query = RouteQuery { vhost: "/", exchange, keys: &["k"], ..RouteQuery::default() };
        let mut out = Vec::new();
        let route_info = fixture.topology.route(&query, &mut out).unwrap();
        assert_eq!(out.len(), 1);
        (
            route_info
                .dedup_check
                .map(|dedup_check| (dedup_check.internal_queue, dedup_check.deduplication.size)),
            route_info.is_cacheable,
        )
    };
    assert_eq!(dedup_check("d"), (Some((internal_queue, 5)), false));
    assert_eq!(dedup_check("x"), (None, true));
    let always = fixture.apply(exchange("always", "x-message-deduplication"));
    assert!(always.new_queues[0].durable);
}

#[test]
fn arguments_are_checked_and_compared() {
    let mut fixture = TestTopology::new();
    let wrong = |value| exchange_with("h", "x-recent-history", table(&[("x-recent-history-length", value)]));
    for (value, text) in [(LongInt(0), "0"), (LongInt(-1), "-1"), (string("many"), "<<\"many\">>")] {
        let expected = format!(
            "Channel 406 PRECONDITION_FAILED - Invalid argument {text}, 'x-recent-history-length' must be a positive \
             integer"
        );
        assert_eq!(fixture.error_of(wrong(value)), expected);
    }
    for (name, value, reason) in [
        (
            "x-message-deduplication",
            string("true"),
            "expected the boolean true or false, got the string 'true'",
        ),
        ("x-cache-size", LongInt(0), "expected an integer from 1 to 1000000, got the integer '0'"),
        (
            "x-cache-ttl",
            string("soon"),
            "expected an integer of milliseconds, from 1 to ten years, got the string 'soon'",
        ),
        ("x-deduplication-header", LongInt(1), "expected a string of at most 255 bytes, got the integer '1'"),
    ] {
        let text = fixture.error_of(exchange_with("d", "direct", table(&[(name, value)])));
        let expected = format!(
            "Channel 406 PRECONDITION_FAILED - invalid arg '{name}' for exchange 'd' in vhost '/': {reason}"
        );
        assert_eq!(text, expected);
    }
    fixture.apply(history_exchange("h", 3));
    fixture.apply(dedup_exchange("d"));
    assert!(
        fixture.error_of(history_exchange("h", 4)).contains("inequivalent arg 'x-recent-history-length'")
    );
    let other = with_flag(
        exchange_with("d", "topic", table(&[("x-message-deduplication", Boolean(true))])),
        "durable",
    );
    assert!(fixture.error_of(other).contains("inequivalent arg 'x-cache-size'"));
}

#[test]
fn an_internal_queue_without_its_exchange_is_rejected() {
    let vhost = Row::Vhost { name: "/".to_owned() };
    let internal_queue =
        Row::InternalQueue { vhost: "/".to_owned(), exchange: "x".to_owned(), id: QueueId(1), home: None };
    assert!(Topology::restore(MailboxLayout::single_node(4), [vhost, internal_queue].into_iter()).is_err());
}
