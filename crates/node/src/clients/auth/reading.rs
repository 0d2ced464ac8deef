//! Decides whether a user may read a message.
//!
//! [`Reader::check`] is the only place with that rule. Consuming, binding, browsing, `tail`, traces, jobs, backups and
//! undeliverable messages all ask it, and so does everything that shows a part of a message: a routing key, or the name
//! of a group, tenant or producer. A new way to messages names its [`Place`], and adds no condition of its own.
//!
//! The result depends on the topology that is passed in, so work that lasts asks again and notices revoked permissions.
//! `management::access_table::each_path_admits_its_users_and_shows_messages_only_to_readers` tries all HTTP paths.

use amq_protocol::types::FieldTable;
use warren_broker::arguments::text;
use warren_broker::ids::ConnectionId;
use warren_broker::rights::{Right, private_to};
use warren_broker::topology::{EVENT_VHOST, LOG_EXCHANGE, Topology};
use warren_broker::trace;
use warren_broker::undeliverable::SourceKind;
use warren_protocol::error::AmqpError;

use super::access::{ObjectKind, VhostAccess, access_refused, is_topic};
use super::identity::Identity;
use crate::base::events::tracing::TRACE_EXCHANGE;

/// Where messages are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place<'a> {
    /// A queue, which need not exist.
    Queue(&'a str),
    /// The messages that pass an exchange or wait in it: those with this routing key, or with any.
    Exchange(&'a str, Option<&'a str>),
    /// All messages of an exchange that is being declared, which an alternate exchange or a check queue would get. The
    /// flag says whether it routes by topic; see [`Place::new_exchange`].
    NewExchange(&'a str, bool),
    /// The messages that a binding with this key takes from an exchange.
    Binding(&'a str, &'a str),
    /// An undeliverable message with this source and routing key. The source may be gone.
    Undeliverable(SourceKind, &'a str, Option<&'a str>),
    /// Messages that may come from any queue or exchange of the vhost.
    Anywhere,
}

impl<'a> Place<'a> {
    /// Returns the place for the declaration of an exchange with this name, type and arguments.
    #[must_use]
    pub fn new_exchange(name: &'a str, kind: &str, arguments: &FieldTable) -> Self {
        let is_delayed_topic = text(arguments, "x-delayed-type").is_some_and(|kind| kind == "topic");
        Self::NewExchange(name, kind == "topic" || is_delayed_topic)
    }
}

/// The user of a request for messages.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a> {
    identity: &'a Identity,
    /// `None` for operators, so that they own no exclusive queue.
    connection: Option<ConnectionId>,
}

impl<'a> Reader<'a> {
    pub fn client(identity: &'a Identity, connection: ConnectionId) -> Self {
        Self { identity, connection: Some(connection) }
    }

    pub fn operator(identity: &'a Identity) -> Self {
        Self { identity, connection: None }
    }

    /// Checks that the user may read the messages in a place, and their parts.
    ///
    /// # Errors
    /// The error for an AMQP client: 403 without the permission, and 405 for the exclusive queue of another connection.
    pub fn check(self, topology: &Topology, vhost: &str, place: Place<'_>) -> Result<(), AmqpError> {
        let (access, user) = (VhostAccess::of(self.identity, vhost, topology), &*self.identity.name);
        let is_administrator = || self.identity.is_administrator(topology);
        let refused = |kind, name: &str| access_refused(Right::Read, kind, name, vhost, user);
        // Traces and the log have data about objects with other names. A pattern such as `^amq\.`, which clients need for
        // their reply queues, must not open them.
        let check_name = |kind, name: &str| match (kind, name) {
            _ if !access.allows(Right::Read, name) => Err(refused(kind, name)),
            (ObjectKind::Queue, trace::STREAM) | (ObjectKind::Exchange, TRACE_EXCHANGE)
                if !access.reads_everything() =>
            {
                Err(refused(kind, name).with_hint(EVERYTHING_HINT))
            }
            (ObjectKind::Exchange, LOG_EXCHANGE) if vhost == EVENT_VHOST && !is_administrator() => {
                Err(refused(kind, name)
                    .with_hint("the log covers all vhosts, so reading it requires the tag administrator"))
            }
            _ => Ok(()),
        };
        let check_exchange = |name: &str, key: Option<&str>| {
            check_name(ObjectKind::Exchange, name)?;
            match key {
                Some(key) => access.check_key(topology, Right::Read, vhost, name, key, user),
                None if !is_topic(topology, vhost, name) || access.reads_every_key(name) => Ok(()),
                None => Err(refused(ObjectKind::Exchange, name).with_hint(EVERY_KEY_HINT)),
            }
        };
        match place {
            Place::Queue(name) => {
                check_name(ObjectKind::Queue, name)?;
                topology.queue(vhost, name).map_or(Ok(()), |queue| queue.check_owner(self.connection))
            }
            // The default exchange has no bindings, so its messages belong to the queue that their key names.
            Place::Exchange("", Some(key)) => match private_to(topology, vhost, b"", key.as_bytes()) {
                Some(owner) if Some(owner) != self.connection => Err(refused(ObjectKind::Queue, key)),
                _ => check_name(ObjectKind::Queue, key),
            },
            Place::Exchange("", None) | Place::Anywhere if access.reads_everything() => Ok(()),
            Place::Exchange("", None) | Place::Anywhere => {
                Err(refused(ObjectKind::Queue, "*").with_hint(EVERYTHING_HINT))
            }
            Place::Exchange(name, key) | Place::Undeliverable(SourceKind::Exchange, name, key) => {
                check_exchange(name, key)
            }
            Place::NewExchange(name, true) if !access.reads_every_key(name) => {
                Err(refused(ObjectKind::Exchange, name).with_hint(EVERY_KEY_HINT))
            }
            Place::NewExchange(name, _) => check_name(ObjectKind::Exchange, name),
            Place::Binding(name, key) => check_exchange(name, Some(key)),
            // The owner cannot get these messages any more. They were confirmed, so administrators must be able to.
            Place::Undeliverable(SourceKind::ExclusiveQueue, name, _) if !is_administrator() => {
                Err(refused(ObjectKind::Queue, name))
            }
            Place::Undeliverable(SourceKind::Queue | SourceKind::ExclusiveQueue, name, _) => {
                check_name(ObjectKind::Queue, name)
            }
        }
    }
}

const EVERYTHING_HINT: &str = "these messages come from all queues and exchanges, so they need the read permission .* without topic restrictions";
const EVERY_KEY_HINT: &str = "these messages may have any routing key, but topic permissions allow only some";

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use warren_broker::ids::MailboxLayout;
    use warren_broker::rights::Scopes;
    use warren_broker::topology::Command;

    use super::super::identity::Token;
    use super::*;

    const OWNER: ConnectionId = 7;

    fn topology() -> Topology {
        let mut topology = Topology::new(MailboxLayout::single_node(1));
        topology.apply(Command::CreateVhost { name: "/".to_owned() }).unwrap();
        let mut declare = Command::declare_queue("/", "own", false);
        if let Command::DeclareQueue { exclusive, owner, .. } = &mut declare {
            (*exclusive, *owner) = (true, OWNER);
        }
        topology.apply(declare).unwrap();
        topology
    }

    fn identity(scopes: &str) -> Identity {
        let scopes = Scopes::new(scopes.split(' '), "");
        let tags = scopes.tags.clone();
        let token = Token { scopes, expires_ms: u64::MAX, is_unrestricted: false };
        Identity { name: "ann".into(), tags, token: Some(Arc::new(token)), mqtt: None }
    }

    #[test]
    fn each_place_needs_its_permissions() {
        let topology = topology();
        let readers = [
            "read:*/amq.*/a.*",
            "read:*/amq.*/* read:*/warren.*",
            "read:*/*/*",
            "read:*/*/* tag:administrator",
        ];
        for (place, expected) in [
            (Place::Queue("amq.gen-1"), [true; 4]),
            (Place::Queue("q"), [false, false, true, true]),
            (Place::Queue("own"), [false; 4]),
            (Place::Queue(trace::STREAM), [false, false, true, true]),
            (Place::Exchange("", Some("q")), [false, false, true, true]),
            (Place::Exchange("", Some("own")), [false; 4]),
            (Place::Exchange("", Some("amq.gen-1")), [false; 4]),
            (Place::Exchange("", Some("amq.rabbitmq.reply-to.1.x")), [false; 4]),
            (Place::Exchange("", None), [false, false, true, true]),
            (Place::Exchange("amq.direct", None), [true; 4]),
            (Place::Exchange("amq.topic", Some("a.b")), [true; 4]),
            (Place::Exchange("amq.topic", Some("b")), [false, true, true, true]),
            (Place::Exchange("amq.topic", None), [false, true, true, true]),
            (Place::Binding(TRACE_EXCHANGE, "a.#"), [false, false, true, true]),
            (Place::Binding(LOG_EXCHANGE, "a.#"), [false, false, false, true]),
            (Place::Undeliverable(SourceKind::Queue, "amq.gen-1", None), [true; 4]),
            (
                Place::Undeliverable(SourceKind::ExclusiveQueue, "amq.gen-1", None),
                [false, false, false, true],
            ),
            (Place::Undeliverable(SourceKind::Exchange, "amq.topic", Some("b")), [false, true, true, true]),
            (Place::Anywhere, [false, false, true, true]),
        ] {
            let may_read = |scopes| Reader::operator(&identity(scopes)).check(&topology, "/", place).is_ok();
            assert_eq!(readers.map(may_read), expected, "{place:?}");
        }
    }

    #[test]
    fn only_the_owner_reads_an_exclusive_queue() {
        let (topology, identity) = (topology(), identity("read:*/*"));
        let may_read = |id| Reader::client(&identity, id).check(&topology, "/", Place::Queue("own")).is_ok();
        assert_eq!([OWNER, OWNER + 1].map(may_read), [true, false]);
    }
}
