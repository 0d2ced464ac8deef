//! Tests of policies, default queue types and limits.

use proptest::prelude::*;

use crate::arguments::Overflow;
use crate::policy::{PolicyScope, PolicySpec};

use super::*;

fn set(name: &str, pattern: &str, priority: i64, pairs: &[(&str, AMQPValue)]) -> Command {
    let spec = PolicySpec {
        pattern: pattern.to_owned(),
        apply_to: String::new(),
        priority,
        definition: table(pairs),
    };
    Command::SetPolicy { vhost: "/".to_owned(), scope: PolicyScope::User, name: name.to_owned(), spec }
}

fn only_for(apply_to: &str, command: Command) -> Command {
    match command {
        Command::SetPolicy { vhost, scope, name, spec } => {
            let spec = PolicySpec { apply_to: apply_to.to_owned(), ..spec };
            Command::SetPolicy { vhost, scope, name, spec }
        }
        other => panic!("{other:?}"),
    }
}

fn operator(command: Command) -> Command {
    match command {
        Command::SetPolicy { vhost, name, spec, .. } => {
            Command::SetPolicy { vhost, scope: PolicyScope::Operator, name, spec }
        }
        Command::ClearPolicy { vhost, name, .. } => {
            Command::ClearPolicy { vhost, scope: PolicyScope::Operator, name }
        }
        other => panic!("{other:?}"),
    }
}

fn clear(name: &str) -> Command {
    Command::ClearPolicy { vhost: "/".to_owned(), scope: PolicyScope::User, name: name.to_owned() }
}

fn int(number: i64) -> AMQPValue {
    AMQPValue::LongLongInt(number)
}

fn max_length(fixture: &TestTopology, name: &str) -> Option<u64> {
    fixture.topology.queue("/", name).unwrap().settings.max_length
}

#[test]
fn policies_take_effect_immediately_and_can_be_undone() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("orders"));
    fixture.apply(queue("other"));
    let outcome = fixture.apply(set("p", "^ord", 0, &[("max-length", int(5))]));
    assert!(outcome.created);
    let changed: Vec<_> = outcome.changed_queues.iter().map(|queue| queue.name.to_string()).collect();
    assert_eq!(changed, ["orders"]);
    assert_eq!((max_length(&fixture, "orders"), max_length(&fixture, "other")), (Some(5), None));
    fixture.apply(queue("ordinary"));
    assert_eq!(max_length(&fixture, "ordinary"), Some(5), "at declare too");
    let again = fixture.apply(set("p", "^ord", 0, &[("max-length", int(6))]));
    assert!(!again.created);
    assert_eq!(again.changed_queues.len(), 2);
    let same = fixture.apply(set("p", "^ord", 0, &[("max-length", int(6))]));
    assert!(same.changed_queues.is_empty(), "no settings have changed");
    fixture.apply(clear("p"));
    assert_eq!((max_length(&fixture, "orders"), max_length(&fixture, "ordinary")), (None, None));
    assert!(fixture.topology.queue("/", "orders").unwrap().effective_policy.is_none());
    assert_eq!(fixture.error_of(clear("p")), "Channel 404 NOT_FOUND - no policy 'p' in vhost '/'");
}

#[test]
fn only_the_policy_with_the_highest_priority_applies() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    fixture.apply(set("low", "", 0, &[("max-length", int(5)), ("message-ttl", int(1))]));
    fixture.apply(set("high", "", 1, &[("max-length", int(9))]));
    let entry = fixture.topology.queue("/", "q").unwrap();
    assert_eq!((entry.settings.max_length, entry.settings.message_ttl_ms), (Some(9), None));
    fixture.apply(clear("high"));
    assert_eq!(max_length(&fixture, "q"), Some(5));
}

#[test]
fn arguments_override_policies_but_the_lower_limit_applies() {
    let mut fixture = TestTopology::new();
    let arguments = table(&[
        ("x-max-length", int(5)),
        ("x-message-ttl", int(50)),
        ("x-overflow", string("reject-publish")),
        ("x-dead-letter-exchange", string("mine")),
    ]);
    fixture.apply(queue_with("q", arguments.clone()));
    let definition = [
        ("max-length", int(9)),
        ("message-ttl", int(20)),
        ("overflow", string("drop-head")),
        ("dead-letter-exchange", string("theirs")),
        ("dead-letter-routing-key", string("k")),
    ];
    fixture.apply(set("p", "", 0, &definition));
    let settings = fixture.topology.queue("/", "q").unwrap().settings.clone();
    assert_eq!((settings.max_length, settings.message_ttl_ms), (Some(5), Some(20)));
    assert_eq!(settings.overflow, Overflow::RejectPublish);
    assert_eq!(settings.dead_letter_exchange.as_deref(), Some("mine"));
    assert_eq!(settings.dead_letter_routing_key.as_deref(), Some("k"));
    assert!(!fixture.apply(queue_with("q", arguments)).created, "only arguments are compared");
}

#[test]
fn the_lower_delivery_limit_applies_unless_one_is_unlimited() {
    let mut fixture = TestTopology::new();
    let limit_of = |fixture: &TestTopology, name: &str| {
        fixture.topology.queue("/", name).unwrap().settings.delivery_limit
    };
    fixture.apply(queue_with("five", table(&[("x-delivery-limit", int(5))])));
    fixture.apply(with_flag(queue_with("quorum", table(&[("x-queue-type", string("quorum"))])), "durable"));
    for (limit, five, quorum) in [(-1, 5, u64::MAX), (3, 3, 3)] {
        let policy = |name| set(name, "", 0, &[("delivery-limit", int(limit))]);
        fixture.apply(policy("p"));
        assert_eq!((limit_of(&fixture, "five"), limit_of(&fixture, "quorum")), (Some(5), Some(quorum)));
        fixture.apply(only_for("classic_queues", policy("c")));
        assert_eq!((limit_of(&fixture, "five"), limit_of(&fixture, "quorum")), (Some(five), Some(quorum)));
        fixture.apply(clear("c"));
    }
    fixture.apply(clear("p"));
    assert_eq!((limit_of(&fixture, "five"), limit_of(&fixture, "quorum")), (Some(5), Some(20)));
}

#[test]
fn a_policy_can_set_the_alternate_exchange() {
    let mut fixture = TestTopology::new();
    fixture.apply(exchange("e", "direct"));
    fixture.apply(queue("q"));
    fixture.apply(bind("amq.fanout", to_queue("q"), ""));
    let before = fixture.topology.version();
    fixture.apply(set("p", "^e$", 0, &[("alternate-exchange", string("amq.fanout"))]));
    assert!(fixture.topology.version() > before, "cached routes are invalid");
    assert_eq!(fixture.targets("e", "k"), ["q"]);
    fixture.apply(clear("p"));
    assert!(fixture.targets("e", "k").is_empty());
    fixture.apply(set("p", "^f$", 0, &[("alternate-exchange", string("amq.fanout"))]));
    fixture.apply(exchange("f", "direct"));
    assert_eq!(fixture.targets("f", "k"), ["q"], "at declare too");
}

#[test]
fn an_invalid_policy_changes_nothing() {
    let mut fixture = TestTopology::new();
    let refused = fixture.error_of(set("p", "", 0, &[("message-ttl", int(-1))]));
    assert_eq!(refused, "Channel 406 PRECONDITION_FAILED - -1 is not a valid message TTL");
    let elsewhere =
        Command::ClearPolicy { vhost: "gone".to_owned(), scope: PolicyScope::User, name: "p".to_owned() };
    assert_eq!(fixture.error_of(elsewhere), "Connection 530 NOT_ALLOWED - vhost gone not found");
    assert!(fixture.topology.policies("/", PolicyScope::User).is_empty());
}

fn describe(default: Option<&str>) -> Command {
    Command::UpdateVhostMetadata {
        name: "/".to_owned(),
        description: "all".to_owned(),
        tags: "a,b".to_owned(),
        default_queue_type: default.map(str::to_owned),
    }
}

#[test]
fn the_default_queue_type_applies_to_queues_that_support_it() {
    let mut fixture = TestTopology::new();
    fixture.apply(describe(Some("quorum")));
    let type_of = |fixture: &TestTopology, name: &str| {
        fixture.topology.queue("/", name).unwrap().settings.queue_type.name()
    };
    fixture.apply(with_flag(queue("durable"), "durable"));
    fixture.apply(queue("transient"));
    fixture.apply(with_flag(with_flag(queue("exclusive"), "durable"), "exclusive"));
    fixture.apply(with_flag(queue_with("said", table(&[("x-queue-type", string("classic"))])), "durable"));
    assert_eq!(type_of(&fixture, "durable"), "quorum");
    for name in ["transient", "exclusive", "said"] {
        assert_eq!(type_of(&fixture, name), "classic", "{name}");
    }
    assert!(
        !fixture.apply(with_flag(queue("durable"), "durable")).created,
        "the default also applies when redeclaring"
    );
    let refused = fixture.error_of(describe(Some("stack")));
    assert_eq!(refused, "Channel 406 PRECONDITION_FAILED - unsupported queue type 'stack'");
}

#[test]
fn the_number_of_queues_in_a_vhost_is_limited() {
    let mut fixture = TestTopology::new();
    let limit = |max_queues| Command::SetVhostLimits {
        name: "/".to_owned(),
        limits: VhostLimits { max_queues, ..VhostLimits::default() },
    };
    fixture.apply(limit(Some(1)));
    fixture.apply(queue("one"));
    let expected = "Channel 406 PRECONDITION_FAILED - cannot declare queue 'two': queue limit in vhost '/' (1) is reached";
    assert_eq!(fixture.error_of(queue("two")), expected);
    assert!(!fixture.apply(queue("one")).created, "an existing queue may be redeclared");
    fixture.apply(limit(None));
    fixture.apply(queue("two"));
}

fn keep(rows: &mut BTreeMap<RowKey, Vec<u8>>, outcome: Outcome) {
    for change in outcome.changes {
        match change {
            Change::Put(row) => drop(rows.insert(row.key(), row.value())),
            Change::Delete(key) => drop(rows.remove(&key)),
        }
    }
}

#[test]
fn policies_defaults_and_limits_are_restored() {
    let mut fixture = TestTopology::new();
    let mut rows = BTreeMap::new();
    let user_limits = UserLimits { max_connections: Some(3), max_channels: None };
    let vhost_limits = VhostLimits { max_connections: None, max_queues: Some(7), max_stored_bytes: Some(8) };
    let user = Command::PutUser { name: "u".to_owned(), password_hash: "h".to_owned(), tags: "t".to_owned() };
    let vhost = Change::Put(Row::Vhost { name: "/".to_owned() });
    keep(&mut rows, Outcome { changes: vec![vhost], ..Outcome::default() });
    for command in [
        with_flag(queue("q"), "durable"),
        with_flag(exchange("e", "direct"), "durable"),
        user.clone(),
        set("p", "^q", -3, &[("max-length", int(4))]),
        set("gone", "", 9, &[("max-length", int(1))]),
        clear("gone"),
        operator(set("p", "", 0, &[("max-length", int(2))])),
        set("x", "^e", 0, &[("alternate-exchange", string("amq.fanout"))]),
        describe(Some("quorum")),
        Command::SetVhostLimits { name: "/".to_owned(), limits: vhost_limits },
        Command::SetUserLimits { name: "u".to_owned(), limits: user_limits },
        user,
    ] {
        keep(&mut rows, fixture.apply(command));
    }
    let read = rows.iter().map(|(key, value)| Row::decode(&key.0, value).unwrap());
    let restored = Topology::restore(MailboxLayout::single_node(4), read).unwrap();
    let queue = restored.queue("/", "q").unwrap();
    assert_eq!(queue.settings.max_length, Some(2));
    assert_eq!(queue.effective_policy, fixture.topology.queue("/", "q").unwrap().effective_policy);
    assert_eq!(restored.exchange("/", "e").unwrap().alternate.as_deref(), Some("amq.fanout"));
    assert_eq!(restored.vhost_settings("/"), fixture.topology.vhost_settings("/"));
    assert_eq!(restored.user("u").unwrap().limits, user_limits);
    for scope in [PolicyScope::User, PolicyScope::Operator] {
        assert_eq!(restored.policies("/", scope), fixture.topology.policies("/", scope));
    }
    for command in
        [Command::DeleteUser { name: "u".to_owned() }, Command::DeleteVhost { name: "/".to_owned() }]
    {
        keep(&mut rows, fixture.apply(command));
    }
    let left: Vec<_> = rows.keys().map(|key| key.0[0]).collect();
    assert_eq!(left, [1], "only the counter remains");
}

#[test]
fn names_are_matched_without_changing_the_topology() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    let TestTopology { topology } = &mut fixture;
    topology.apply_from(1, set("p", "^q", 0, &[("max-length", int(5))])).unwrap();
    assert!(topology.has_new_policies());
    let max_length = |topology: &Topology| topology.queue("/", "q").unwrap().settings.max_length;
    assert_eq!(max_length(topology), None);
    assert_eq!(topology.apply_policies().len(), 1);
    assert_eq!((max_length(topology), topology.has_new_policies()), (Some(5), false));
}

#[test]
fn names_that_do_not_fit_into_a_message_are_refused() {
    let (mut fixture, long) = (TestTopology::new(), "k".repeat(256));
    let not_utf_8 = AMQPValue::LongString(vec![0xff; 100].into());
    let arguments =
        table(&[("x-dead-letter-exchange", string("")), ("x-dead-letter-routing-key", not_utf_8)]);
    for command in [
        set("p", "", 0, &[("dead-letter-routing-key", string(&long))]),
        queue_with("q", arguments),
        queue(&long),
        exchange(&long, "fanout"),
    ] {
        let error = fixture.error_of(command);
        assert!(error.contains("406") && error.contains("the limit is 255"), "{error}");
    }
}

#[test]
fn the_memory_for_policies_is_limited() {
    let mut fixture = TestTopology::new();
    let key = |bytes: usize| [("dead-letter-exchange", string(&"k".repeat(bytes)))];
    for command in [set("p", "", 0, &key(10_000)), set(&"p".repeat(10_000), "", 0, &key(1))] {
        let error = fixture.error_of(command);
        assert!(error.contains("name and definition of a policy must not exceed"), "{error}");
    }
    // Each counts as 7.3 MiB.
    let large = |name: &str| set(name, "[a-z]{7500}", 0, &key(255));
    for number in 0..8 {
        fixture.apply(large(&format!("p{number}")));
    }
    let error = fixture.error_of(large("p8"));
    assert!(error.contains("the policies in vhost '/' need more than"), "{error}");
    fixture.apply(large("p0"));
    fixture.apply(operator(set("p8", "[a-z]{7500}", 0, &[("max-length", int(1))])));
    fixture.apply(clear("p0"));
    fixture.apply(large("p8"));
}

#[test]
fn policies_for_100_000_queues_are_fast() {
    let mut fixture = TestTopology::new();
    for n in 0..100_000 {
        fixture.apply(queue(&format!("service.{}.events.{n}", n % 100)));
    }
    for n in 0..9 {
        fixture.apply(set(&format!("p{n}"), &format!(r"^team\.{n}\."), n, &[("max-length", int(n))]));
    }
    let outcome = fixture.apply(set("last", r"^service\.\d+\.events", 100, &[("max-length", int(10))]));
    assert_eq!(outcome.changed_queues.len(), 100_000);
}

#[test]
fn a_large_pattern_is_refused() {
    let command = set("p", "(a{400}){400}", 0, &[("max-length", int(5))]);
    assert!(TestTopology::new().error_of(command).contains("pattern needs too much memory"));
}

#[test]
fn a_change_does_not_match_the_other_policies_again() {
    let mut fixture = TestTopology::new();
    fixture.apply(set("old", "^q", 0, &[("max-length", int(1))]));
    fixture.apply(with_flag(queue("q"), "durable"));
    let restored = Topology::restore(MailboxLayout::single_node(4), fixture.topology.rows().into_iter());
    for mut topology in [fixture.topology, restored.unwrap()] {
        // The queue would get its policy back if that were matched again.
        let queue = topology.vhost_mut("/").unwrap().queues.get_mut("q").unwrap();
        Arc::make_mut(queue).effective_policy = None;
        for command in [set("new", "^other", 0, &[("max-length", int(2))]), clear("new")] {
            topology.apply(command).unwrap();
            assert_eq!(topology.queue("/", "q").unwrap().effective_policy, None);
        }
    }
}

proptest! {
    #[test]
    fn changes_give_the_same_policies_as_matching_all(
        steps in prop::collection::vec((0..4_u8, 0..4_usize, 0..4_usize, 0..3_i64, any::<[bool; 2]>()), 1..40),
    ) {
        let (names, patterns) = (["a", "ab", "b", "c"], ["", "a", "b", "^.$"]);
        let TestTopology { mut topology } = TestTopology::new();
        for (action, name, pattern, priority, [is_operator, ends_entry]) in steps {
            let in_scope = |command| if is_operator { operator(command) } else { command };
            let command = match action {
                0 => queue(names[name]),
                1 => in_scope(clear(names[name])),
                _ => in_scope(set(names[name], patterns[pattern], priority, &[("max-length", int(1))])),
            };
            // The policy to clear may not exist.
            let _ = topology.apply_from(1, command);
            // In a cluster, policies are applied after several commands.
            if !ends_entry {
                continue;
            }
            topology.apply_policies();
            for scope in [PolicyScope::User, PolicyScope::Operator] {
                let (policies, objects) = topology.policy_matches("/", scope);
                for object in objects {
                    prop_assert_eq!(object.policy.as_ref(), policies.find(object.kind, &object.name));
                }
            }
        }
    }
}

/// Returns the problems of a queue with these arguments under a policy, on a single node.
fn problems(arguments: &[(&str, AMQPValue)], definition: &[(&str, AMQPValue)]) -> String {
    let mut fixture = TestTopology::new();
    fixture.apply(set("p", "", 0, definition));
    let queue = fixture.apply(with_flag(queue_with("q", table(arguments)), "durable")).queue.unwrap();
    let mut all = queue.policy_problems(None);
    all.extend(queue.excluded_policy(PolicyScope::User, &fixture.topology.policies("/", PolicyScope::User)));
    all.join(" ")
}

#[test]
fn a_queue_names_the_policy_keys_that_have_no_effect_on_it() {
    let int = AMQPValue::LongInt;
    let quorum = || vec![("x-queue-type", string("quorum"))];
    let cases = [
        (vec![], ("ha-mode", string("all")), "not in a cluster"),
        (vec![], ("ha-sync-mode", string("manual")), "synchronise"),
        (vec![], ("ha-sync-mode", string("automatic")), ""),
        (vec![], ("queue-mode", string("lazy")), "move to disk"),
        (vec![], ("federation-upstream", string("u")), ""),
        (
            vec![("x-single-active-consumer", AMQPValue::Boolean(true))],
            ("federation-upstream", string("u")),
            "order",
        ),
        (vec![("x-delivery-rate", int(5))], ("federation-upstream", string("u")), "limits on deliveries"),
        (
            vec![("x-message-deduplication", AMQPValue::Boolean(true))],
            ("federation-upstream", string("u")),
            "would drop",
        ),
        (vec![], ("alternate-exchange", string("x")), "applies to exchanges"),
        (vec![], ("dead-letter-routing-key", string("k")), "needs a dead-letter exchange"),
        (vec![], ("overflow", string("reject-publish")), "needs max-length"),
        (vec![], ("delivery-limit", int(3)), "does not apply at all"),
        (quorum(), ("ha-mode", string("all")), ""),
        (quorum(), ("target-group-size", int(3)), "has 1 replica."),
        (vec![("x-max-priority", int(3))], ("tenant-header", string("t")), "without x-max-priority"),
        (vec![("x-max-length", int(5))], ("max-length", int(9)), "'x-max-length' takes precedence"),
        (vec![("x-max-length", int(5))], ("max-length", AMQPValue::LongLongInt(5)), ""),
        (vec![("x-max-length", int(5))], ("max-length", int(2)), ""),
        (vec![("x-dead-letter-exchange", string("a"))], ("dead-letter-exchange", string("b")), "precedence"),
        (vec![("x-tenant-property", string("app_id"))], ("tenant-header", string("t")), "precedence"),
    ];
    for (arguments, setting, expected) in cases {
        let (key, found) = (setting.0, problems(&arguments, &[setting]));
        let is_right = found.contains(expected) && found.contains(&format!("'{key}'"));
        assert!(if expected.is_empty() { found.is_empty() } else { is_right }, "{key}: {found}");
    }
}

#[test]
fn an_operator_policy_has_problems_only_where_its_bounds_do_not_hold() {
    let mut fixture = TestTopology::new();
    let int = AMQPValue::LongInt;
    fixture.apply(set("p", "", 0, &[("expires", int(9000))]));
    let bounds = [("expires", int(5000)), ("max-length", int(9)), ("ha-mode", string("all"))];
    fixture.apply(operator(set("cap", "", 0, &bounds)));
    let declare = with_flag(queue_with("q", table(&[("x-max-length", int(5))])), "exclusive");
    assert_eq!(
        fixture.apply(declare).queue.unwrap().policy_problems(Some(1)),
        [
            "'expires' of policy 'p' has no effect. Operator policy 'cap' takes precedence.",
            "'ha-mode' has no effect. Exclusive queues are never replicated.",
        ]
    );
}
