//! Removes parts of messages from statistics, unless the user may read these messages.
//!
//! Nodes collect statistics and findings once for all users, and send them to each other complete. They are redacted where
//! they leave the node's interface, so a new HTTP path or metric cannot show more than its user may read.

use warren_broker::queue::WaitReason;
use warren_broker::shovel::ShovelEnd;
use warren_broker::topology::QueueEntry;
use warren_broker::undeliverable::SourceKind;
use warren_node::base::statistics::{ExchangeStats, FailureEntry, QueueStats};
use warren_node::clients::auth::Place;

use super::Control;
use crate::admin::findings::{Finding, FindingKind, ObjectType};
use crate::shovels::status::ShovelStatus;

/// Neither a reply text nor an entry in the record of failures is cut below this length.
const UNCUT_BYTES_MAX: usize = 500;

impl Control {
    /// Without `queue`, nothing may be read.
    pub(super) fn redact_queue(&self, queue: Option<&QueueEntry>, stats: &mut QueueStats) {
        let stalling = stats.features.as_mut().and_then(|it| it.groups.as_mut()).map(|it| &mut it.stalled_by);
        let waiting = match stats.obstacles.as_mut().and_then(|it| it.waiting_for.as_mut()) {
            Some(WaitReason::MessageGroups { group, .. }) => Some(group),
            _ => None,
        };
        for group in stalling.into_iter().chain(waiting) {
            group.take_if(|_| {
                !queue.is_some_and(|queue| self.may_read(&queue.vhost, Place::Queue(&queue.name)))
            });
        }
    }

    pub(super) fn redact_exchange(&self, stats: &mut ExchangeStats) {
        let ExchangeStats { vhost, name, unroutable_keys, .. } = stats;
        unroutable_keys.retain(|key| self.may_read(vhost, Place::Exchange(name, Some(key))));
    }

    /// The errors of a destination quote the routing key or the property for which it refuses a message.
    pub(super) fn redact_shovel(&self, mut status: ShovelStatus) -> ShovelStatus {
        let ShovelStatus { id, problem, last_error, .. } = &mut status;
        let may_read = || {
            if id.is_link {
                self.may_read(&id.vhost, Place::Anywhere)
            } else {
                self.may_read_shovel(&id.vhost, &id.name)
            }
        };
        if (problem.is_some() || last_error.is_some()) && !may_read() {
            problem.iter_mut().chain(last_error).for_each(mask_quotes);
        }
        status
    }

    pub(super) fn redact_failure(&self, FailureEntry { client, failure, .. }: &mut FailureEntry) {
        let may_read = || match &client.vhost {
            Some(vhost) => self.may_read(vhost, Place::Anywhere),
            None => self.identity.is_administrator(&self.shared.topology()),
        };
        if failure.reason.may_quote_messages() && !may_read() {
            mask_quotes(&mut failure.text);
            mask_quotes(&mut failure.hint);
        }
    }

    /// The finding itself stays, because its counts are visible to the same users.
    pub(super) fn redact_finding(&self, finding: &mut Finding) {
        let Finding { kind, object, summary, evidence, command, steps, .. } = finding;
        let (vhost, name) = (object.vhost.as_deref().unwrap_or_default(), &*object.name);
        // Without a default arm, so that each new kind must say whether it quotes messages.
        let may_read = match kind {
            FindingKind::Unroutable => self.may_read(vhost, Place::Exchange(name, None)),
            FindingKind::StalledGroup => self.may_read(vhost, Place::Queue(name)),
            FindingKind::Undeliverable => {
                let is_queue = object.object_type == ObjectType::Queue;
                let kind = if is_queue { SourceKind::Queue } else { SourceKind::Exchange };
                self.may_read(vhost, Place::Undeliverable(kind, name, None))
            }
            FindingKind::StuckShovel => self.may_read_shovel(vhost, name),
            FindingKind::InvalidMessages | FindingKind::StuckLink => self.may_read(vhost, Place::Anywhere),
            FindingKind::ResourceAlarm
            | FindingKind::RefusedClient
            | FindingKind::RefusedRequest
            | FindingKind::DroppedClient
            | FindingKind::RefusedPublishes
            | FindingKind::IgnoredDelay
            | FindingKind::RetryCycle
            | FindingKind::RejectedMessages
            | FindingKind::GrowingUnacked
            | FindingKind::LeakedChannels
            | FindingKind::DrainedNode
            | FindingKind::LeakedConnections
            | FindingKind::LeakedQueues
            | FindingKind::OpenTransaction
            | FindingKind::UnconsumedMessages
            | FindingKind::IdleConsumers
            | FindingKind::SecondCluster
            | FindingKind::NodeDown
            | FindingKind::DamagedStorage
            | FindingKind::StoppedPart
            | FindingKind::TransactionsInDoubt
            | FindingKind::StreamOverrun
            | FindingKind::StuckConsumer
            | FindingKind::RedeliveryLoop
            | FindingKind::NoConsumers
            | FindingKind::GrowingBacklog
            | FindingKind::SequenceGap
            | FindingKind::DeadEnd
            | FindingKind::SlowReplica
            | FindingKind::MissingReplicas
            | FindingKind::ExpiringCertificate
            | FindingKind::IneffectiveSetting
            | FindingKind::PreviousArguments
            | FindingKind::ConnectionPerMessage
            | FindingKind::UnexaminedVhost
            | FindingKind::SharedClientId
            | FindingKind::SleepingDevices
            | FindingKind::DeclarationPerMessage => true,
        };
        if !may_read {
            mask_quotes(summary);
            mask_quotes(evidence);
            (*command, *steps) = (None, Vec::new());
        }
    }

    /// Returns whether the user may read the source of a shovel. Permissions say nothing about another broker, so its
    /// messages count as those of the shovel's whole vhost.
    fn may_read_shovel(&self, vhost: &str, name: &str) -> bool {
        let Some(shovel) = self.shared.topology().shovel(vhost, name).cloned() else { return false };
        let ShovelEnd { uris, queue, exchange, .. } = &shovel.settings().source;
        let place = match (queue, exchange) {
            (Some(queue), _) => Place::Queue(queue.as_str()),
            (None, Some(exchange)) => Place::Exchange(exchange.as_str(), None),
            (None, None) => Place::Anywhere,
        };
        uris.iter().all(|uri| match uri.address() {
            None => self.may_read(uri.vhost(), place),
            Some(_) => self.may_read(vhost, Place::Anywhere),
        })
    }
}

/// Removes everything between the first and the last quotation mark. A routing key may contain these marks itself, so the
/// text between two quotations cannot be kept.
pub(in crate::admin) fn mask_quotes(text: &mut String) {
    const MARKS: [char; 2] = ['\'', '"'];
    if let (Some(first), Some(last)) = (text.find(MARKS), text.rfind(MARKS)) {
        // Long errors are cut, possibly within a quotation that has marks of its own.
        let is_cut = first == last || text.contains("...") || text.len() >= UNCUT_BYTES_MAX;
        let end = if is_cut { text.len() } else { last + 1 };
        text.replace_range(first..end, "(hidden without read permission)");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_part_of_a_quotation_remains() {
        for (text, expected) in [
            ("no quotation", "no quotation"),
            ("the key 'a' b 'c' is lost", "the key # is lost"),
            ("the key 'was cut", "the key #"),
            ("the command \"a' b\" is unknown", "the command # is unknown"),
            ("'x' has the key 'was c...", "#"),
        ] {
            let mut text = text.to_owned();
            mask_quotes(&mut text);
            assert_eq!(text.replace("(hidden without read permission)", "#"), expected);
        }
    }
}
