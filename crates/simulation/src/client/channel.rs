//! The channel of one client. An operation is sent when the answer to the previous request has arrived. The channel tells
//! the model what it sends and receives, and checks the rules of the protocol itself.

use std::collections::{BTreeMap, VecDeque};

use crate::codec::{Decoder, Encoder};
use crate::machines::{USER, note_first_delivery};
use crate::model::{
    ChangeId, ChannelId, CommitId, Delivery, Demand, Fact, MessageId, Model, Origin, Place, Request, Rule,
    Sent, now,
};
use crate::props::Props;
use crate::scenario::{ClientSpec, Feature, QueueType, Settlement, Violation};
use crate::wire;

/// The meaning of a request for the model.
#[derive(Debug)]
enum Purpose {
    None,
    Change(ChangeId),
    Get(Place),
    /// With the tag of the consumer.
    Cancel(usize),
    Commit(CommitId, Vec<MessageId>),
    /// The answer must be the end of the channel or connection.
    Violation,
    Close,
}

struct Step {
    frames: Vec<u8>,
    /// Set if the next step must wait for an answer.
    request: Option<Purpose>,
}

/// A method with content whose frames are arriving.
struct Content {
    /// `None` for a returned message.
    delivery: Option<(u64, Place, Option<usize>, bool)>,
    header: Option<(u64, Props)>,
    body: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Open,
    /// It will end after its queued operations.
    Ending,
    Ended,
}

struct Consumer {
    place: Place,
    /// With `no_ack`: the messages that it may lose.
    removal: Option<ChangeId>,
    /// For an auto-delete queue: the deletion that its end may cause.
    deletion: Option<ChangeId>,
    is_active: bool,
    /// The number of its deliveries in `Channel::unsettled`. Counting them for each delivery would take minutes if many
    /// consumers read a stream.
    unsettled: usize,
    /// Since when the client has had a consumer on this queue without a break.
    consuming_since: u64,
}

#[derive(Clone, Copy)]
struct Held {
    id: MessageId,
    place: Place,
    consumer: Option<usize>,
    delivered: u64,
}

pub(crate) struct Channel {
    id: ChannelId,
    spec: ClientSpec,
    state: State,
    script: VecDeque<Step>,
    awaited: Option<Purpose>,
    /// When the last step was sent.
    sent_ms: u64,
    content: Option<Content>,
    published: u64,
    unconfirmed: BTreeMap<u64, Sent>,
    /// The message that was returned since the last confirm.
    returned: Option<MessageId>,
    /// The tag of a consumer ends in its index.
    consumers: Vec<Consumer>,
    last_tag: u64,
    unsettled: BTreeMap<u64, Held>,
    /// Publishes and settlements of the open transaction.
    transaction: (Vec<MessageId>, Vec<(u64, Held, Settlement)>),
    acknowledges_everything: bool,
    /// While a memory alarm blocks the connection: the size of the messages that it has published since.
    blocked_bytes: Option<usize>,
}

impl Channel {
    /// The first channel of a connection also makes its handshake.
    pub(super) fn open(id: ChannelId, spec: ClientSpec, is_first: bool) -> Self {
        let handshake =
            wire::handshake("/", USER, 0).map(|frames| Step { frames, request: Some(Purpose::None) });
        let mut channel = Self {
            id,
            spec,
            state: State::Open,
            script: handshake.into_iter().filter(|_| is_first).collect(),
            awaited: None,
            sent_ms: 0,
            content: None,
            published: 0,
            unconfirmed: BTreeMap::new(),
            returned: None,
            consumers: Vec::new(),
            last_tag: 0,
            unsettled: BTreeMap::new(),
            transaction: Default::default(),
            acknowledges_everything: false,
            blocked_bytes: None,
        };
        channel.call(&Encoder::method(20, 10).short(""));
        channel.call(&Encoder::method(60, 10).u32(0).u16(spec.prefetch).u8(0));
        channel.call(&if spec.is_transactional {
            Encoder::method(90, 10)
        } else {
            Encoder::method(85, 10).u8(0)
        });
        channel
    }

    pub(crate) fn id(&self) -> ChannelId {
        self.id
    }

    pub(crate) fn is_usable(&self) -> bool {
        self.state == State::Open
    }

    pub(super) fn has_ended(&self) -> bool {
        self.state == State::Ended
    }

    /// Returns the size of the messages that have passed a memory alarm, as the answer to `connection.close` proves.
    pub(crate) fn bytes_past_alarm(&self) -> usize {
        self.blocked_bytes.filter(|_| self.has_ended() && !self.spec.shares_connection).unwrap_or(0)
    }

    /// Adds what this channel holds and wants of a queue. A settlement frees the prefetch only with its commit.
    pub(crate) fn add_demand(&self, place: Place, demand: &mut Demand) {
        let held = || self.unsettled.values().chain(self.transaction.1.iter().map(|(_, held, _)| held));
        let is_free = |(tag, it): (usize, &Consumer)| {
            it.place == place
                && it.is_active
                && held().filter(|held| held.consumer == Some(tag)).count() < self.spec.prefetch.into()
        };
        demand.free.extend(self.consumers.iter().enumerate().any(is_free).then_some(self.id));
        demand.is_held |= held().any(|held| held.place == place);
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.has_ended()
            && (self.awaited.is_some() || !self.script.is_empty() || !self.unconfirmed.is_empty())
    }

    /// Describes what the broker still has to answer.
    pub(crate) fn pending(&self) -> Option<String> {
        let unconfirmed = self.unconfirmed.values().next();
        self.is_waiting().then(|| {
            format!("channel {} waits for {:?}, and a confirm of {unconfirmed:?}", self.id, self.awaited)
        })
    }

    fn send(&mut self, frames: Vec<u8>) {
        self.script.push_back(Step { frames, request: None });
    }

    fn request(&mut self, method: &Encoder, purpose: Purpose) {
        self.script.push_back(Step { frames: wire::method(method), request: Some(purpose) });
    }

    pub(crate) fn call(&mut self, method: &Encoder) {
        self.request(method, Purpose::None);
    }

    pub(crate) fn change(&mut self, method: &Encoder, change: ChangeId) {
        self.request(method, Purpose::Change(change));
    }

    pub(crate) fn violate(&mut self, how: Violation, model: &mut Model) {
        model.releases(self.id);
        self.state = State::Ending;
        self.script.push_back(Step { frames: wire::violation(how), request: Some(Purpose::Violation) });
    }

    pub(crate) fn publish(&mut self, frames: Vec<u8>, sent: Sent) {
        if let (Some(bytes), Sent::Message(_)) = (&mut self.blocked_bytes, sent) {
            *bytes += frames.len();
        }
        self.send(frames);
        if let (true, Sent::Message(id)) = (self.spec.is_transactional, sent) {
            return self.transaction.0.push(id);
        }
        self.published += 1;
        self.unconfirmed.insert(self.published, sent);
    }

    pub(crate) fn end_transaction(&mut self, commits: bool, model: &mut Model) {
        let (messages, settlements) = std::mem::take(&mut self.transaction);
        if !commits {
            model.rolled_back(&messages);
            settlements.into_iter().for_each(|(tag, held, _)| self.hold(tag, held));
            return self.call(&Encoder::method(90, 30));
        }
        let settled: Vec<_> = settlements.iter().map(|(_, held, how)| (held.id, held.place, *how)).collect();
        let commit = model.commit_sent(self.id, &messages, &settled);
        settlements.into_iter().for_each(|(_, held, how)| self.report_settlement(held, how, model));
        self.request(&Encoder::method(90, 20), Purpose::Commit(commit, messages));
    }

    pub(crate) fn consume(&mut self, place: Place, no_ack: bool, model: &mut Model) {
        let queue = model.spec_of(place);
        let no_ack = no_ack && queue.kind != QueueType::Stream && queue.partition_index().is_none();
        self.call(&wire::consume(&place.name(), &self.tag_of(self.consumers.len()), &queue, no_ack));
        model.subscribes(place, (self.id, self.consumers.len()), true);
        model.reads(place, self.id);
        let id = if let Place::Queue(id) = place { Some(id) } else { None };
        let removal = id.filter(|_| no_ack).map(|id| model.asks(Fact::NoAck(id), true));
        let origin = Origin::LastConsumer { is_mirrored: queue.has(Feature::Mirrored) };
        let deletion = id.filter(|_| queue.has(Feature::AutoDelete)).map(|id| model.deletes(id, origin));
        let consuming_since = self.consuming_since(place).unwrap_or_else(now);
        self.consumers.push(Consumer {
            place,
            removal,
            deletion,
            is_active: true,
            unsettled: 0,
            consuming_since,
        });
    }

    /// Partitions sort the workers of a connection by their tags, so these begin with the channel.
    fn tag_of(&self, consumer: usize) -> String {
        format!("{}-{consumer}", self.id)
    }

    fn hold(&mut self, tag: u64, held: Held) {
        if let Some(consumer) = held.consumer {
            self.consumers[consumer].unsettled += 1;
        }
        self.unsettled.insert(tag, held);
    }

    fn report_settlement(&self, held: Held, how: Settlement, model: &mut Model) {
        model.settled(held.id, held.place, how, self.id, held.delivered, self.consuming_since(held.place));
    }

    fn consuming_since(&self, place: Place) -> Option<u64> {
        let mut active =
            self.consumers.iter().filter(|consumer| consumer.place == place && consumer.is_active);
        active.next().map(|consumer| consumer.consuming_since)
    }

    pub(crate) fn cancel(&mut self, place: Place, model: &mut Model) {
        let Some(tag) = self.consumers.iter().position(|known| known.place == place && known.is_active)
        else {
            return;
        };
        self.consumers[tag].is_active = false;
        model.subscribes(place, (self.id, tag), false);
        self.request(&Encoder::method(60, 30).short(self.tag_of(tag)).u8(0), Purpose::Cancel(tag));
    }

    pub(crate) fn cancel_consumers_without_ack(&mut self, model: &mut Model) {
        let loses = |consumer: &&Consumer| consumer.is_active && consumer.removal.is_some();
        while let Some(place) = self.consumers.iter().find(loses).map(|consumer| consumer.place) {
            self.cancel(place, model);
        }
    }

    pub(crate) fn get(&mut self, place: Place, model: &mut Model) {
        model.reads(place, self.id);
        self.request(&Encoder::method(60, 70).u16(0).short(place.name()).u8(0), Purpose::Get(place));
    }

    pub(crate) fn settle(&mut self, skip: usize, count: usize, how: Settlement, model: &mut Model) {
        let tags: Vec<_> = self.unsettled.keys().copied().skip(skip).take(count).collect();
        // One frame can settle all deliveries up to a tag.
        let is_multiple = skip == 0 && how == Settlement::Ack && !self.spec.is_transactional;
        for tag in &tags {
            let held = self.unsettled.remove(tag).unwrap();
            if let Some(consumer) = held.consumer {
                self.consumers[consumer].unsettled -= 1;
            }
            if self.spec.is_transactional {
                self.transaction.1.push((*tag, held, how));
            } else {
                self.report_settlement(held, how, model);
            }
            let method = match how {
                Settlement::Ack if is_multiple && Some(tag) != tags.last() => continue,
                Settlement::Ack => Encoder::method(60, 80).u64(*tag).u8(is_multiple.into()),
                Settlement::Return => Encoder::method(60, 120).u64(*tag).u8(0b10),
                Settlement::Fail => Encoder::method(60, 90).u64(*tag).u8(1),
                Settlement::Reject => Encoder::method(60, 90).u64(*tag).u8(0),
            };
            self.send(wire::method(&method));
        }
    }

    /// Acknowledges all further deliveries as they arrive.
    pub(crate) fn acknowledge_everything(&mut self) {
        self.acknowledges_everything = true;
    }

    /// Acknowledges all that it has now, with a commit if it needs one.
    pub(crate) fn finish_work(&mut self, model: &mut Model) {
        self.settle(0, usize::MAX, Settlement::Ack, model);
        if !self.transaction.1.is_empty() {
            self.end_transaction(true, model);
        }
    }

    /// Closes the connection after all queued operations, or only the channel if others may share the connection.
    pub(crate) fn close(&mut self, model: &mut Model) {
        model.releases(self.id);
        self.state = State::Ending;
        let method =
            if self.spec.shares_connection { Encoder::method(20, 40) } else { Encoder::method(10, 50) };
        self.request(&method.u16(200).short("").u32(0), Purpose::Close);
    }

    /// The connection is about to end, perhaps before the broker has read all operations of this channel.
    pub(super) fn expect_end(&mut self, model: &mut Model) {
        if self.is_usable() {
            // The violation is never sent if its own channel is refused first.
            self.close(model);
        }
        if !self.has_ended() && self.spec.shares_connection {
            model.disconnected(self.id, false);
        }
    }

    pub(super) fn end(&mut self, is_orderly: bool, model: &mut Model) {
        if std::mem::replace(&mut self.state, State::Ended) == State::Ended {
            return;
        }
        model.disconnected(self.id, is_orderly);
        self.blocked_bytes = self.blocked_bytes.filter(|_| is_orderly);
        let requests =
            self.awaited.take().into_iter().chain(self.script.drain(..).filter_map(|step| step.request));
        let changes =
            requests.filter_map(|purpose| if let Purpose::Change(id) = purpose { Some(id) } else { None });
        let of_consumers = self.consumers.iter().flat_map(|it| [it.removal, it.deletion]).flatten();
        changes.chain(of_consumers).for_each(|change| model.unanswered(change));
    }

    /// Returns the frames that may be sent now, as if this were channel 1.
    pub(super) fn next_frames(&mut self) -> Option<Vec<u8>> {
        let step = self.awaited.is_none().then(|| self.script.pop_front())??;
        (self.awaited, self.sent_ms) = (step.request, now());
        Some(step.frames)
    }

    /// Tells the model what the channel waits for. `is_busy` says whether any channel of its connection waits.
    pub(super) fn report(&self, is_busy: bool, model: &mut Model) {
        if self.has_ended() {
            return;
        }
        let commit = if let Some(Purpose::Commit(commit, _)) = self.awaited { Some(commit) } else { None };
        model.awaits(self.id, self.awaited.as_ref().map(|_| Request { sent: self.sent_ms, commit }), is_busy);
        let has_room = |place| {
            let mut demand = Demand::default();
            self.add_demand(place, &mut demand);
            !demand.free.is_empty()
        };
        let waiting = self.consumers.iter().filter_map(|it| match it.place {
            Place::Queue(queue) if model.gets_dead_letters(queue) && has_room(it.place) => Some(queue),
            _ => None,
        });
        model.has_room_for(self.id, &waiting.collect::<Vec<_>>());
        let active = self.consumers.iter().filter(|it| it.is_active && !is_busy);
        active.filter_map(|it| it.deletion).for_each(|deletion| model.keeps_queue(deletion));
    }

    pub(super) fn on_frame(&mut self, kind: u8, payload: &[u8], model: &mut Model) {
        match (kind, &mut self.content) {
            _ if self.state == State::Ended => return,
            (1, None) => return self.on_method(Decoder(payload), model),
            (2, Some(Content { header: header @ None, .. })) => *header = Some(Props::decode(payload)),
            (3, Some(Content { header: Some(_), body, .. })) => body.extend(payload),
            // Methods of the connection can come at any point.
            (1, Some(_)) if payload.starts_with(&[0, 10]) => return self.on_method(Decoder(payload), model),
            _ => {
                return model.fail(format!("channel {} has an unexpected frame of type {kind}", self.id));
            }
        }
        let is_complete =
            |content: &mut Content| content.header.as_ref().unwrap().0 <= content.body.len() as u64;
        let Some(Content { delivery, header: Some((_, props)), body }) = self.content.take_if(is_complete)
        else {
            return;
        };
        let id = props.message_id.as_ref().and_then(|id| id.parse().ok()).unwrap_or(MessageId::MAX);
        let Some((tag, place, consumer, is_redelivered)) = delivery else {
            self.returned = Some(id);
            return;
        };
        model.check(tag == self.last_tag + 1, || format!("the delivery tag {tag} follows {}", self.last_tag));
        self.last_tag = tag;
        if !is_redelivered {
            note_first_delivery();
        }
        let no_ack = consumer.is_some_and(|consumer| self.consumers[consumer].removal.is_some());
        model.delivered(&Delivery {
            id,
            place,
            channel: self.id,
            consumer,
            no_ack,
            is_redelivered,
            props,
            body,
        });
        if no_ack {
            return model.settled(id, place, Settlement::Ack, self.id, now(), None);
        }
        self.hold(tag, Held { id, place, consumer, delivered: now() });
        if self.acknowledges_everything && self.is_usable() {
            self.settle(0, 1, Settlement::Ack, model);
        }
        let held = consumer.map_or(0, |consumer| self.consumers[consumer].unsettled);
        let messages = self.unsettled.values().filter(|held| held.consumer == consumer);
        let messages = messages.map(|held| (held.id, held.delivered));
        if held >= self.spec.prefetch.into() {
            let fits = held == usize::from(self.spec.prefetch) || model.may_exceed_prefetch(place, messages);
            model.require(Rule::Prefetch, fits, || {
                format!("a consumer of {place:?} has {held} messages, more than its prefetch")
            });
        }
    }

    /// Takes the fields with which the broker closes one channel, or the connection of several.
    pub(super) fn on_refusal(
        channels: &mut [Self],
        mut fields: Decoder<'_>,
        is_expected: bool,
        model: &mut Model,
    ) {
        let (code, text) = (fields.u16(), fields.short());
        let open: Vec<_> = channels.iter_mut().filter(|it| !it.has_ended()).collect();
        open.iter().for_each(|it| model.closed_by_broker(it.id, code, &text));
        let innocent =
            open.iter().filter(|it| !is_expected && !matches!(it.awaited, Some(Purpose::Violation)));
        let innocent: Vec<_> = innocent.map(|it| it.id).collect();
        if !innocent.is_empty() {
            model.refused(&innocent, code, &text);
        }
        for channel in open {
            tracing::debug!(target: "client", channel = channel.id, "closed with {code} {text}");
            if let (406, Some(Purpose::Commit(commit, ids))) = (code, &channel.awaited) {
                model.commit_refused(channel.id, *commit, ids);
            }
            channel.end(false, model);
        }
    }

    fn on_method(&mut self, mut fields: Decoder<'_>, model: &mut Model) {
        let content = |delivery| Some(Content { delivery, header: None, body: Vec::new() });
        match (fields.u16(), fields.u16()) {
            (10, 60) => self.blocked_bytes = fields.short().contains("memory").then_some(0),
            (10, 61) => self.blocked_bytes = None,
            (20, 40) => Self::on_refusal(std::slice::from_mut(self), fields, false, model),
            (60, 30) => self.consumers[consumer_of(&fields.short())].is_active = false,
            (60, 50) => self.content = content(None),
            (60, 60) => {
                let consumer = consumer_of(&fields.short());
                let place = self.consumers[consumer].place;
                self.content = content(Some((fields.u64(), place, Some(consumer), fields.u8() & 1 == 1)));
            }
            (60, id @ (80 | 120)) => {
                let (last, is_multiple) = (fields.u64(), fields.u8() & 1 == 1);
                let first = if is_multiple { 0 } else { last };
                let numbers: Vec<_> =
                    self.unconfirmed.range(first..=last).map(|(number, _)| *number).collect();
                model.check(numbers.last() == Some(&last), || {
                    format!("publish {last} is confirmed twice, or unknown")
                });
                let answered: Vec<_> =
                    numbers.iter().filter_map(|number| self.unconfirmed.remove(number)).collect();
                match self.returned.take() {
                    Some(returned) => model.returned(self.id, returned, &answered, id == 80),
                    None => answered.into_iter().for_each(|sent| model.confirmed(self.id, sent, id == 80)),
                }
            }
            method => match self.awaited.take() {
                None => model.fail(format!("channel {} has an answer {method:?} without a request", self.id)),
                // `purge-ok` and `delete-ok` have the number of messages.
                Some(Purpose::Change(change)) if matches!(method, (50, 31 | 41)) => {
                    model.removed(change, fields.u32());
                }
                Some(Purpose::Change(change)) => model.answered(change),
                Some(Purpose::Get(place)) if method == (60, 71) => {
                    self.content = content(Some((fields.u64(), place, None, fields.u8() & 1 == 1)));
                }
                Some(Purpose::Commit(commit, ids)) => {
                    model.committed(commit);
                    ids.into_iter().for_each(|id| model.confirmed(self.id, Sent::Message(id), true));
                }
                Some(Purpose::Cancel(tag)) => {
                    let consumer = &mut self.consumers[tag];
                    if let (Place::Queue(queue), Some(removal)) = (consumer.place, consumer.removal.take()) {
                        model.has_read_everything(self.id, queue, removal);
                    }
                }
                Some(Purpose::Violation) => model.fail(format!("a violation has the answer {method:?}")),
                Some(Purpose::Close) => self.end(true, model),
                Some(Purpose::Get(place)) => model.found_empty(place, self.sent_ms),
                Some(Purpose::None) => {}
            },
        }
    }
}

fn consumer_of(tag: &str) -> usize {
    tag.split_once('-').unwrap().1.parse().unwrap()
}
