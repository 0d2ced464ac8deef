//! The limits of a queue take effect, from an argument or a policy, and `basic.get` finds a message that is ready.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{Delivery, Model, Place, Rule, Time, Verdict, now};
use crate::scenario::{Feature, QueueId};

#[derive(Default)]
pub(super) struct Seen {
    /// For each queue, the number of messages that it certainly had when the drain began.
    lengths: BTreeMap<QueueId, i32>,
    /// From request to answer, each `basic.get` that has found nothing in a queue that had no reason to withhold a message.
    empty: Vec<(QueueId, Range<Time>)>,
}

impl Model {
    pub(crate) fn found_empty(&mut self, place: Place, asked: Time) {
        let Place::Queue(queue) = place else { return };
        // docs/guides/rate-limits.md: "Without a token, `basic.get` answers `get-empty`."
        // docs/guides/message-groups.md: "`basic.get` can answer `get-empty` although the queue is not empty"
        let withholds = |it| {
            matches!(
                it,
                Feature::Rate(..) | Feature::TenantRate(..) | Feature::MaxUnacked(_) | Feature::Groups
            )
        };
        let may_be_held = self.shares.get(&queue).is_some_and(super::sharing::Shares::has_had_consumers)
            || self.may_be_held_by_transfer(queue, asked);
        if !may_be_held && !self.features(queue, 0).any(withholds) {
            Rule::GetFindsMessages.is_broken(false);
            self.limits.empty.push((queue, asked..now()));
        }
    }

    /// For a message that the queue has got once, from its publisher.
    pub(super) fn check_limits(&mut self, delivery: &Delivery, queue: QueueId) -> Verdict {
        self.check_failed_deliveries(delivery, queue)?;
        let (message, asked) = (&self.messages[delivery.id], self.asked(delivery));
        let Some(stored) = message.confirmed.filter(|_| message.is_routed_at_once()) else { return Ok(()) };
        let was_ready =
            |(of, get): &(QueueId, Range<Time>)| *of == queue && stored < get.start && get.end < asked;
        if !delivery.is_redelivered && self.limits.empty.iter().any(was_ready) {
            return Err("basic.get has not found it".to_owned());
        }
        if asked >= self.drain_began { self.check_length(delivery, queue) } else { Ok(()) }
    }

    /// docs/reference/queues-and-exchanges.md: "the number of ready messages and on their total body size in bytes"
    fn check_length(&mut self, delivery: &Delivery, queue: QueueId) -> Verdict {
        let (message, spec) = (&self.messages[delivery.id], &self.setup.queues[queue]);
        let refuses = spec.has(Feature::RejectPublish) || spec.has(Feature::RejectPublishDlx);
        // A queue that refuses publishes keeps what it has when a policy comes or a consumer leaves.
        let since = if refuses { message.sent } else { self.drain_began };
        let limits = self.certain_features(queue, since);
        let Some(limit) =
            limits.filter_map(|it| if let Feature::MaxLength(it) = it { Some(it) } else { None }).min()
        else {
            return Ok(());
        };
        // docs/guides/clusters.md: "A queue that becomes full after this check still accepts the messages."
        let may_exceed = refuses
            && (message.transaction.is_some() || self.features(queue, 0).any(|it| it == Feature::Tenants))
            || self
                .readers_of(queue, self.drain_began - 1)
                .any(|it| self.may_give_back(it, queue, since, now()))
            || self.may_be_held_by_transfer(queue, since);
        if may_exceed {
            return Ok(());
        }
        let length = self.limits.lengths.entry(queue).or_default();
        *length += 1;
        Rule::LengthLimit.require(*length <= limit, || format!("its queue had more than {limit} messages"))
    }

    /// docs/reference/queues-and-exchanges.md: "the header `x-delivery-count` contains the number of failed deliveries"
    fn check_failed_deliveries(&self, delivery: &Delivery, queue: QueueId) -> Verdict {
        let (message, counted) = (&self.messages[delivery.id], delivery.number_in("x-delivery-count"));
        let certain = message
            .copies
            .get(&delivery.place)
            .filter(|_| !self.may_be_held_up(delivery))
            .map_or(0, |copy| {
                copy.returns.iter().filter(|it| !self.may_be_undone(**it, copy, queue)).count()
            });
        if let Some(counted) = counted {
            let possible = certain..=self.failed_deliveries_max(delivery.id, queue);
            Rule::DeliveryCount.require(possible.contains(&(counted as usize)), || {
                format!("{counted} deliveries count as failed instead of {possible:?}")
            })?;
        }
        self.certain_features(queue, message.sent).try_for_each(|feature| match feature {
            Feature::DeliveryLimit(limit) if certain > 0 => Rule::DeliveryLimit
                .require(certain <= limit as usize, || {
                    format!("it is back after {certain} failed deliveries")
                }),
            _ => Ok(()),
        })
    }
}
