//! The bindings upstream by which a link asks for the messages that its exchange wants.
//!
//! Each names the sites that have asked for it in the argument `x-bound-from`, the latest first. If the exchange upstream is
//! federated too, its links pass the binding on, for as many hops as its messages may make in return:
//!
//! ```text
//! oslo --- max-hops 1 --> rome --- max-hops 2 --> paris       messages
//!      <-- hops: 1 ------      <-- hops: 2 ------             a binding in paris
//! ```

use amq_protocol::protocol::exchange;
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use warren_protocol::table;

use super::Link;
use super::link::with_purpose;
use crate::arguments::text;
use crate::exchange::ExchangeKind;
use crate::exchange::hop_limit::Site;

const BOUND_FROM: &str = "x-bound-from";
const MATCH: &str = "x-match";

/// A binding from the exchange upstream to a [`CollectingExchange`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UpstreamBinding {
    key: String,
    /// The raw table, with its fields sorted by name.
    arguments: Vec<u8>,
}

impl UpstreamBinding {
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the size of the key and the arguments.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.arguments.len()
    }

    /// Returns `None` if the arguments are nested so deeply that a broker would close the connection.
    #[must_use]
    pub fn arguments(&self) -> Option<FieldTable> {
        table::to_field_table(&self.arguments).ok()
    }
}

/// The internal exchange upstream that has the bindings of a link, and passes their messages to its queue.
#[derive(Debug)]
pub struct CollectingExchange<'a> {
    link: &'a Link,
    cluster_name: &'a str,
    upstream: Site,
    suffix: String,
}

impl<'a> CollectingExchange<'a> {
    /// Returns the exchanges of a link: `A`, which only RabbitMQ leaves behind; an interim one; and the lasting `B`. `upstream`
    /// is the cluster name and the vhost that the link is connected to.
    ///
    /// Two upstreams may lead to the same site, and then share the queue and `B`. Each has an interim exchange of its own, or
    /// one link could delete it just when the other relies on it.
    #[must_use]
    pub fn all(link: &'a Link, cluster_name: &'a str, upstream: (&str, &str)) -> [Self; 3] {
        let interim = format!("A{}", &link.id().name[..8]);
        ["A".to_owned(), interim, "B".to_owned()].map(|suffix| Self {
            link,
            cluster_name,
            upstream: Site::new(upstream.0, upstream.1),
            suffix,
        })
    }

    /// Returns the name of the link's queue.
    #[must_use]
    pub fn queue(&self) -> ShortString {
        self.link.source_queue(self.cluster_name)
    }

    #[must_use]
    pub fn name(&self) -> ShortString {
        format!("{} {}", self.queue(), self.suffix).into()
    }

    /// Returns the declaration. A RabbitMQ without its plugin for federation gets a plain fanout, and the link then drops
    /// the messages that should not have crossed. With `auto_delete`, the exchange ends with the link's queue.
    #[must_use]
    pub fn declaration(&self, is_plain: bool) -> exchange::Declare {
        let (kind, arguments) = match is_plain {
            true => (ExchangeKind::Fanout, FieldTable::default()),
            false => {
                (ExchangeKind::FederationUpstream, self.link.hop_limit(self.cluster_name).to_arguments())
            }
        };
        exchange::Declare {
            exchange: self.name(),
            kind: kind.name().into(),
            durable: true,
            auto_delete: true,
            internal: true,
            arguments: with_purpose(arguments),
            ..exchange::Declare::default()
        }
    }

    /// Returns the copy of a binding from the federated exchange, whose arguments are a raw table. Returns `None` if the
    /// binding has made its hops, or comes from this upstream.
    #[must_use]
    pub fn copy_of(&self, key: &str, arguments: &[u8]) -> Option<UpstreamBinding> {
        let mut hops = self.link.upstream().options().hops_max();
        let earlier = table::find(arguments, BOUND_FROM.as_bytes()).filter(|field| field.kind == b'A');
        if let Some(earlier) = &earlier {
            let left = table::find(earlier.tables().next()?, b"hops")?.as_i64()?.saturating_sub(1);
            hops = i16::try_from(left.min(hops.into()))
                .ok()
                .filter(|hops| *hops > 0 && !self.upstream.is_among(earlier))?;
        }
        let mut entry = Site::new(self.cluster_name, self.link.vhost()).entry();
        // With the suffix, the copies for the two exchanges differ. RabbitMQ passes them on without counting equal ones, so
        // the deletion of one exchange would otherwise end the bindings of the other at the next site.
        let exchange = format!("{}:{} {}", self.link.vhost(), self.link.object(), self.suffix);
        entry.insert("exchange".into(), AMQPValue::LongString(exchange.into()));
        entry.insert("hops".into(), AMQPValue::ShortInt(hops));
        let mut entries = vec![AMQPValue::FieldTable(entry)];
        if let Some(AMQPValue::FieldArray(earlier)) = earlier.and_then(|field| field.to_value()) {
            entries.extend_from_slice(earlier.as_slice());
        }
        let mut arguments = table::to_field_table(arguments).ok()?;
        arguments.insert(BOUND_FROM.into(), AMQPValue::FieldArray(entries.into()));
        // No message has a header `x-bound-from`, so none would match. `all` fetches too many, which match no binding here.
        if text(&arguments, MATCH).as_deref() == Some("all-with-x") {
            arguments.insert(MATCH.into(), AMQPValue::LongString("all".into()));
        }
        Some(UpstreamBinding { key: key.to_owned(), arguments: table::from_field_table(&arguments) })
    }
}
