//! Returns mandatory messages to their publisher, together with their confirms.
//!
//! `basic.return` has no publish number, so clients pair it with a confirm by their order: lapin gives it to whichever
//! publish is confirmed next. Suppose that publish 1 waits for its sync, and publish 2 is unroutable. If the return were
//! sent at once, the client would report 1 as returned and 2 as delivered. So a return waits in the channel's
//! [`ConfirmTracker`](warren_broker::channel::confirm::ConfirmTracker) for the turn of its confirm.

use bytes::Bytes;
use warren_broker::batch::{self, Message};
use warren_broker::channel::confirm::Return;
use warren_broker::debug_unreachable;
use warren_broker::ids::QueueId;
use warren_protocol::reply_code::ReplyCode;

use super::context::Context;
use crate::base::inputs::UnplacedBatch;
use crate::queues::shard::route;

impl Context {
    /// Returns an unroutable mandatory message. `publish` is its publish number in confirm mode.
    pub(super) fn return_unroutable(&mut self, number: u16, publish: Option<u64>, message: &Message<'_>) {
        self.return_message(number, publish, ReplyCode::NoRoute.name(), message);
    }

    /// Returns a message with this reply text. `publish` is its publish number in confirm mode.
    pub(super) fn return_message(
        &mut self,
        number: u16,
        publish: Option<u64>,
        text: &'static str,
        message: &Message<'_>,
    ) {
        let confirms = self.channels.get_mut(number).and_then(|channel| channel.confirms.as_mut());
        let Some((confirms, publish)) = confirms.zip(publish) else {
            return self.output.return_message(number, text, message);
        };
        let mut record = Vec::new();
        message.encode(&mut record);
        self.output.hold_return(record.len());
        confirms.hold_return(publish, Return { text, record: Bytes::from(record) });
    }

    /// Writes the waiting returns of a channel that is closing. No confirm may follow them.
    pub(super) fn write_last_returns(&mut self, number: u16) {
        let confirms = self.channels.get_mut(number).and_then(|channel| channel.confirms.as_mut());
        for returned in confirms.into_iter().flat_map(|confirms| confirms.take_returns()) {
            self.output.write_held_return(number, &returned);
        }
    }

    /// Handles publishes whose queue was deleted while they were in flight. Those that have no other queue are
    /// unroutable, as if they had been published a moment later.
    pub(super) fn on_queue_gone(&mut self, UnplacedBatch { queue, batch, confirm }: &UnplacedBatch) {
        let Some(id) = confirm.channel else {
            return debug_unreachable!("only mandatory requests have no channel, and they are no batches");
        };
        let numbers = confirm.ranges.iter().flat_map(|(first, count)| *first..first + count);
        // Messages from before `confirm.select` come first, and have no publish number.
        let unnumbered = (batch.count as usize).saturating_sub(numbers.clone().count());
        for (number, message) in numbers.zip(batch::messages(&batch.records).skip(unnumbered)) {
            let channel = self.channels.get_mut(id.number).filter(|channel| channel.epoch == id.epoch);
            // The channel may have been closed since these messages were published.
            let Some(confirms) = channel.and_then(|channel| channel.confirms.as_mut()) else { return };
            let is_unroutable = confirms.lose_queue(number);
            let is_returned = is_unroutable && confirms.is_mandatory(number);
            if is_returned {
                self.return_unroutable(id.number, Some(number), &message);
            }
            // The confirm of a half message promises that its exchange has it.
            let must_repeat = is_unroutable
                && !is_returned
                && (message.role.is_transactional() || self.has_other_way(&message, *queue));
            self.on_confirmed(id, &[(number, 1)], !must_repeat);
        }
    }

    /// Whether a message would reach a queue without the one that is `gone`, which this node may still know.
    ///
    /// Its publisher then gets a nack. A confirm would lose a message that, for instance, an alternate exchange should
    /// catch. Routing it again here could put it behind later messages of the same publisher.
    fn has_other_way(&self, message: &Message<'_>, gone: QueueId) -> bool {
        let (vhost, exchange) = (self.access.vhost(), String::from_utf8_lossy(message.exchange));
        let mut targets = Vec::new();
        let routed = route(
            &self.shared.config,
            &self.shared.current_topology,
            vhost,
            &exchange,
            message,
            false,
            &mut targets,
        );
        targets.retain(|target| target.id != gone);
        routed.is_ok_and(|_| !targets.is_empty())
            || self.shared.topology().exchange(vhost, &exchange).is_some_and(|it| it.alternate.is_some())
    }
}
