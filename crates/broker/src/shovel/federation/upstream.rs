//! The parameters `federation-upstream` and `federation-upstream-set` (RabbitMQ: Federation Reference).

use std::sync::Arc;
use std::time::Duration;

use amq_protocol::types::ShortString;
use serde_json::Value;
use warren_protocol::uri::AmqpUri;

use super::LinkKind;
use crate::shovel::keys::Keys;

/// RabbitMQ's limit for `x-expires` and `x-message-ttl`: ten years.
const TIME_MS_MAX: i64 = 315_360_000_000;

/// Limit for the upstreams of a vhost and the members of a set, and so for the links of one exchange or queue.
pub(crate) const UPSTREAMS_MAX: usize = 1000;

/// A broker or cluster from which links fetch messages.
#[derive(Clone, Debug, PartialEq)]
pub struct Upstream {
    name: Arc<str>,
    uris: Arc<[AmqpUri]>,
    owner: Option<String>,
    options: UpstreamOptions,
}

impl Upstream {
    /// A URI without a vhost means the one with the same name as `vhost`, as in RabbitMQ.
    pub(in crate::shovel) fn parse(
        vhost: &str,
        name: &str,
        value: &Value,
        owner: Option<String>,
    ) -> Result<Self, String> {
        let mut keys = Keys::new(value, "federation upstream")?;
        let uris = keys.uris("uri", vhost)?.into();
        Ok(Self { name: name.into(), uris, owner, options: UpstreamOptions::parse(keys)? })
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns alternative addresses; at least one.
    #[must_use]
    pub fn uris(&self) -> &[AmqpUri] {
        &self.uris
    }

    /// Returns whether `resource-cleanup-mode` is `never`.
    #[must_use]
    pub fn keeps_queues(&self) -> bool {
        self.options.keeps_queue == Some(true)
    }

    pub(super) fn owner(&self) -> Option<&str> {
        self.owner.as_deref()
    }

    pub(crate) fn options(&self) -> &UpstreamOptions {
        &self.options
    }
}

/// An element of a set.
#[derive(Debug)]
pub struct SetMember {
    upstream: ShortString,
    options: UpstreamOptions,
}

impl SetMember {
    pub(in crate::shovel) fn parse_set(value: &Value) -> Result<Vec<Self>, String> {
        let parse = |member| {
            let mut keys = Keys::new(member, "member of an upstream set")?;
            let upstream = keys.name("upstream")?.ok_or_else(|| keys.missing("upstream"))?;
            Ok(Self { upstream, options: UpstreamOptions::parse(keys)? })
        };
        let members =
            value.as_array().ok_or(r#"an upstream set must be a list such as [{"upstream": "paris"}]"#)?;
        if members.len() > UPSTREAMS_MAX {
            return Err(format!("an upstream set may have at most {UPSTREAMS_MAX} members"));
        }
        members.iter().map(parse).collect()
    }

    pub(crate) fn upstream_name(&self) -> &str {
        self.upstream.as_str()
    }

    pub(in crate::shovel) fn options(&self) -> &UpstreamOptions {
        &self.options
    }

    /// Returns the upstream with the keys that this member overrides.
    pub(crate) fn apply_to(&self, upstream: &Upstream) -> Upstream {
        let (own, base) = (self.options.clone(), upstream.options.clone());
        let options = UpstreamOptions {
            prefetch: own.prefetch.or(base.prefetch),
            reconnect_delay: own.reconnect_delay.or(base.reconnect_delay),
            trusts_user_id: own.trusts_user_id.or(base.trusts_user_id),
            exchange: own.exchange.or(base.exchange),
            hops_max: own.hops_max.or(base.hops_max),
            expires_ms: own.expires_ms.or(base.expires_ms),
            message_ttl_ms: own.message_ttl_ms.or(base.message_ttl_ms),
            queue_type: own.queue_type.or(base.queue_type),
            keeps_queue: own.keeps_queue.or(base.keeps_queue),
            queue: own.queue.or(base.queue),
            consumer_tag: own.consumer_tag.or(base.consumer_tag),
        };
        Upstream { options, ..upstream.clone() }
    }
}

/// The keys that both an upstream and the member of a set can have.
#[derive(Clone, Debug, PartialEq)]
pub struct UpstreamOptions {
    pub(super) prefetch: Option<u16>,
    pub(super) reconnect_delay: Option<Duration>,
    trusts_user_id: Option<bool>,
    exchange: Option<ShortString>,
    hops_max: Option<i16>,
    pub(super) expires_ms: Option<i64>,
    pub(super) message_ttl_ms: Option<i64>,
    pub(super) queue_type: Option<&'static str>,
    keeps_queue: Option<bool>,
    queue: Option<ShortString>,
    pub(super) consumer_tag: Option<ShortString>,
}

impl UpstreamOptions {
    /// Tools send an empty name, or an `expires` of 0, for a field that their user has left out.
    fn parse(mut keys: Keys) -> Result<Self, String> {
        let name =
            |keys: &mut Keys, key| keys.name(key).map(|name| name.filter(|name| !name.as_str().is_empty()));
        let time = |keys: &mut Keys, key| {
            let expected = format!("a number of milliseconds up to {TIME_MS_MAX}");
            keys.take(key, &expected, |value| value.as_i64().filter(|ms| (0..=TIME_MS_MAX).contains(ms)))
        };
        let count = |value: &Value| Some(u16::try_from(value.as_u64()?).unwrap_or(u16::MAX));
        let hops = |value: &Value| i16::try_from(value.as_u64()?).ok().filter(|hops| *hops > 0);
        let options = Self {
            prefetch: keys.take("prefetch-count", "a number", count)?,
            reconnect_delay: keys.seconds("reconnect-delay")?,
            trusts_user_id: keys.take("trust-user-id", "boolean", Value::as_bool)?,
            exchange: name(&mut keys, "exchange")?,
            hops_max: keys.take("max-hops", "an integer between 1 and 32767", hops)?,
            expires_ms: time(&mut keys, "expires")?.filter(|ms| *ms > 0),
            message_ttl_ms: time(&mut keys, "message-ttl")?,
            queue_type: keys.choice("queue-type", &["classic", "quorum"])?,
            keeps_queue: keys
                .choice("resource-cleanup-mode", &["default", "never"])?
                .map(|mode| mode == "never"),
            queue: name(&mut keys, "queue")?,
            consumer_tag: name(&mut keys, "consumer-tag")?,
        };
        keys.ack_mode()?;
        keys.flag("bind-nowait")?;
        keys.choice("channel-use-mode", &["multiple", "single"])?;
        keys.name("ha-policy")?;
        keys.finish().map(|()| options)
    }

    pub(in crate::shovel) fn exchange(&self) -> Option<&str> {
        self.object(LinkKind::Exchange)
    }

    /// Returns the exchange or queue upstream, unless it has the name of the federated one.
    pub(crate) fn object(&self, kind: LinkKind) -> Option<&str> {
        let name = if kind == LinkKind::Exchange { &self.exchange } else { &self.queue };
        name.as_ref().map(ShortString::as_str)
    }

    pub(in crate::shovel) fn trusts_user_id(&self) -> bool {
        self.trusts_user_id == Some(true)
    }

    pub(super) fn hops_max(&self) -> i16 {
        self.hops_max.unwrap_or(1)
    }
}
