//! Tests of declaring and deleting exchanges, queues, vhosts and users.

use super::*;

const LOCKED: &str = "Channel 405 RESOURCE_LOCKED - cannot obtain exclusive access to locked queue 'ex' in vhost '/'. It \
                      could be originally declared on another connection or the exclusive property value does not \
                      match that of the original declaration.";

#[test]
fn refused_exchanges() {
    let mut fixture = TestTopology::new();
    fixture.apply(exchange("e", "direct"));
    let alternate = |value| table(&[("alternate-exchange", value)]);
    let inequivalent = "Channel 406 PRECONDITION_FAILED - inequivalent arg";
    let default = "Channel 403 ACCESS_REFUSED - operation not permitted on the default exchange";
    let cases = [
        (
            exchange("e", "fanout"),
            format!("{inequivalent} 'type' for exchange 'e' in vhost '/': received 'fanout' but current is 'direct'"),
        ),
        (
            with_flag(exchange("e", "direct"), "durable"),
            format!("{inequivalent} 'durable' for exchange 'e' in vhost '/': received 'true' but current is 'false'"),
        ),
        (
            with_flag(exchange("e", "direct"), "auto_delete"),
            format!(
                "{inequivalent} 'auto_delete' for exchange 'e' in vhost '/': received 'true' but current is 'false'"
            ),
        ),
        (
            with_flag(exchange("e", "direct"), "internal"),
            format!("{inequivalent} 'internal' for exchange 'e' in vhost '/': received 'true' but current is 'false'"),
        ),
        (
            exchange_with("e", "direct", alternate(string("ae"))),
            format!(
                "{inequivalent} 'alternate-exchange' for exchange 'e' in vhost '/': received the value 'ae' of type \
                 'longstr' but current is none"
            ),
        ),
        (
            with_flag(exchange("amq.direct", "fanout"), "durable"),
            format!(
                "{inequivalent} 'type' for exchange 'amq.direct' in vhost '/': received 'fanout' but current is \
                 'direct'"
            ),
        ),
        (
            with_flag(exchange("nox", "direct"), "passive"),
            "Channel 404 NOT_FOUND - no exchange 'nox' in vhost '/'".to_owned(),
        ),
        (
            exchange("new", "nosuchtype"),
            "Channel 406 PRECONDITION_FAILED - unknown exchange type 'nosuchtype'".to_owned(),
        ),
        (
            exchange("amq.mine", "direct"),
            "Channel 403 ACCESS_REFUSED - exchange name 'amq.mine' contains reserved prefix 'amq.*'".to_owned(),
        ),
        (
            exchange_with("ae", "direct", alternate(AMQPValue::LongInt(1))),
            "Channel 406 PRECONDITION_FAILED - invalid type 'signedint' for arg 'alternate-exchange' in exchange 'ae' \
             in vhost '/'"
                .to_owned(),
        ),
        (exchange("", "direct"), default.to_owned()),
        (with_flag(exchange("\r\n", "direct"), "passive"), default.to_owned()),
        (delete_exchange("", false), default.to_owned()),
        (
            delete_exchange("amq.fanout", false),
            "Channel 403 ACCESS_REFUSED - deletion of system exchange 'amq.fanout' in vhost '/' not allowed".to_owned(),
        ),
    ];
    for (command, expected) in cases {
        assert_eq!(fixture.error_of(command), expected);
    }
}

#[test]
fn accepted_exchanges() {
    let mut fixture = TestTopology::new();
    for name in ["amq.direct", "amq.fanout", "amq.topic", "amq.headers", "amq.match", "amq.rabbitmq.trace"] {
        assert!(fixture.has_exchange(name));
        fixture.apply(with_flag(exchange(name, "any"), "passive"));
    }
    assert!(!fixture.apply(with_flag(exchange("amq.match", "headers"), "durable")).created);
    assert!(fixture.apply(exchange("a\r\nb", "topic")).created);
    assert!(
        !fixture.apply(exchange_with("ab", "topic", table(&[("x-nonsense", AMQPValue::LongInt(1))]))).created
    );
    fixture.apply(delete_exchange("nox", true));
    fixture.apply(delete_exchange("a\nb", true));
    assert!(!fixture.has_exchange("ab"));
}

#[test]
fn refused_queues() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    fixture.apply(with_flag(queue("ex"), "exclusive"));
    let inequivalent = "Channel 406 PRECONDITION_FAILED - inequivalent arg";
    let check_queue =
        |name: &str| Command::CheckQueue { vhost: "/".to_owned(), name: name.to_owned(), owner: 0 };
    let quorum = || queue_with("new", table(&[("x-queue-type", string("quorum"))]));
    let cases = [
        (
            queue("amq.mine"),
            "Channel 403 ACCESS_REFUSED - queue name 'amq.mine' contains reserved prefix 'amq.*'".to_owned(),
        ),
        (with_flag(queue("none"), "passive"), "Channel 404 NOT_FOUND - no queue 'none' in vhost '/'".to_owned()),
        (
            with_flag(queue("q"), "durable"),
            format!("{inequivalent} 'durable' for queue 'q' in vhost '/': received 'true' but current is 'false'"),
        ),
        (
            with_flag(queue("q"), "auto_delete"),
            format!("{inequivalent} 'auto_delete' for queue 'q' in vhost '/': received 'true' but current is 'false'"),
        ),
        (
            queue_with("q", table(&[("x-queue-type", string("quorum"))])),
            format!(
                "{inequivalent} 'x-queue-type' for queue 'q' in vhost '/': received 'quorum' but current is 'classic'"
            ),
        ),
        (with_flag(queue("q"), "exclusive"), LOCKED.replace("'ex'", "'q'")),
        (queue("ex"), LOCKED.to_owned()),
        (from_other_connection(queue("ex")), LOCKED.to_owned()),
        (from_other_connection(with_flag(queue("ex"), "exclusive")), LOCKED.to_owned()),
        (from_other_connection(with_flag(queue("ex"), "passive")), LOCKED.to_owned()),
        (from_other_connection(check_queue("ex")), LOCKED.to_owned()),
        (from_other_connection(bind("amq.direct", to_queue("ex"), "")), LOCKED.to_owned()),
        (
            quorum(),
            "Channel 406 PRECONDITION_FAILED - invalid property 'non-durable' for queue 'new' in vhost '/'".to_owned(),
        ),
        (
            with_flag(with_flag(quorum(), "durable"), "generated"),
            "Channel 406 PRECONDITION_FAILED - Cannot declare a server-named queue for type rabbit_quorum_queue"
                .to_owned(),
        ),
    ];
    for (command, expected) in cases {
        assert_eq!(fixture.error_of(command), expected);
    }
}

#[test]
fn accepted_queues() {
    let mut fixture = TestTopology::new();
    let first = fixture.apply(queue("q\r\n")).queue.unwrap();
    let again = fixture.apply(queue("q"));
    assert_eq!((again.created, again.queue), (false, Some(first)));
    fixture.apply(with_flag(queue("q"), "passive"));
    fixture.apply(with_flag(queue("amq.gen-x"), "generated"));
    fixture.apply(with_flag(queue("amq.gen-x"), "passive"));
    let delete = fixture.delete_command("q\n");
    assert_eq!(fixture.apply(delete.clone()).deleted_queues.len(), 1);
    assert!(fixture.apply(delete).deleted_queues.is_empty());
    let next = fixture.apply(queue("q")).queue.unwrap();
    assert_eq!((next.id.0, next.shard), (3, 3));
}

#[test]
fn an_exclusive_queue_is_deleted_with_its_connection() {
    let mut fixture = TestTopology::new();
    let exclusive = with_flag(with_flag(queue("ex"), "exclusive"), "durable");
    let entry = fixture.apply(exclusive.clone()).queue.unwrap();
    assert_eq!((entry.durable, entry.exclusive), (false, Some(ME)));
    assert!(!fixture.apply(exclusive).created);
    fixture.apply(bind("amq.fanout", to_queue("ex"), ""));
    assert!(fixture.apply(Command::DeleteExclusiveQueues { owner: OTHER }).deleted_queues.is_empty());
    assert_eq!(fixture.apply(Command::DeleteExclusiveQueues { owner: ME }).deleted_queues, [entry]);
    assert!(fixture.topology.queue("/", "ex").is_none());
    assert!(fixture.targets("amq.fanout", "").is_empty());
}

#[test]
fn deleting_a_queue_by_id_twice_succeeds() {
    let mut fixture = TestTopology::new();
    let id = fixture.apply(queue("q")).queue.unwrap().id;
    assert_eq!(fixture.apply(Command::DeleteQueueById { id }).deleted_queues.len(), 1);
    assert_eq!(fixture.apply(Command::DeleteQueueById { id }).deleted_queues.len(), 0);
}

#[test]
fn deleting_a_vhost_deletes_its_contents() {
    let mut fixture = TestTopology::new();
    fixture.apply(with_flag(exchange("e", "direct"), "durable"));
    fixture.apply(with_flag(queue("q"), "durable"));
    fixture.apply(queue("transient"));
    fixture.apply(bind("e", to_queue("q"), "k"));
    let gone = fixture.apply(Command::DeleteVhost { name: "/".to_owned() });
    assert_eq!(gone.deleted_queues.len(), 2);
    assert_eq!(gone.changes.len(), 4);
    assert!(fixture.topology.all_queues().is_empty());
    let text = "Connection 530 NOT_ALLOWED - vhost / not found";
    assert_eq!(fixture.error_of(queue("q")), text);
    let query = RouteQuery { vhost: "/", exchange: "amq.direct", ..RouteQuery::default() };
    assert_eq!(fixture.route(&query), Err(RouteError::NoExchange));
}

#[test]
fn users_are_created_updated_and_deleted() {
    let mut fixture = TestTopology::new();
    let put = |tags: &str| Command::PutUser {
        name: "u".to_owned(),
        password_hash: "hash".to_owned(),
        tags: tags.to_owned(),
    };
    assert!(fixture.apply(put("")).created);
    assert!(!fixture.apply(put("administrator")).created);
    assert_eq!(fixture.topology.user("u").unwrap().tags, "administrator");
    fixture.apply(Command::DeleteUser { name: "u".to_owned() });
    let missing = fixture.error_of(Command::DeleteUser { name: "u".to_owned() });
    assert_eq!(missing, "Channel 404 NOT_FOUND - no user 'u'");
}
