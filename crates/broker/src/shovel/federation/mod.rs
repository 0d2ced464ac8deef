//! Federation: links that a policy creates between independent brokers (RabbitMQ: Federation Plugin).
//!
//! A link is a shovel from the upstream to a federated exchange or queue. For an exchange, it collects messages in a queue
//! upstream, under the names that RabbitMQ uses:
//!
//! ```text
//! upstream                                                                 |  here
//! exchange --> exchange                 --> queue                   -- link --> exchange --> queues
//! orders       federation: orders -> paris B   federation: orders -> paris |    orders
//!        ^ a copy of each binding here     (holds back what has travelled) |
//! ```
//!
//! - `upstream`: the parameters; `link`: the shovel for one object and one upstream
//! - `bindings`: the copies of bindings; `headers`: the way of a message in `x-received-from`
//!
//! `topology/federation.rs` finds the links, and `exchange/hop_limit.rs` is the upstream's part.

mod bindings;
mod headers;
mod link;
mod upstream;

pub use bindings::{CollectingExchange, UpstreamBinding};
pub(super) use headers::LinkHeaders;
pub use link::{Link, LinkKind, LinkName};
pub(crate) use upstream::UPSTREAMS_MAX;
pub use upstream::{SetMember, Upstream, UpstreamOptions};

/// The keys of a policy that choose upstreams: by name, by set, or by a pattern for their names.
pub(crate) const POLICY_KEYS: [&str; 3] =
    ["federation-upstream", "federation-upstream-set", "federation-upstream-pattern"];
/// The set of all upstreams of a vhost, whatever a parameter with this name says.
pub(crate) const ALL_UPSTREAMS: &str = "all";

#[cfg(test)]
mod tests;
