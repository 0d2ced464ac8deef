//! Tests of the links that follow from policies, of the exchange for other sites' links, and of the cluster's name.

use serde_json::{Value, json};
use warren_protocol::json::table_from_json;
use warren_protocol::properties::Properties;

use super::*;
use crate::shovel::{Component, ParameterSpec};

fn fields(value: &Value) -> FieldTable {
    table_from_json(value).unwrap()
}

fn parameter(component: Component, name: &str, value: &Value) -> Command {
    let spec = Some(ParameterSpec { definition: value.to_string(), owner: None });
    Command::PutVhostParameter {
        component,
        vhost: "/".to_owned(),
        name: name.to_owned(),
        spec,
        expected: None,
    }
}

fn policy(definition: &Value) -> Command {
    let spec =
        PolicySpec { pattern: "^[a-z]$".to_owned(), definition: fields(definition), ..PolicySpec::default() };
    Command::SetPolicy { vhost: "/".to_owned(), scope: PolicyScope::User, name: "p".to_owned(), spec }
}

/// Has the exchange `x`, the queue `q`, and objects that are never federated.
fn with_upstreams() -> TestTopology {
    let mut fixture = TestTopology::new();
    for name in ["oslo", "rome"] {
        fixture.apply(parameter(Component::Upstream, name, &json!({"uri": "amqp://far"})));
    }
    let members = json!([{"upstream": "rome", "exchange": "y"}, {"upstream": "rome", "exchange": "z"}, {"upstream": "gone"}]);
    let objects = [
        parameter(Component::UpstreamSet, "south", &members),
        exchange("x", "topic"),
        with_flag(exchange("i", "topic"), "internal"),
        queue("q"),
        with_flag(queue("a"), "auto_delete"),
        with_flag(queue("e"), "exclusive"),
        queue_with("l", fields(&json!({"x-internal-purpose": "federation"}))),
        with_flag(queue_with("s", fields(&json!({"x-queue-type": "stream"}))), "durable"),
    ];
    objects.into_iter().for_each(|command| drop(fixture.apply(command)));
    fixture
}

fn describe(found: &VhostLinks) -> String {
    let links = found
        .links
        .iter()
        .map(|it| format!("{}<{}/{}", it.object(), it.upstream().name(), it.upstream_object()));
    links.collect::<Vec<_>>().join(" ")
}

#[test]
fn each_matching_object_has_a_link_for_each_upstream() {
    let mut fixture = with_upstreams();
    let cases = [
        ("federation-upstream", "oslo", "x<oslo/x q<oslo/q"),
        ("federation-upstream", "gone", ""),
        ("federation-upstream-set", "all", "x<oslo/x x<rome/x q<oslo/q q<rome/q"),
        ("federation-upstream-set", "south", "x<rome/y x<rome/z q<rome/q"),
        ("federation-upstream-pattern", "^r", "x<rome/x q<rome/q"),
    ];
    for (key, value, expected) in cases {
        fixture.apply(policy(&json!({key: value})));
        assert_eq!(describe(&fixture.topology.links("/", usize::MAX)), expected);
    }
    let both = policy(&json!({"federation-upstream": "oslo", "federation-upstream-set": "all"}));
    assert!(fixture.error_of(both).contains("cannot specify"));
}

#[test]
fn a_queue_that_may_drop_its_backlog_fetches_single_messages() {
    let cases = [
        (true, json!({}), 1000),
        (false, json!({}), 1),
        (true, json!({"x-expires": 9}), 1),
        (true, json!({"x-message-ttl": 0}), 1),
    ];
    for (is_durable, arguments, prefetch) in cases {
        let (mut fixture, declaration) = (with_upstreams(), queue_with("z", fields(&arguments)));
        fixture.apply(if is_durable { with_flag(declaration, "durable") } else { declaration });
        fixture.apply(policy(&json!({"federation-upstream": "oslo"})));
        let link = fixture.topology.links("/", usize::MAX).links.pop().unwrap();
        assert_eq!(link.into_shovel("paris", None).settings().prefetch, prefetch, "{arguments}");
    }
}

#[test]
fn links_above_the_limit_are_left_out_but_do_not_count_as_removed() {
    let mut fixture = with_upstreams();
    fixture.apply(policy(&json!({"federation-upstream-set": "all"})));
    let found = fixture.topology.links("/", 100 << 10);
    assert_eq!((&*describe(&found), found.is_cut_off), ("x<oslo/x", true));
    assert_eq!(fixture.topology.links_of_exchange("/", "x").len(), 2);
}

#[test]
fn the_name_of_the_cluster_stays_while_exchanges_are_federated() {
    let mut fixture = with_upstreams();
    for name in ["generated", "first"] {
        fixture.apply(Command::SetDefaultClusterName { name: name.to_owned() });
    }
    let restored =
        Topology::restore(MailboxLayout::single_node(4), fixture.topology.rows().into_iter()).unwrap();
    assert_eq!(restored.cluster_name().as_deref(), Some("first"));
    let rename = |name: &str| Command::PutParameter {
        name: CLUSTER_NAME.to_owned(),
        value: Some(json!(name).to_string()),
    };
    fixture.topology.check_request(&rename("paris"), usize::MAX).unwrap();
    fixture.apply(policy(&json!({"federation-upstream": "oslo"})));
    assert!(fixture.error_of(rename("paris")).contains("while exchange 'x' in vhost '/' is federated"));
    fixture.topology.check_request(&rename("first"), usize::MAX).unwrap();
    let configured = Command::SetDefaultClusterName { name: "paris".to_owned() };
    assert!(fixture.error_of(configured).contains("is federated"));
}

#[test]
fn the_exchange_of_a_link_holds_back_what_has_made_its_hops_or_has_been_downstream() {
    let mut fixture = TestTopology::new();
    assert!(
        fixture.error_of(exchange("f", "x-federation-upstream")).ends_with("Argument x-max-hops missing")
    );
    let arguments =
        fields(&json!({"x-max-hops": 2, "x-downstream-name": "paris", "x-downstream-vhost": "shop"}));
    for command in
        [exchange_with("f", "x-federation-upstream", arguments), queue("q"), bind("f", to_queue("q"), "")]
    {
        fixture.apply(command);
    }
    let site = |name: &str, vhost: &str| json!({"cluster-name": name, "vhost": vhost});
    let cases = [
        (json!("nonsense"), true),
        (json!([site("oslo", "shop")]), true),
        (json!([site("paris", "other")]), true),
        (json!([site("paris", "shop")]), false),
        (json!([site("oslo", "shop"), site("rome", "shop")]), false),
    ];
    for (path, passes) in cases {
        let headers = warren_protocol::table::from_field_table(&fields(&json!({"x-received-from": path})));
        let properties = Properties { headers: Some(&headers), ..Properties::default() };
        let query = RouteQuery {
            vhost: "/",
            exchange: "f",
            keys: &["k"],
            properties: Some(&properties),
            ..RouteQuery::default()
        };
        let mut targets = Vec::new();
        let routed = fixture.topology.route(&query, &mut targets).unwrap();
        assert_eq!(
            (targets.len(), routed.is_held_back, routed.is_cacheable),
            (passes.into(), !passes, false),
            "{path}"
        );
    }
}
