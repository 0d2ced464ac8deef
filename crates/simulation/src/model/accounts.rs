//! Each publish is stored, returned, or counted under a reason.

use super::{ChannelId, Fact, Harm, MessageId, Model, Rule, Sent, Time, Withdrawal, now};
use crate::scenario::DAY_MS;

impl Model {
    fn cancelled_too_late(&mut self, channel: ChannelId, id: MessageId) {
        self.messages[id].withdrawal = Withdrawal::TooLate;
        let due = self.messages[id].sent + self.messages[id].delay_ms();
        if now() + self.history.clock_error_ms() < due {
            self.expect_outage(&[self.channels[channel].spec.node], now(), || {
                format!("message {id} could not be cancelled long before the end of its delay")
            });
        }
    }

    pub(crate) fn confirmed(&mut self, channel: ChannelId, sent: Sent, is_ack: bool) {
        let at = Some(now());
        if let (Sent::Message(id), false) = (sent, is_ack) {
            self.messages[id].is_refused = true;
        }
        match (sent, is_ack) {
            (Sent::Message(id), true) if self.messages[id].is_half() => self.messages[id].stored = at,
            (Sent::Message(id) | Sent::Commit(id), true) => {
                self.messages[id].confirmed.get_or_insert_with(now);
                // docs/reference/queues-and-exchanges.md: "A publish that matches no queue is returned if it is
                // `mandatory`"
                if self.messages[id].is_mandatory {
                    let has_queue = !self.first_queues(id).is_empty();
                    self.require(Rule::UnroutableIsReturned, has_queue, || {
                        format!("message {id} is not returned")
                    });
                }
            }
            (Sent::Withdrawal(id), true) if self.messages[id].withdrawal == Withdrawal::Sent => {
                self.messages[id].withdrawal = Withdrawal::Confirmed;
                let is_undelivered = self.messages[id].copies.is_empty();
                self.require(Rule::WithdrawalIsFinal, is_undelivered, || {
                    format!("message {id} was delivered, and then withdrawn with success")
                });
            }
            (Sent::Withdrawal(_), true) => {}
            // docs/guides/transactional-messages.md: "An exchange remembers outcomes for 24 hours"
            (Sent::Commit(id), false) if self.messages[id].released.is_some_and(|at| now() - at > DAY_MS) => {
            }
            (Sent::Message(id) | Sent::Commit(id) | Sent::Withdrawal(id), false) => self.nacked(id, channel),
        }
    }

    /// Takes a returned message, and the publishes that the next confirm has answered.
    ///
    /// docs/reference/queues-and-exchanges.md: "confirm after a `basic.return` covers the returned message and no other."
    pub(crate) fn returned(&mut self, channel: ChannelId, id: MessageId, answered: &[Sent], is_ack: bool) {
        match *answered {
            [sent @ Sent::Withdrawal(cancelled)] if cancelled == id => {
                self.cancelled_too_late(channel, id);
                self.confirmed(channel, sent, is_ack);
            }
            [Sent::Message(published)] if published == id && self.messages[id].is_mandatory => {
                let is_routed =
                    (0..self.setup.queues.len()).any(|queue| self.is_certainly_routed(id, queue, now()));
                if is_routed || !is_ack {
                    self.expect_outage(&[self.channels[channel].spec.node], now(), || {
                        format!("message {id} is returned although it has a queue, or with a nack")
                    });
                }
                // No consumer may get it, or have got it.
                self.messages[id].released = None;
                let is_undelivered = self.messages[id].copies.is_empty();
                self.require(Rule::ReturnIsFinal, is_undelivered, || {
                    format!("message {id} was delivered, and then returned")
                });
            }
            _ => self.fail(format!("the confirm after the return of message {id} is for {answered:?}")),
        }
    }

    pub(crate) fn rolled_back(&mut self, ids: &[MessageId]) {
        ids.iter().for_each(|id| self.messages[*id].is_refused = true);
    }

    /// Whether the nodes still have all their counters.
    pub(crate) fn has_complete_counters(&self) -> bool {
        !self.history.faults.any(Harm::Refusals, 0, now()) && !self.setup.is_rabbitmq
    }

    /// Takes the number of publishes that all nodes have counted as refused, after all clients have left.
    ///
    /// It must lie between the number of refusals that clients have seen, and that of the copies which may not be stored.
    /// Where each publish has one queue and an answer, these are the same number. Each dialogue may add one.
    ///
    /// docs/guides/undeliverable-messages.md: "Every publish is stored, unroutable, or counted under a reason"
    pub(crate) fn check_refused_count(&mut self, counted: u64, dialogues: u64) {
        let ids = 0..self.messages.len();
        let is_certainly_refused = |id: &MessageId| {
            let message = &self.messages[*id];
            // A node that was not up to date rejects messages that their queues have stored.
            message.is_refused
                && !self.history.is_disturbed(message.sent, Time::MAX)
                && self.channels[message.channel].has_ended_in_order()
                && (0..self.setup.queues.len()).any(|queue| self.is_certainly_routed(*id, queue, Time::MAX))
        };
        let refused = ids.clone().filter(is_certainly_refused).count() as u64;
        self.check(counted >= refused, || {
            format!("{refused} publishes were refused, but only {counted} counted")
        });
        // Shovels publish too.
        if self.history.transfers(0).next().is_none()
            && let Some(possible) = ids.map(|id| self.refusals_max(id)).sum::<Option<u64>>()
        {
            self.require(Rule::RefusalsAreCounted, counted <= possible + dialogues, || {
                format!("at most {possible} publishes were not stored, but {counted} count as refused")
            });
        }
    }

    /// Returns how often a message may count as refused: once for each of its queues, unless it is certainly stored.
    /// Returns `None` for a waiting message, since each of the requests that follow it may be refused too.
    fn refusals_max(&self, id: MessageId) -> Option<u64> {
        let (message, queues) = (&self.messages[id], self.first_queues(id));
        let is_kept = |queue: &_| self.history.is_certain(Fact::Exists(*queue), message.sent, Time::MAX);
        let is_stored = message.confirmed.is_some() && queues.iter().all(is_kept);
        message.is_routed_at_once().then_some(if is_stored { 0 } else { queues.len().max(1) as u64 })
    }
}
