//! Tests of routing through several exchanges. Matching within one exchange is tested in `broker::exchange`.

use warren_protocol::properties::Properties;

use super::*;

#[test]
fn the_default_exchange_routes_by_queue_name() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    assert_eq!(fixture.targets("", "q"), ["q"]);
    assert!(fixture.targets("", "none").is_empty());
}

#[test]
fn a_queue_receives_a_message_once() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    fixture.apply(queue("r"));
    for key in ["a.b", "a.*", "#"] {
        fixture.apply(bind("amq.topic", to_queue("q"), key));
    }
    fixture.apply(bind("amq.topic", to_queue("r"), "#.b"));
    assert_eq!(fixture.targets("amq.topic", "a.b"), ["q", "r"]);
    let query =
        RouteQuery { vhost: "/", exchange: "", keys: &["q", "r", "q", "none"], ..RouteQuery::default() };
    assert_eq!(fixture.route(&query).unwrap(), ["q", "r"]);
}

#[test]
fn additional_keys_are_routed() {
    let mut fixture = TestTopology::new();
    for name in ["q", "r", "s"] {
        fixture.apply(queue(name));
        fixture.apply(bind("amq.direct", to_queue(name), name));
    }
    let query = RouteQuery { vhost: "/", exchange: "amq.direct", keys: &["q", "s"], ..RouteQuery::default() };
    assert_eq!(fixture.route(&query).unwrap(), ["q", "s"]);
}

#[test]
fn targets_are_appended() {
    let mut fixture = TestTopology::new();
    let q = fixture.apply(queue("q")).queue.unwrap().target();
    fixture.apply(bind("amq.topic", to_queue("q"), "#"));
    fixture.apply(bind("amq.topic", to_queue("q"), "a"));
    let mut out = vec![q];
    let query = RouteQuery { vhost: "/", exchange: "amq.topic", keys: &["a"], ..RouteQuery::default() };
    fixture.topology.route(&query, &mut out).unwrap();
    assert_eq!(out, [q, q]);
}

#[test]
fn cycles_end() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    for name in ["a", "b"] {
        fixture.apply(exchange(name, "fanout"));
        fixture.apply(bind(name, to_queue("q"), ""));
    }
    fixture.apply(bind("a", to_exchange("b"), ""));
    fixture.apply(bind("b", to_exchange("a"), ""));
    assert_eq!(fixture.targets("a", "k"), ["q"]);
}

#[test]
fn unroutable_messages_go_to_the_alternate_exchange() {
    let mut fixture = TestTopology::new();
    let with_alternate =
        |name, other| exchange_with(name, "direct", table(&[("alternate-exchange", string(other))]));
    fixture.apply(queue("q"));
    fixture.apply(queue("k"));
    fixture.apply(with_alternate("a", "b"));
    assert!(fixture.targets("a", "k").is_empty(), "a missing alternate exchange is ignored");
    fixture.apply(with_alternate("b", "a"));
    assert!(fixture.targets("a", "k").is_empty(), "a cycle ends");
    fixture.apply(bind("b", to_queue("q"), "k"));
    assert_eq!(fixture.targets("a", "k"), ["q"]);
    fixture.apply(exchange("nowhere", "fanout"));
    fixture.apply(bind("a", to_exchange("nowhere"), "k"));
    assert!(fixture.targets("a", "k").is_empty(), "a binding matched, although no queue is reached");
    fixture.apply(with_alternate("to-default", ""));
    assert_eq!(fixture.targets("to-default", "k"), ["k"]);
}

#[test]
fn internal_exchanges_accept_only_exchanges_and_dead_letters() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    fixture.apply(with_flag(exchange("i", "fanout"), "internal"));
    fixture.apply(bind("i", to_queue("q"), ""));
    fixture.apply(bind("amq.fanout", to_exchange("i"), ""));
    assert_eq!(fixture.targets("amq.fanout", ""), ["q"]);
    let query = RouteQuery { vhost: "/", exchange: "i", keys: &[""], ..RouteQuery::default() };
    assert_eq!(fixture.route(&query), Err(RouteError::InternalExchange));
    let mut out = Vec::new();
    assert!(fixture.topology.route(&RouteQuery { allow_internal: true, ..query }, &mut out).is_ok());
    assert_eq!(out.len(), 1);
    let missing = RouteQuery { exchange: "nox", ..query };
    assert_eq!(fixture.route(&missing), Err(RouteError::NoExchange));
}

#[test]
fn only_headers_make_a_route_uncacheable() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    fixture.apply(bind_with("amq.headers", to_queue("q"), "", table(&[("a", AMQPValue::LongInt(1))])));
    fixture.apply(bind("amq.fanout", to_exchange("amq.headers"), ""));
    let headers = warren_protocol::table::from_field_table(&table(&[("a", AMQPValue::ShortShortInt(1))]));
    let cacheable = |exchange, headers| {
        let properties = Some(&Properties { headers, ..Properties::default() });
        let query = RouteQuery { vhost: "/", exchange, keys: &["k"], properties, ..RouteQuery::default() };
        let mut out = Vec::new();
        (fixture.topology.route(&query, &mut out).unwrap().is_cacheable, out.len())
    };
    assert_eq!(cacheable("amq.direct", Some(&headers)), (true, 0));
    assert_eq!(cacheable("amq.headers", Some(&headers)), (false, 1));
    assert_eq!(cacheable("amq.fanout", Some(&headers)), (false, 1));
    assert_eq!(cacheable("amq.fanout", None), (false, 0));
}

#[test]
fn the_version_increases_with_every_change_of_routes() {
    let mut fixture = TestTopology::new();
    fixture.apply(Command::CreateVhost { name: "other".to_owned() });
    let mut version = fixture.topology.version();
    let delete_queue = Command::DeleteQueueById { id: crate::ids::QueueId(1) };
    let commands = [
        queue("q"),
        exchange("e", "direct"),
        bind("e", to_queue("q"), "k"),
        unbind("e", to_queue("q"), "k"),
        delete_exchange("e", false),
        delete_queue.clone(),
    ];
    for command in commands {
        fixture.apply(command.clone());
        assert!(fixture.topology.version() > version, "{command:?}");
        let is_unchanged = |vhost| fixture.topology.is_unchanged_since(vhost, version);
        assert!(!is_unchanged("/") && is_unchanged("other"), "{command:?}");
        version = fixture.topology.version();
    }
    fixture.apply(delete_queue);
    assert_eq!(fixture.topology.version(), version);
}
