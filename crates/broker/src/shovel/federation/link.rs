//! A link between one federated exchange or queue and one upstream, and the shovel that it is.

use std::fmt;
use std::sync::Arc;

use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use serde::{Deserialize, Serialize};
use warren_protocol::uri::AmqpUri;

use super::Upstream;
use crate::exchange::hash::hash;
use crate::exchange::hop_limit::{HopLimit, INTERNAL_PURPOSE, Site};
use crate::shovel::settings::{AMQP_091, DEFAULT_PREFETCH, DEFAULT_RECONNECT_DELAY};
use crate::shovel::{Origin, Shovel, ShovelEnd, ShovelId, ShovelSettings};

/// Leaves room for the suffix of the [`CollectingExchange`](super::CollectingExchange) in a short string.
const NAME_BYTES_MAX: usize = 245;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LinkKind {
    Exchange,
    Queue,
}

impl LinkKind {
    #[must_use]
    pub fn name(self) -> &'static str {
        if self == Self::Exchange { "exchange" } else { "queue" }
    }
}

/// How operators know a link in its vhost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkName {
    pub kind: LinkKind,
    /// The federated exchange or queue.
    pub object: String,
    pub upstream: String,
}

impl fmt::Display for LinkName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} '{}' from upstream '{}'", self.kind.name(), self.object, self.upstream)
    }
}

/// Links are not stored, but follow from the topology. One that stays equal keeps running.
#[derive(Clone, Debug, PartialEq)]
pub struct Link {
    vhost: Arc<str>,
    kind: LinkKind,
    object: Arc<str>,
    upstream: Arc<Upstream>,
    /// The number of fetched messages that can safely wait in a federated queue; `None` means any.
    room: Option<u64>,
}

impl Link {
    pub(crate) fn new(
        vhost: &Arc<str>,
        kind: LinkKind,
        object: &Arc<str>,
        upstream: &Arc<Upstream>,
        room: Option<u64>,
    ) -> Self {
        Self {
            vhost: Arc::clone(vhost),
            kind,
            object: Arc::clone(object),
            upstream: Arc::clone(upstream),
            room,
        }
    }

    /// Returns an ID whose name has 16 hexadecimal digits. It stays when the URIs or the options of the upstream change.
    #[must_use]
    pub fn id(&self) -> ShovelId {
        let names =
            [&self.vhost, self.kind.name(), self.object(), self.upstream.name(), self.upstream_object()];
        let name = format!("{:016x}", hash(format!("{names:?}").as_bytes()));
        ShovelId { vhost: self.vhost.to_string(), name, is_link: true }
    }

    #[must_use]
    pub fn name(&self) -> LinkName {
        LinkName {
            kind: self.kind,
            object: self.object.to_string(),
            upstream: self.upstream.name().to_owned(),
        }
    }

    #[must_use]
    pub fn vhost(&self) -> &str {
        &self.vhost
    }

    #[must_use]
    pub fn kind(&self) -> LinkKind {
        self.kind
    }

    /// Returns the name of the federated exchange or queue.
    #[must_use]
    pub fn object(&self) -> &str {
        &self.object
    }

    #[must_use]
    pub fn upstream(&self) -> &Upstream {
        &self.upstream
    }

    /// Returns the name of the exchange or queue upstream.
    #[must_use]
    pub fn upstream_object(&self) -> &str {
        self.upstream.options().object(self.kind).unwrap_or(&self.object)
    }

    #[must_use]
    pub fn consumer_tag(&self) -> ShortString {
        let default = || shorten(format!("federation-link-{}", self.upstream.name()));
        self.upstream.options().consumer_tag.clone().unwrap_or_else(default)
    }

    /// Returns whether the link has a queue of its own upstream, which must be deleted when the link is removed.
    #[must_use]
    pub fn cleans_up(&self) -> bool {
        self.kind == LinkKind::Exchange && !self.upstream.keeps_queues()
    }

    /// Returns the name of the queue upstream that the link consumes from.
    #[must_use]
    pub fn source_queue(&self, cluster_name: &str) -> ShortString {
        let (Self { vhost, object, .. }, upstream_object) = (self, self.upstream_object());
        if self.kind == LinkKind::Queue {
            return upstream_object.into();
        }
        let downstream = match self.upstream.uris().iter().all(|uri| uri.vhost() == &**vhost) {
            true if upstream_object == &**object => String::new(),
            true => format!(":{object}"),
            false => format!(":{vhost}:{object}"),
        };
        shorten(format!("federation: {upstream_object} -> {cluster_name}{downstream}"))
    }

    pub(super) fn hop_limit(&self, cluster_name: &str) -> HopLimit {
        HopLimit::new(self.upstream.options().hops_max().into(), Site::new(cluster_name, &self.vhost))
    }

    /// Returns the shovel that moves the messages. `declared` has the flag `durable` and the arguments of a federated
    /// queue, which the queue upstream gets if it is missing.
    ///
    /// The destination has no owner, and so all permissions. It is one object in the vhost of the policy, and users who may
    /// set policies there can send dead letters to it, or drop its messages, anyway.
    #[must_use]
    pub fn into_shovel(self, cluster_name: &str, declared: Option<(bool, &FieldTable)>) -> Shovel {
        let (options, object) = (self.upstream.options(), ShortString::from(&*self.object));
        let is_queue = self.kind == LinkKind::Queue;
        let source = ShovelEnd {
            protocol: AMQP_091,
            uris: self.upstream.uris().to_vec(),
            owner: self.upstream.owner().map(str::to_owned),
            queue: Some(self.source_queue(cluster_name)),
            queue_arguments: declared
                .map_or_else(|| self.own_queue_arguments(), |(_, arguments)| arguments.clone()),
            is_transient: declared.is_some_and(|(is_durable, _)| !is_durable),
            ..ShovelEnd::default()
        };
        let destination = ShovelEnd {
            protocol: AMQP_091,
            uris: vec![AmqpUri::local(&self.vhost)],
            queue: is_queue.then(|| object.clone()),
            exchange: (!is_queue).then_some(object),
            is_predeclared: true,
            ..ShovelEnd::default()
        };
        let mut consumer_arguments = FieldTable::default();
        if is_queue {
            consumer_arguments.insert("x-priority".into(), AMQPValue::LongLongInt(-1));
        }
        let settings = ShovelSettings {
            source,
            destination,
            consumer_tag: self.consumer_tag(),
            consumer_arguments,
            prefetch: self.prefetch(),
            // A link that never reconnects would let its queue upstream grow without end.
            reconnect_delay: options
                .reconnect_delay
                .filter(|delay| !delay.is_zero())
                .unwrap_or(DEFAULT_RECONNECT_DELAY),
            drops_unroutable: true,
            ..ShovelSettings::default()
        };
        Shovel { id: self.id(), origin: Origin::Policy(self), settings }
    }

    /// All prefetched messages reach a federated queue at once, and must not push each other out of it.
    fn prefetch(&self) -> u16 {
        let prefetch = self.upstream.options().prefetch.unwrap_or(DEFAULT_PREFETCH);
        let Some(room) = self.room else { return prefetch };
        let room = u16::try_from(room / 2).unwrap_or(u16::MAX).max(1);
        if prefetch == 0 { room } else { prefetch.min(room) }
    }

    fn own_queue_arguments(&self) -> FieldTable {
        let (options, mut arguments) = (self.upstream.options(), with_purpose(FieldTable::default()));
        let queue_type = options.queue_type.unwrap_or("classic");
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(queue_type.into()));
        // RabbitMQ counts each reconnect against the limit of 20, and then drops the messages that were in transfer.
        let delivery_limit = (queue_type == "quorum").then_some(i32::MAX.into());
        let numbers = [
            ("x-expires", options.expires_ms),
            ("x-message-ttl", options.message_ttl_ms),
            ("x-delivery-limit", delivery_limit),
        ];
        for (key, number) in numbers.into_iter().filter_map(|(key, number)| Some((key, number?))) {
            arguments.insert(key.into(), AMQPValue::LongLongInt(number));
        }
        arguments
    }
}

/// Marks the arguments of a queue or an exchange as those of a link.
pub(super) fn with_purpose(mut arguments: FieldTable) -> FieldTable {
    arguments.insert(INTERNAL_PURPOSE.into(), AMQPValue::LongString("federation".into()));
    arguments
}

/// Replaces the end of a name that is too long by a hash, so that it stays unique.
fn shorten(mut name: String) -> ShortString {
    if name.len() > NAME_BYTES_MAX {
        let end = format!(" {:016x}", hash(name.as_bytes()));
        while name.len() + end.len() > NAME_BYTES_MAX {
            name.pop();
        }
        name.push_str(&end);
    }
    name.into()
}
