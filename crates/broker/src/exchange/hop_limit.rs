//! The rule by which federation stops messages that have travelled far enough (RabbitMQ: Federated Exchanges).
//!
//! Each link adds the site that it has fetched a message from to the header `x-received-from`. An exchange of the type
//! `x-federation-upstream` is a fanout for the messages that may travel to its downstream:
//!
//! ```text
//! x-received-from     x-max-hops 2, downstream "paris"
//! []                  passes
//! [oslo]              passes
//! [paris]             stays, because it has been there
//! [rome, oslo]        stays, because it has made two hops
//! ```

use amq_protocol::types::{AMQPValue, FieldTable};
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::table::{self, Field};

use crate::arguments::{integer, text};

/// The header with a table for each link that a message has crossed, the latest first.
pub(crate) const RECEIVED_FROM: &[u8] = b"x-received-from";
/// The argument that marks the queues and exchanges of links. They are never federated themselves.
pub(crate) const INTERNAL_PURPOSE: &str = "x-internal-purpose";
pub(crate) const HOP_LIMIT_ARGUMENTS: [&str; 3] = [MAX_HOPS, DOWNSTREAM_NAME, DOWNSTREAM_VHOST];
pub(crate) const MAX_HOPS: &str = "x-max-hops";
const DOWNSTREAM_NAME: &str = "x-downstream-name";
const DOWNSTREAM_VHOST: &str = "x-downstream-vhost";

/// A vhost of a broker or cluster, as federation names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Site {
    cluster_name: String,
    vhost: String,
}

impl Site {
    pub(crate) fn new(cluster_name: &str, vhost: &str) -> Self {
        Self { cluster_name: cluster_name.to_owned(), vhost: vhost.to_owned() }
    }

    /// Returns whether an entry of `x-received-from` or `x-bound-from` names this site.
    pub(crate) fn is_among(&self, entries: &Field<'_>) -> bool {
        entries.tables().any(|entry| {
            let has =
                |name: &[u8], value: &str| table::find(entry, name).and_then(|it| it.as_str()) == Some(value);
            has(b"cluster-name", &self.cluster_name) && has(b"vhost", &self.vhost)
        })
    }

    /// Returns an entry for `x-received-from` or `x-bound-from` that names this site.
    pub(crate) fn entry(&self) -> FieldTable {
        let mut entry = FieldTable::default();
        entry.insert("cluster-name".into(), AMQPValue::LongString(self.cluster_name.as_str().into()));
        entry.insert("vhost".into(), AMQPValue::LongString(self.vhost.as_str().into()));
        entry
    }
}

/// Decides which messages may cross a link.
#[derive(Clone, Debug)]
pub(crate) struct HopLimit {
    hops_max: i64,
    downstream: Site,
}

impl HopLimit {
    pub(crate) fn new(hops_max: i64, downstream: Site) -> Self {
        Self { hops_max, downstream }
    }

    /// Reads the arguments of an exchange, which [`Self::validate`] has accepted.
    pub(super) fn from_arguments(arguments: &FieldTable) -> Self {
        let [name, vhost] =
            [DOWNSTREAM_NAME, DOWNSTREAM_VHOST].map(|key| text(arguments, key).unwrap_or_default());
        Self::new(arguments.inner().get(MAX_HOPS).and_then(integer).unwrap_or(1), Site::new(&name, &vhost))
    }

    /// Returns the arguments of an exchange with this limit. RabbitMQ accepts only 64 bits for the number.
    pub(crate) fn to_arguments(&self) -> FieldTable {
        let mut arguments = FieldTable::default();
        arguments.insert(MAX_HOPS.into(), AMQPValue::LongLongInt(self.hops_max));
        let Site { cluster_name, vhost } = &self.downstream;
        for (key, value) in [(DOWNSTREAM_NAME, cluster_name), (DOWNSTREAM_VHOST, vhost)] {
            arguments.insert(key.into(), AMQPValue::LongString(value.as_str().into()));
        }
        arguments
    }

    pub(crate) fn validate(arguments: &FieldTable) -> Result<(), AmqpError> {
        let problem = match arguments.inner().get(MAX_HOPS).map(integer) {
            Some(Some(_)) => return Ok(()),
            Some(None) => "must be of type long",
            None => "missing",
        };
        Err(precondition_failed(format!("Argument {MAX_HOPS} {problem}")))
    }

    /// Returns whether a message with this raw table of headers may cross.
    pub(crate) fn allows(&self, headers: &[u8]) -> bool {
        table::find(headers, RECEIVED_FROM).is_none_or(|entries| {
            i64::try_from(entries.items().count()).is_ok_and(|hops| hops < self.hops_max)
                && !self.downstream.is_among(&entries)
        })
    }
}
