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
