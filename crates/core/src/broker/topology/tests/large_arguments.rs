//! Tests of the memory limit for arguments.

use super::*;

#[test]
fn large_arguments_are_limited_in_each_vhost() {
    let mut fixture = TestTopology::new();
    let large = |mib: usize| table(&[("x-note", string(&"v".repeat(mib << 20)))]);
    for number in 0..7 {
        fixture.apply(queue_with(&format!("q{number}"), large(8)));
    }
    for command in [
        queue_with("q7", large(8)),
        exchange_with("e", "direct", large(8)),
        bind_with("amq.headers", to_queue("q0"), "", large(2)),
    ] {
        let error = fixture.error_of(command);
        assert!(
            error.starts_with("Channel 406 PRECONDITION_FAILED - the arguments of all queues"),
            "{error}"
        );
    }
    fixture.apply(queue_with("q0", large(8)));
    fixture.apply(queue_with("small", table(&[("x-note", string("v"))])));
    fixture.apply(delete_queue("q0"));
    fixture.apply(bind_with("amq.headers", to_queue("small"), "", large(2)));
    fixture.apply(delete_queue("small"));
    fixture.apply(exchange_with("e", "direct", large(7)));
    fixture.apply(delete_exchange("e", false));
    fixture.apply(queue_with("q7", large(8)));
}

#[test]
fn binding_keys_with_many_words_count_as_large_arguments() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue_with("q", table(&[("x-note", string(&"v".repeat(63 << 20)))])));
    let key = |number: usize| format!("{number}{}", ".a".repeat(120));
    for number in 0..121 {
        fixture.apply(bind("amq.topic", to_queue("q"), &key(number)));
    }
    let error = fixture.error_of(bind("amq.topic", to_queue("q"), &key(121)));
    assert!(error.contains("binding keys with fewer words"), "{error}");
    fixture.apply(bind("amq.topic", to_queue("q"), "a.b.c.d"));
    fixture.apply(unbind("amq.topic", to_queue("q"), &key(0)));
    fixture.apply(bind("amq.topic", to_queue("q"), &key(121)));
}
