//! Tests of the memory limit for the objects of a vhost.

use super::*;

const BYTES_MAX: usize = 1 << 20;

/// Applies commands until one is refused. Returns the number of accepted ones.
fn fill(fixture: &mut TestTopology, command: impl Fn(usize) -> Command) -> usize {
    for number in 0..BYTES_MAX / 100 {
        if let Err(error) = fixture.topology.check_request(&command(number), BYTES_MAX) {
            let text = "PRECONDITION_FAILED - the queues, exchanges and bindings in vhost '/' need more than 1048576";
            assert!(error.reply_text().starts_with(text), "{error}");
            return number;
        }
        fixture.apply(command(number));
    }
    panic!("{:?} is not limited", command(0));
}

fn object_bytes(topology: &Topology) -> usize {
    topology.vhost("/").unwrap().object_bytes
}

#[test]
fn each_kind_of_object_is_limited_by_its_size() {
    let count = |command: &dyn Fn(&str) -> Command| {
        let mut fixture = TestTopology::new();
        fixture.apply(queue("q"));
        fill(&mut fixture, |number| command(&format!("{number:04}")))
    };
    let large = || table(&[("x-note", string(&"v".repeat(100_000)))]);
    let delayed = || table(&[("x-delayed-type", string("direct"))]);
    let counts = [
        count(&queue),
        count(&|name| queue_with(name, large())),
        count(&|name| exchange(name, "direct")),
        count(&|name| exchange_with(name, "direct", large())),
        count(&|name| exchange_with(name, "x-delayed-message", delayed())),
        count(&|key| bind("amq.direct", to_queue("q"), key)),
        count(&|key| bind("amq.topic", to_queue("q"), &format!("{key}{}", ".a".repeat(120)))),
        count(&|key| bind_with("amq.headers", to_queue("q"), key, large())),
    ];
    assert_eq!(counts, [255, 5, 510, 5, 138, 2665, 27, 3]);
}

#[test]
fn a_full_vhost_accepts_existing_objects_and_does_not_affect_others() {
    let mut fixture = TestTopology::new();
    let existing = [queue("q"), exchange("e", "topic"), bind("e", to_queue("q"), "k")];
    existing.iter().for_each(|command| drop(fixture.apply(command.clone())));
    fill(&mut fixture, |number| bind("e", to_queue("q"), &number.to_string()));
    fixture.apply(Command::CreateVhost { name: "other".to_owned() });
    let mut elsewhere = queue("new");
    if let Command::DeclareQueue { vhost, .. } = &mut elsewhere {
        "other".clone_into(vhost);
    }
    let others = [elsewhere, with_flag(queue("new"), "passive"), fixture.delete_command("q")];
    for command in existing.iter().chain(&others) {
        fixture.topology.check_request(command, BYTES_MAX).unwrap();
    }
    for command in [queue("new"), exchange("new", "topic"), bind("e", to_queue("q"), "new")] {
        assert!(fixture.topology.check_request(&command, BYTES_MAX).is_err(), "{command:?}");
        // Another node may have a higher limit.
        assert!(fixture.apply(command).created);
    }
}

#[test]
fn the_memory_is_the_same_after_a_restart_and_free_after_deletions() {
    let mut fixture = TestTopology::new();
    let note = || table(&[("x-note", string("v"))]);
    let delayed = table(&[("x-delayed-type", string("topic"))]);
    for command in [
        queue_with("q", note()),
        exchange_with("delayed", "x-delayed-message", delayed),
        exchange_with("noted", "fanout", note()),
        exchange("hash", "x-consistent-hash"),
    ] {
        fixture.apply(with_flag(command, "durable"));
    }
    for source in ["delayed", "noted", "hash", "amq.headers"] {
        fixture.apply(bind(source, to_queue("q"), "1"));
        fixture.apply(bind_with(source, to_queue("q"), "2", note()));
    }
    let rows = fixture.topology.rows().into_iter();
    let restored = Topology::restore(MailboxLayout::single_node(4), rows).unwrap();
    assert_eq!(object_bytes(&restored), object_bytes(&fixture.topology));
    fixture.apply(unbind("hash", to_queue("q"), "1"));
    fixture.apply(delete_exchange("delayed", false));
    fixture.delete_queue("q");
    fixture.apply(delete_exchange("noted", false));
    fixture.apply(delete_exchange("hash", false));
    assert_eq!(object_bytes(&fixture.topology), 0);
}

#[test]
fn shovels_are_limited_but_can_be_replaced() {
    let definition = r#"{"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}"#;
    let put = |number: usize| Command::PutVhostParameter {
        component: crate::shovel::Component::Shovel,
        vhost: "/".to_owned(),
        name: number.to_string(),
        spec: Some(crate::shovel::ParameterSpec { definition: definition.to_owned(), owner: None }),
        expected: None,
    };
    let mut topology = TestTopology::new().topology;
    for number in 0..16 {
        topology.check_request(&put(number), 1 << 20).unwrap();
        topology.apply(put(number)).unwrap();
    }
    assert!(topology.check_request(&put(16), 1 << 20).unwrap_err().text.contains("memory.vhost_bytes"));
    topology.check_request(&put(0), 1).unwrap();
}
