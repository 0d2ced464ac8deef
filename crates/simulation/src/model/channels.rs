//! The state of each channel, and when the broker may have taken its deliveries back or missed its settlements.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{ChangeId, CommitId, Copy, Excuse, Fact, Harm, MessageId, Model, Place, Time, now};
use crate::machines::SLOWNESS;
use crate::scenario::{ClientSpec, QueueId};

/// Index into the list of all channels of a run.
pub(crate) type ChannelId = usize;

/// In real time, a client reports that it is busy a little after the operation that has caused this.
const REPORT_MS: u64 = 25 * SLOWNESS;

/// A request that awaits its answer.
#[derive(Clone, Copy)]
pub(crate) struct Request {
    pub(crate) sent: Time,
    pub(crate) commit: Option<CommitId>,
}

/// A settlement, with the time at which its channel had got the message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settled {
    pub(super) channel: ChannelId,
    pub(super) delivered: Time,
    pub(super) sent: Time,
}

pub(super) struct Channel {
    pub(super) spec: ClientSpec,
    /// When its connection was opened.
    pub(super) opened: Time,
    /// The spans in which its connection had unsent frames or awaited an answer, so that new frames had to wait.
    busy: Vec<Range<Time>>,
    pub(super) request: Option<Request>,
    /// When it has cancelled a consumer of which queue.
    pub(super) cancels: Vec<(Time, QueueId)>,
    /// Since when it has had a consumer with free prefetch, for each queue that gets dead letters.
    pub(super) waiting_since: BTreeMap<QueueId, Time>,
    /// Since when it is ending.
    leaving: Option<Time>,
    /// When it has ended, and whether in order, so that the broker has read all that it has sent.
    ended: Option<(Time, bool)>,
    /// The broker has closed it for a reason of its own, so that its deliveries have not failed.
    pub(super) is_blameless: bool,
}

impl Channel {
    pub(super) fn is_leaving(&self) -> bool {
        self.leaving.is_some()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.is_some()
    }

    pub(super) fn has_ended_in_order(&self) -> bool {
        self.ended.is_some_and(|(_, is_orderly)| is_orderly)
    }

    pub(super) fn busy_since(&self) -> Option<Time> {
        self.busy.last().filter(|span| span.end == Time::MAX).map(|span| span.start)
    }
}

impl Model {
    pub(crate) fn opens(&mut self, spec: ClientSpec, opened: Time) -> ChannelId {
        let (busy, request, cancels, waiting_since, leaving, ended, is_blameless) = Default::default();
        self.channels.push(Channel {
            spec,
            opened,
            busy,
            request,
            cancels,
            waiting_since,
            leaving,
            ended,
            is_blameless,
        });
        self.channels.len() - 1
    }

    /// Notes the open request of a channel, and whether its connection has anything to send or to wait for.
    pub(crate) fn awaits(&mut self, channel: ChannelId, request: Option<Request>, is_busy: bool) {
        let channel = &mut self.channels[channel];
        channel.request = request;
        match (channel.busy.last_mut().filter(|span| span.end == Time::MAX), is_busy) {
            (None, true) => channel.busy.push(now()..Time::MAX),
            (Some(span), false) => span.end = now(),
            _ => {}
        }
    }

    pub(crate) fn reads(&mut self, place: Place, channel: ChannelId) {
        self.readers.entry((place, channel)).or_insert_with(now);
    }

    /// A channel is about to end, so its messages may go to others.
    pub(crate) fn releases(&mut self, channel: ChannelId) {
        self.channels[channel].leaving.get_or_insert_with(now);
        self.shares.values_mut().for_each(|shares| shares.remove_workers(channel));
    }

    pub(crate) fn disconnected(&mut self, channel: ChannelId, is_orderly: bool) {
        self.releases(channel);
        self.channels[channel].ended = Some((now(), is_orderly));
    }

    /// A consumer with `no_ack` has got its `cancel-ok`, and so all messages that have reached its node. The queue keeps
    /// the others.
    pub(crate) fn has_read_everything(&mut self, channel: ChannelId, queue: QueueId, no_ack: ChangeId) {
        self.history.withdraw(no_ack);
        // A queue that has lost contact may not know of the cancellation yet.
        self.history.end(no_ack, !self.may_lose_contact(channel, queue, now(), now()));
    }

    /// Returns the channels that have asked for messages of a queue before a time.
    pub(super) fn readers_of(&self, queue: QueueId, until: Time) -> impl Iterator<Item = ChannelId> {
        let all = self.readers.range((Place::Queue(queue), 0)..=(Place::Queue(queue), ChannelId::MAX));
        all.filter(move |(_, since)| **since <= until).map(|((_, channel), _)| *channel)
    }

    /// The broker requeues the messages of a channel before it closes it, so others may get them first.
    pub(super) fn may_be_leaving(&self, channel: ChannelId) -> bool {
        self.channels[channel].is_leaving() || self.may_be_closed(channel)
    }

    /// Whether a queue may have lost contact with a channel in a span. The failure of a leader is no reason for that.
    ///
    /// docs/guides/clusters.md: "Consumers that are connected to other nodes keep their unacknowledged messages."
    /// docs/guides/clusters.md: "Its unacknowledged messages are delivered again, marked as redelivered."
    pub(super) fn may_lose_contact(&self, channel: ChannelId, queue: QueueId, from: Time, to: Time) -> bool {
        let (Channel { spec, opened, .. }, faults) = (&self.channels[channel], &self.history.faults);
        if self.setup.nodes == 1 {
            return faults.any(Harm::End, from, to) && faults.may_have_ended(0, *opened, to);
        }
        let is_separated = |node| faults.hit(node, Harm::Separation, from, to);
        is_separated(spec.node)
            || self.transient_home(queue).is_some_and(is_separated)
            || self.may_be_replicated(queue)
                && faults.may_keep_separated_leader(self.setup.tolerated_failures(), from, to)
    }

    /// Whether deliveries may have been lost between the queue and the node of a channel, also with a leader that has failed.
    pub(super) fn may_miss_deliveries(
        &self,
        channel: ChannelId,
        queue: QueueId,
        from: Time,
        to: Time,
    ) -> bool {
        self.setup.nodes > 1
            && !self.is_gone(channel, from)
            && match self.may_be_replicated(queue) {
                true => self.history.faults.any(Harm::Refusals, from, to),
                false => self.may_lose_contact(channel, queue, from, to),
            }
    }

    /// Whether the queue may have taken a delivery back in a span, or have got a late settlement of an earlier one.
    pub(super) fn may_be_taken_back(&self, copy: &Copy, queue: QueueId, from: Time, to: Time) -> bool {
        // docs/internals/cluster.md: "An acknowledgement of the first delivery still settles its message"
        let in_flight =
            copy.finished.filter(|it| it.delivered < from && self.done_by(it.channel, it.sent) >= from);
        let from = in_flight.map_or(from, |it| it.delivered);
        Excuse::LostContact
            .covers(copy.receivers.iter().any(|it| self.may_lose_contact(*it, queue, from, to)))
    }

    /// Returns the channel for which the queue certainly still keeps a message as unacknowledged.
    pub(super) fn holder_of(&self, copy: &Copy, queue: QueueId) -> Option<ChannelId> {
        copy.holder.filter(|holder| {
            !self.may_be_leaving(*holder) && !self.may_be_taken_back(copy, queue, copy.held_since, now())
        })
    }

    /// Returns by when the broker has finished an operation of a channel, if it ever does.
    pub(super) fn done_by(&self, channel: ChannelId, sent: Time) -> Time {
        let Channel { busy, ended, .. } = &self.channels[channel];
        let span = busy.iter().rfind(|span| span.start <= sent + REPORT_MS);
        let written = span.map_or(sent, |span| span.end.min(ended.map_or(Time::MAX, |(at, _)| at)));
        self.history.faults.done_by(written.max(sent))
    }

    /// Whether a settlement may have had no lasting effect.
    pub(super) fn may_be_undone(&self, settled: Settled, copy: &Copy, queue: QueueId) -> bool {
        let done = self.done_by(settled.channel, settled.sent);
        let may_be_unread = match self.channels[settled.channel].ended {
            Some((ended, is_orderly)) => !is_orderly && ended <= done,
            None => now() <= done && self.may_be_closed(settled.channel),
        };
        Excuse::UnreadSettlement.covers(may_be_unread)
            || self.may_be_taken_back(copy, queue, settled.delivered, done)
    }

    /// Returns by when the broker has taken back the deliveries of a channel, or `None` if that is not ending.
    pub(super) fn returned_by(&self, channel: ChannelId) -> Option<Time> {
        let ended = self.channels[channel].ended.map_or(Time::MAX, |(at, _)| at);
        self.may_be_leaving(channel).then(|| self.history.faults.done_by(ended))
    }

    /// Whether the broker had certainly forgotten a channel at a time.
    fn is_gone(&self, channel: ChannelId, at: Time) -> bool {
        self.channels[channel].ended.is_some_and(|(ended, _)| self.history.faults.done_by(ended) < at)
    }

    /// Whether messages that were sent to a channel may have returned in a span, even ones that it has not seen.
    pub(super) fn may_give_back(&self, channel: ChannelId, queue: QueueId, from: Time, to: Time) -> bool {
        let Channel { cancels, leaving, .. } = &self.channels[channel];
        let is_cancelled =
            |(at, of): &(Time, QueueId)| *of == queue && *at <= to && self.done_by(channel, *at) >= from;
        !self.is_gone(channel, from)
            && (leaving.map_or_else(|| self.may_be_closed(channel), |since| since <= to)
                || cancels.iter().any(is_cancelled)
                || self.may_lose_contact(channel, queue, from, to))
    }

    /// Takes the messages of a consumer that has more than its prefetch, each with the time of its delivery.
    pub(crate) fn may_exceed_prefetch(
        &self,
        place: Place,
        mut held: impl Iterator<Item = (MessageId, Time)>,
    ) -> bool {
        let Place::Queue(queue) = place else { return false };
        held.any(|(id, since)| {
            let copy = self.messages.get(id).and_then(|message| message.copies.get(&place));
            copy.is_some_and(|copy| self.may_be_taken_back(copy, queue, since, now()))
                || Excuse::LostContact.covers(
                    self.readers_of(queue, now()).any(|it| self.may_lose_contact(it, queue, since, now())),
                )
        })
    }

    pub(super) fn has_existed_since(&self, queue: QueueId, since: Time) -> bool {
        self.history.is_certain(Fact::Exists(queue), since, now())
    }
}
