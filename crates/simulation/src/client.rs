//! An AMQP connection with one channel. It never waits: operations are queued, and sent when the answer to the previous
//! request has arrived. It tells the model what it sends and receives, and checks the rules of the protocol itself.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use warren_machine::net::TcpStream;

use crate::codec::{Decoder, Encoder, table};
use crate::machines::{Port, USER, address, note_first_delivery};
use crate::model::{ChangeId, CommitId, Delivery, MessageId, Model, Place, Sent};
use crate::props::Props;
use crate::scenario::{ClientSpec, NodeId, QueueType, Settlement, Violation};
use crate::wire;

enum Socket {
    Connecting(Pin<Box<dyn Future<Output = io::Result<TcpStream>>>>),
    Open(TcpStream),
    Closed,
}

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

/// The side that has sent `connection.close`.
#[derive(Clone, Copy, PartialEq)]
enum Ending {
    None,
    ByClient,
    ByBroker,
}

struct Consumer {
    place: Place,
    /// With `no_ack`: the messages that it may lose.
    removal: Option<ChangeId>,
    is_active: bool,
    /// Since when the client has had a consumer on this queue without a break.
    consuming_since: u64,
}

pub(crate) struct Connection {
    /// Unique in the run.
    number: usize,
    opened_ms: u64,
    spec: ClientSpec,
    socket: Socket,
    script: VecDeque<Step>,
    awaited: Option<Purpose>,
    output: VecDeque<u8>,
    input: Vec<u8>,
    content: Option<Content>,
    published: u64,
    unconfirmed: BTreeMap<u64, Sent>,
    /// The message that was returned since the last confirm.
    returned: Option<MessageId>,
    /// Tags of consumers are indexes.
    consumers: Vec<Consumer>,
    last_tag: u64,
    /// With the consumer and the time of the delivery.
    unsettled: BTreeMap<u64, (MessageId, Place, Option<usize>, u64)>,
    /// Publishes and settlements of the open transaction.
    transaction: (Vec<MessageId>, Vec<(MessageId, Place, Settlement)>),
    /// Changes that are uncertain until the connection has ended.
    open_changes: Vec<ChangeId>,
    ending: Ending,
    acknowledges_everything: bool,
    has_violated: bool,
    /// While a memory alarm blocks the connection: the size of the messages that it has published since.
    blocked_bytes: Option<usize>,
}

impl Connection {
    pub(crate) fn open(number: usize, spec: ClientSpec) -> Self {
        let connecting = TcpStream::connect(address(spec.node, Port::Amqp));
        let mut connection = Self {
            number,
            opened_ms: crate::model::now(),
            spec,
            socket: Socket::Connecting(Box::pin(connecting)),
            script: VecDeque::from([Step {
                frames: b"AMQP\0\0\x09\x01".to_vec(),
                request: Some(Purpose::None),
            }]),
            awaited: None,
            output: VecDeque::new(),
            input: Vec::new(),
            content: None,
            published: 0,
            unconfirmed: BTreeMap::new(),
            returned: None,
            consumers: Vec::new(),
            last_tag: 0,
            unsettled: BTreeMap::new(),
            transaction: Default::default(),
            open_changes: Vec::new(),
            ending: Ending::None,
            acknowledges_everything: false,
            has_violated: false,
            blocked_bytes: None,
        };
        let capabilities =
            table([("consumer_cancel_notify", true.into()), ("connection.blocked", true.into())]);
        let start_ok = Encoder::method(10, 11).table(&table([("capabilities", capabilities.into())]));
        connection.call(&start_ok.short("PLAIN").long(format!("\0{USER}\0{USER}")).short("en_US"));
        connection.send(wire::method(&wire::tune_ok()));
        connection.call(&Encoder::method(10, 40).short("/").short("").u8(0));
        connection.call(&Encoder::method(20, 10).short(""));
        connection.call(&Encoder::method(60, 10).u32(0).u16(spec.prefetch).u8(0));
        connection.call(&if spec.is_transactional {
            Encoder::method(90, 10)
        } else {
            Encoder::method(85, 10).u8(0)
        });
        connection
    }

    pub(crate) fn number(&self) -> usize {
        self.number
    }

    pub(crate) fn node(&self) -> NodeId {
        self.spec.node
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.socket, Socket::Closed)
    }

    /// Returns the size of the messages that have passed a memory alarm, as the answer to `connection.close` proves.
    pub(crate) fn bytes_past_alarm(&self) -> usize {
        self.blocked_bytes.filter(|_| self.is_closed()).unwrap_or(0)
    }

    /// Whether a consumer of this queue certainly has free prefetch. That is not tracked for transactions.
    pub(crate) fn wants_messages(&self, place: Place) -> bool {
        let held = |tag| self.unsettled.values().filter(|(.., holder, _)| *holder == Some(tag)).count();
        let mut consumers =
            self.consumers.iter().enumerate().filter(|(_, it)| it.place == place && it.is_active);
        !self.is_closed()
            && !self.spec.is_transactional
            && consumers.any(|(tag, _)| held(tag) < self.spec.prefetch.into())
    }

    /// Describes what the broker still has to answer.
    pub(crate) fn pending(&self) -> Option<String> {
        let unconfirmed = self.unconfirmed.values().next();
        let is_waiting = self.awaited.is_some() || !self.script.is_empty() || unconfirmed.is_some();
        (is_waiting && !self.is_closed()).then(|| {
            format!(
                "connection {} waits for {:?}, and a confirm of {unconfirmed:?}",
                self.number, self.awaited
            )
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

    /// Notes a change that may happen at any time until the end of the connection.
    pub(crate) fn may_cause(&mut self, change: ChangeId) {
        self.open_changes.push(change);
    }

    pub(crate) fn violate(&mut self, how: Violation, model: &mut Model) {
        model.releases(self.number);
        self.has_violated = true;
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
            // The deliveries stay with the channel, which does not settle them again.
            return self.call(&Encoder::method(90, 30));
        }
        let commit = model.commit_sent(&messages, &settlements);
        settlements.into_iter().for_each(|(id, place, how)| {
            model.settled(id, place, how, self.number, self.consuming_since(place));
        });
        self.request(&Encoder::method(90, 20), Purpose::Commit(commit, messages));
    }

    pub(crate) fn consume(&mut self, place: Place, no_ack: bool, model: &mut Model) {
        let queue = model.spec_of(place);
        let no_ack = no_ack && queue.kind != QueueType::Stream && queue.partition_index().is_none();
        self.call(&wire::consume(&place.name(), &self.consumers.len().to_string(), &queue, no_ack));
        model.subscribes(place, (self.number, self.consumers.len()), true);
        model.reads(place, self.number);
        let removal = no_ack.then(|| model.consumes_without_ack(place));
        let consuming_since = self.consuming_since(place).unwrap_or_else(crate::model::now);
        self.consumers.push(Consumer { place, removal, is_active: true, consuming_since });
        self.open_changes.extend(removal);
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
        model.subscribes(place, (self.number, tag), false);
        self.request(&Encoder::method(60, 30).short(tag.to_string()).u8(0), Purpose::Cancel(tag));
    }

    pub(crate) fn cancel_consumers_without_ack(&mut self, model: &mut Model) {
        let loses = |consumer: &&Consumer| consumer.is_active && consumer.removal.is_some();
        while let Some(place) = self.consumers.iter().find(loses).map(|consumer| consumer.place) {
            self.cancel(place, model);
        }
    }

    pub(crate) fn get(&mut self, place: Place, model: &mut Model) {
        model.reads(place, self.number);
        self.request(&Encoder::method(60, 70).u16(0).short(place.name()).u8(0), Purpose::Get(place));
    }

    pub(crate) fn settle(&mut self, skip: usize, count: usize, how: Settlement, model: &mut Model) {
        if self.awaited.is_some() || self.script.iter().any(|step| step.request.is_some()) {
            model.settles_behind_request(self.number);
        }
        let tags: Vec<_> = self.unsettled.keys().copied().skip(skip).take(count).collect();
        // One frame can settle all deliveries up to a tag, unless some of them have been rolled back.
        let is_multiple = skip == 0 && how == Settlement::Ack && !self.spec.is_transactional;
        for tag in &tags {
            let (id, place, ..) = self.unsettled.remove(tag).unwrap();
            if self.spec.is_transactional {
                self.transaction.1.push((id, place, how));
            } else {
                model.settled(id, place, how, self.number, self.consuming_since(place));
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

    pub(crate) fn send_heartbeat(&mut self) {
        let is_idle = self.script.is_empty() && matches!(self.socket, Socket::Open(_));
        if is_idle || self.awaited.is_some() || self.ending == Ending::ByBroker {
            self.output.extend(wire::frame(8, 0, &[]));
        }
    }

    /// Closes the connection after all queued operations.
    pub(crate) fn close(&mut self, model: &mut Model) {
        model.releases(self.number);
        if self.ending == Ending::None {
            self.ending = Ending::ByClient;
        }
        self.request(&Encoder::method(10, 50).u16(200).short("").u32(0), Purpose::Close);
    }

    /// Closes the socket.
    pub(crate) fn abort(&mut self, model: &mut Model) {
        if std::mem::replace(&mut self.socket, Socket::Closed).is_closed() {
            return;
        }
        let is_orderly = self.ending == Ending::ByClient && self.awaited.is_none() && self.script.is_empty();
        model.disconnected(self.number, is_orderly);
        self.blocked_bytes = self.blocked_bytes.filter(|_| is_orderly);
        let requests =
            self.awaited.take().into_iter().chain(self.script.drain(..).filter_map(|step| step.request));
        let changes =
            requests.filter_map(|purpose| if let Purpose::Change(id) = purpose { Some(id) } else { None });
        changes.chain(self.open_changes.drain(..)).for_each(|change| model.unanswered(change));
    }

    /// Sends and receives as much as is possible now.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>, model: &mut Model) {
        if let Socket::Connecting(connecting) = &mut self.socket
            && let Poll::Ready(result) = connecting.as_mut().poll(context)
        {
            match result {
                Ok(socket) => self.socket = Socket::Open(socket),
                Err(reason) => {
                    model.expect_fault_since(self.opened_ms, || format!("a connection is refused: {reason}"));
                    return self.abort(model);
                }
            }
        }
        if let Err(reason) = self.read(context, model).and_then(|()| self.write(context)) {
            if !self.has_violated {
                model.expect_fault_since(self.opened_ms, || {
                    format!("connection {} has ended: {reason}", self.number)
                });
            }
            self.abort(model);
        }
        model
            .awaits(self.number, self.awaited.as_ref().map(|purpose| matches!(purpose, Purpose::Commit(..))));
    }

    fn write(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let Socket::Open(socket) = &mut self.socket else { return Ok(()) };
        while self.awaited.is_none()
            && self.ending != Ending::ByBroker
            && let Some(step) = self.script.pop_front()
        {
            self.output.extend(&step.frames);
            self.awaited = step.request;
        }
        while !self.output.is_empty()
            && let Poll::Ready(written) =
                Pin::new(&mut *socket).poll_write(context, self.output.as_slices().0)
        {
            self.output.drain(..written?);
        }
        Ok(())
    }

    fn read(&mut self, context: &mut Context<'_>, model: &mut Model) -> io::Result<()> {
        let mut buffer = [std::mem::MaybeUninit::uninit(); 16 << 10];
        loop {
            let (Socket::Open(socket), mut read) = (&mut self.socket, ReadBuf::uninit(&mut buffer)) else {
                return Ok(());
            };
            if Pin::new(socket).poll_read(context, &mut read)?.is_pending() {
                return Ok(());
            }
            if read.filled().is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let mut input = std::mem::take(&mut self.input);
            input.extend(read.filled());
            let mut rest = input.as_slice();
            while let Some(&[kind, _, _, a, b, c, d]) = rest.first_chunk()
                && let Some((frame, after)) =
                    rest.split_at_checked(8 + u32::from_be_bytes([a, b, c, d]) as usize)
            {
                model.check(frame.last() == Some(&0xce), || "a frame has a wrong end".to_owned());
                model.check(self.ending != Ending::ByBroker || kind == 8, || {
                    format!("a frame follows connection.close: {:?}", &frame[..frame.len().min(11)])
                });
                if !self.is_closed() {
                    self.on_frame(kind, &frame[7..frame.len() - 1], model);
                }
                rest = after;
            }
            let used = input.len() - rest.len();
            input.drain(..used);
            self.input = input;
        }
    }

    fn on_frame(&mut self, kind: u8, payload: &[u8], model: &mut Model) {
        match (kind, &mut self.content) {
            (1, None) => return self.on_method(Decoder(payload), model),
            (2, Some(Content { header: header @ None, .. })) => *header = Some(Props::decode(payload)),
            (3, Some(Content { header: Some(_), body, .. })) => body.extend(payload),
            (8, _) => return,
            // A node may close the connection at any point.
            (1, Some(_)) if payload.starts_with(&[0, 10]) => return self.on_method(Decoder(payload), model),
            _ => {
                return model
                    .fail(format!("connection {} has an unexpected frame of type {kind}", self.number));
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
            connection: self.number,
            consumer,
            no_ack,
            is_redelivered,
            props,
            body,
        });
        if no_ack {
            return model.settled(id, place, Settlement::Ack, self.number, None);
        }
        self.unsettled.insert(tag, (id, place, consumer, crate::model::now()));
        if self.ending != Ending::None || self.has_violated {
            model.releases(self.number);
        } else if self.acknowledges_everything {
            self.settle(0, 1, Settlement::Ack, model);
        }
        let held =
            self.unsettled.values().filter(|(.., holder, _)| consumer.is_some() && *holder == consumer);
        let (held, since) = (held.clone().count(), held.map(|(.., at)| *at).min().unwrap_or(0));
        // After a fault, the queue may have taken back what the consumer still has.
        if held > self.spec.prefetch.into() && model.keeps_prefetch(place) {
            model.expect_fault_since(since, || {
                format!("a consumer of {place:?} has {held} messages, more than its prefetch")
            });
        }
    }

    fn on_refusal(&self, mut fields: Decoder<'_>, model: &mut Model) {
        let (code, text) = (fields.u16(), fields.short());
        model.closed_by_broker(self.number, code, &text);
        if !matches!(self.awaited, Some(Purpose::Violation)) {
            let commit =
                if let Some(Purpose::Commit(_, ids)) = &self.awaited { Some(&ids[..]) } else { None };
            model.refused(code, &text, commit);
        }
        if let (406, Some(Purpose::Commit(_, ids))) = (code, &self.awaited) {
            model.commit_refused(ids);
        }
    }

    fn on_method(&mut self, mut fields: Decoder<'_>, model: &mut Model) {
        let content = |delivery| Some(Content { delivery, header: None, body: Vec::new() });
        match (fields.u16(), fields.u16()) {
            (10, 60) => self.blocked_bytes = fields.short().contains("memory").then_some(0),
            (10, 61) => self.blocked_bytes = None,
            (10, 50) if self.ending == Ending::None => {
                self.on_refusal(fields, model);
                model.releases(self.number);
                // The connection is read to its end, because nothing may follow.
                self.ending = Ending::ByBroker;
                self.output.extend(wire::method(&Encoder::method(10, 51)));
            }
            (10, 50) | (20, 40) => {
                self.on_refusal(fields, model);
                self.abort(model);
            }
            (60, 30) => self.consumers[fields.short().parse::<usize>().unwrap()].is_active = false,
            (60, 50) => self.content = content(None),
            (60, 60) => {
                let consumer: usize = fields.short().parse().unwrap();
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
                    Some(returned) => model.returned(returned, &answered, id == 80),
                    None => answered.into_iter().for_each(|sent| model.confirmed(sent, id == 80)),
                }
            }
            method => match self.awaited.take() {
                None => model
                    .fail(format!("connection {} has an answer {method:?} without a request", self.number)),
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
                    ids.into_iter().for_each(|id| model.confirmed(Sent::Message(id), true));
                }
                Some(Purpose::Cancel(tag)) => {
                    self.consumers[tag].removal.into_iter().for_each(|id| model.withdraw(id));
                }
                Some(Purpose::Violation) => model.fail(format!("a violation has the answer {method:?}")),
                Some(Purpose::Close) => self.abort(model),
                Some(Purpose::None | Purpose::Get(_)) => {}
            },
        }
    }
}

impl Socket {
    fn is_closed(&self) -> bool {
        matches!(self, Self::Closed)
    }
}
