//! Tests of changed arguments, and of relaxed redeclarations.

use super::*;

const TTL: &str = "x-message-ttl";

fn ttl(ms: i64) -> FieldTable {
    table(&[(TTL, AMQPValue::LongLongInt(ms))])
}

fn durable(arguments: FieldTable) -> Command {
    with_flag(queue_with("q", arguments), "durable")
}

impl TestTopology {
    fn with_queue(arguments: FieldTable) -> Self {
        let mut fixture = Self::new();
        fixture.apply(durable(arguments));
        fixture
    }

    fn entry(&self) -> &Arc<QueueEntry> {
        self.topology.queue("/", "q").unwrap()
    }

    fn alter_command(&self, patch: &FieldTable) -> Command {
        Alteration::new(self.entry(), patch).unwrap().command(false)
    }

    fn accepted_ttls(&mut self) -> Vec<i64> {
        (1..=3).filter(|ms| self.topology.apply(durable(ttl(*ms))).is_ok()).collect()
    }
}

#[test]
fn a_queue_accepts_its_current_and_its_previous_arguments() {
    let mut fixture = TestTopology::with_queue(ttl(1));
    for (ms, accepted) in [(2, [1, 2]), (2, [1, 2]), (3, [2, 3]), (2, [2, 3])] {
        fixture.apply(fixture.alter_command(&ttl(ms)));
        assert_eq!(fixture.accepted_ttls(), accepted);
        assert_eq!(fixture.entry().settings.message_ttl_ms, Some(ms.unsigned_abs()));
    }
    let text = fixture.error_of(durable(ttl(1)));
    assert!(text.ends_with("for queue 'q' in vhost '/': received '1' but current is '2'"), "{text}");
    let restored = Topology::restore(MailboxLayout::single_node(4), fixture.topology.rows().into_iter());
    assert_eq!(TestTopology { topology: restored.unwrap() }.entry(), fixture.entry());
    fixture.apply(Alteration::new(fixture.entry(), &table(&[])).unwrap().command(true));
    assert_eq!(fixture.accepted_ttls(), [2]);
}

#[test]
fn a_change_fails_if_another_one_has_come_first() {
    let mut fixture = TestTopology::with_queue(ttl(1));
    let [first, second] = [2, 3].map(|ms| fixture.alter_command(&ttl(ms)));
    fixture.apply(first.clone());
    assert!(fixture.error_of(second).ends_with("has just been changed by another request; try again"));
    assert!(fixture.apply(first).changes.is_empty(), "a repetition has no effect");
}

#[test]
fn refused_changes_name_the_reason() {
    let mut fixture = TestTopology::with_queue(ttl(1));
    let definition = table(&[("overflow", string("reject-publish")), ("message-ttl", AMQPValue::LongInt(5))]);
    let spec = PolicySpec { pattern: "q".to_owned(), apply_to: "queues".to_owned(), priority: 0, definition };
    fixture.apply(Command::SetPolicy {
        vhost: "/".into(),
        scope: PolicyScope::Operator,
        name: "cap".into(),
        spec,
    });
    for (name, value, reason) in [
        ("x-queue-type", string("quorum"), "keeps its type"),
        ("x-max-priority", AMQPValue::LongInt(5), "warren move"),
        ("x-mesage-ttl", AMQPValue::Void, "no such argument"),
        ("x-overflow", string("drop-head"), "operator policy"),
        (TTL, AMQPValue::LongInt(-1), "{value_negative,-1}"),
    ] {
        let text = Alteration::new(fixture.entry(), &table(&[(name, value)])).unwrap_err().text;
        assert!(text.contains(reason), "{text}");
    }
    let alteration = Alteration::new(fixture.entry(), &ttl(9)).unwrap();
    assert_eq!(alteration.after.settings.message_ttl_ms, Some(5));
    let sentence = "Operator policy 'cap' sets message-ttl to 5, which applies instead of x-message-ttl.";
    assert_eq!(alteration.overriding_policies(), [sentence]);
    assert!(fixture.topology.check_request(&fixture.alter_command(&ttl(2)), 1).is_err(), "the vhost is full");
}

#[test]
fn the_hint_has_the_command_that_fits_the_declaration() {
    let timeout = ("x-consumer-timeout", AMQPValue::LongInt(5));
    let mut fixture = TestTopology::with_queue(table(&[(TTL, AMQPValue::LongInt(1)), timeout]));
    let exchange = "x-dead-letter-exchange";
    for (name, value, end) in [
        (
            exchange,
            string("a b"),
            "`warren alter queue q --remove=x-message-ttl --argument='x-dead-letter-exchange=a b'`",
        ),
        // The log would change the quoting of these values.
        (exchange, string("a';rm x;#"), "`warren alter queue`"),
        (exchange, string("7"), "`warren alter queue`"),
        ("x-max-priority", AMQPValue::LongInt(5), "move the messages with `warren move`"),
    ] {
        let hint = fixture.topology.apply(durable(table(&[(name, value)]))).unwrap_err().hint.unwrap();
        assert!(hint.ends_with(end), "{hint}");
    }
}

#[test]
fn with_relaxed_checks_a_quorum_queue_accepts_a_classic_declaration() {
    let limit = ("x-delivery-limit", AMQPValue::LongInt(5));
    let mut fixture = TestTopology::with_queue(table(&[
        ("x-queue-type", string("quorum")),
        (TTL, AMQPValue::LongInt(1)),
        limit,
    ]));
    for (ms, relaxed, is_accepted) in [(1, true, true), (2, true, false), (1, false, false)] {
        let mut declare = queue_with("q", ttl(ms));
        let Command::DeclareQueue { is_relaxed, .. } = &mut declare else { unreachable!() };
        *is_relaxed = relaxed;
        assert_eq!(fixture.topology.apply(declare).is_ok(), is_accepted, "{ms} {relaxed}");
    }
}
