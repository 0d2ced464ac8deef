//! The packets of a client that has got its `CONNACK`, and the broker's answers to them.

use std::collections::{BTreeMap, VecDeque};

use amq_protocol::protocol::{AMQPClass, basic, channel, connection, queue};
use warren_protocol::properties::{Properties, body_size};
use warren_protocol::translation::{
    BrokerOutput, Delivery, RETAINED_TAG, Request, Response, SessionBinding, Wires,
};

use crate::codec::{self, Fields, LENGTH_MAX, id, kind};
use crate::connect::{Client, TOPIC_ALIASES_MAX};
use crate::error::{Error, Reason, malformed};
use crate::message::{self, Original};
use crate::output::{Head, Output};
use crate::subscriptions::Subscriptions;
use crate::{CHANNEL, Settings};

/// The limit for all packets but `PUBLISH`, and the room that this has besides its payload.
const CONTROL_BYTES_MAX: usize = 64 * 1024;

/// A publish whose client waits for its `PUBACK`, or for its `PUBREC` if it has QoS 2.
#[derive(Debug)]
struct Unconfirmed {
    number: u64,
    packet_id: u16,
    kind: u8,
    is_unroutable: bool,
}

#[derive(Debug)]
pub(crate) struct Session {
    settings: Settings,
    client: Client,
    subscriptions: Subscriptions,
    output: Output,
    /// Routing keys by topic alias.
    aliases: BTreeMap<u32, String>,
    publishes: u64,
    /// The publishes up to this number are answered.
    confirmed: u64,
    unconfirmed: VecDeque<Unconfirmed>,
    has_retained: bool,
    /// Present while the broker closes the connection: the packet that the client gets then, or nothing.
    last_packet: Option<Vec<u8>>,
}

impl Session {
    pub(crate) fn open(
        settings: Settings,
        client: Client,
        queues: [Option<Vec<SessionBinding>>; 2],
        wires: &mut Wires,
    ) -> Self {
        wires.client.extend(client.connack(queues.iter().any(Option::is_some), publish_bytes_max(&settings)));
        wires.send(CHANNEL, basic::Qos { prefetch_count: client.window, global: false });
        Self {
            subscriptions: Subscriptions::resume(queues, &client, wires),
            output: Output::new(client.window),
            aliases: BTreeMap::new(),
            publishes: 0,
            confirmed: 0,
            unconfirmed: VecDeque::new(),
            has_retained: false,
            last_packet: None,
            settings,
            client,
        }
    }

    pub(crate) fn output(&self) -> &Output {
        &self.output
    }

    /// Handles one packet. Returns its length, or 0 if it is incomplete.
    pub(crate) fn receive(&mut self, bytes: &[u8], wires: &mut Wires) -> usize {
        if self.last_packet.is_some() {
            return bytes.len();
        }
        let result = self.on_packet(bytes, wires).inspect_err(|error| self.fail(error, wires));
        self.advance(wires);
        result.unwrap_or(bytes.len())
    }

    fn on_packet(&mut self, bytes: &[u8], wires: &mut Wires) -> Result<usize, Error> {
        let Some(&first) = bytes.first() else { return Ok(0) };
        let is_publish = first & 0xf0 == kind::PUBLISH;
        let bytes_max = if is_publish { publish_bytes_max(&self.settings) } else { CONTROL_BYTES_MAX };
        let Some((length, mut fields)) = codec::split(bytes, bytes_max)? else { return Ok(0) };
        match first {
            _ if is_publish => self.publish(first, fields, wires)?,
            kind::PUBACK => {
                let id = fields.packet_id()?;
                self.output.on_puback(
                    id,
                    fields.rest().first().is_none_or(|code| *code < Reason::Unspecified as u8),
                    wires,
                );
            }
            kind::PUBREL => self
                .output
                .reply(&codec::packet(kind::PUBCOMP, &fields.packet_id()?.to_be_bytes(), None, &[]), wires),
            kind::SUBSCRIBE => self.subscriptions.subscribe(fields, &self.client, &self.settings, wires)?,
            kind::UNSUBSCRIBE => {
                self.subscriptions.unsubscribe(fields, &self.client, &self.settings, wires)?;
            }
            kind::PINGREQ => self.output.reply(&[kind::PINGRESP, 0], wires),
            kind::DISCONNECT => self.disconnect(fields, wires)?,
            _ => {
                return Err(
                    Reason::Protocol.with(format!("unexpected MQTT packet that begins with {first:#04x}"))
                );
            }
        }
        Ok(length)
    }

    fn publish(&mut self, flags: u8, mut fields: Fields<'_>, wires: &mut Wires) -> Result<(), Error> {
        let (qos, topic) = (self.client.check_qos(flags >> 1 & 3)?, fields.text()?);
        let packet_id = (qos > 0).then(|| fields.packet_id()).transpose()?;
        let (properties, body) = (fields.properties(self.client.is_v5)?, fields.rest());
        let key = self.routing_key(topic, properties.number(id::TOPIC_ALIAS))?;
        let client_id = if self.subscriptions.has_no_local() { self.client.id.as_bytes() } else { &[] };
        let original =
            Original { is_retained: flags & 1 != 0, client_id, published_ms: wires.now_ms, properties };
        let header =
            message::content_header(&original, qos, body.len(), self.settings.limits.frame_max as usize)?;
        if original.is_retained && !std::mem::replace(&mut self.has_retained, true) {
            wires
                .broker
                .request(CHANNEL, &Request::PrepareRetained { exchange: self.settings.exchange.clone() });
        }
        // Only version 5 can tell a publisher that its message had no subscriber.
        let is_mandatory = self.client.is_v5 && qos > 0;
        wires.broker.publish(
            CHANNEL,
            self.settings.exchange.as_bytes(),
            key.as_bytes(),
            is_mandatory,
            &header,
            body,
        );
        self.publishes += 1;
        let (number, kind) = (self.publishes, if qos == 2 { kind::PUBREC } else { kind::PUBACK });
        self.unconfirmed.extend(packet_id.map(|packet_id| Unconfirmed {
            number,
            packet_id,
            kind,
            is_unroutable: false,
        }));
        Ok(())
    }

    /// Applies or defines a topic alias (section 3.3.2.3.4).
    fn routing_key(&mut self, topic: &str, alias: Option<u32>) -> Result<String, Error> {
        let Some(alias) = alias else { return message::routing_key(topic) };
        if !(1..=TOPIC_ALIASES_MAX.into()).contains(&alias) {
            return Err(Reason::TopicAlias
                .with(format!("a topic alias must be from 1 to {TOPIC_ALIASES_MAX}, not {alias}")));
        }
        if !topic.is_empty() {
            self.aliases.insert(alias, message::routing_key(topic)?);
        }
        self.aliases
            .get(&alias)
            .cloned()
            .ok_or_else(|| Reason::Protocol.with(format!("the topic alias {alias} is not defined")))
    }

    fn disconnect(&mut self, mut fields: Fields<'_>, wires: &mut Wires) -> Result<(), Error> {
        if !self.client.is_v5 && !fields.rest().is_empty() {
            return Err(malformed("DISCONNECT has no content in this version"));
        }
        let code = fields.u8().unwrap_or(0);
        let expiry_s = fields.properties(!fields.rest().is_empty())?.number(id::SESSION_EXPIRY);
        if self.client.session_expiry_s == 0 && expiry_s.is_some_and(|seconds| seconds > 0) {
            return Err(
                Reason::Protocol.with("DISCONNECT cannot extend a session whose expiry interval is 0")
            );
        }
        if code == 0 {
            wires.broker.request(0, &Request::DiscardWill);
        }
        if let Some(seconds) = expiry_s {
            wires.broker.request(
                CHANNEL,
                &Request::SetSessionExpiry(seconds.min(self.settings.session_expiry_s_max)),
            );
        }
        self.close(None, wires);
        Ok(())
    }

    /// Ends the connection for an error that the translator has found.
    fn fail(&mut self, error: &Error, wires: &mut Wires) {
        if self.last_packet.is_none() {
            error.report(wires);
            self.close(Some(error), wires);
        }
    }

    /// The client stops reading at a `DISCONNECT`, so that waits for the broker's answer, and for the last confirms before it.
    fn close(&mut self, error: Option<&Error>, wires: &mut Wires) {
        if self.last_packet.is_none() {
            wires.send(0, connection::Close::default());
            self.last_packet = Some(error.map(|error| self.disconnect_packet(error)).unwrap_or_default());
        }
    }

    fn disconnect_packet(&self, error: &Error) -> Vec<u8> {
        let packet = || {
            codec::error_packet(
                kind::DISCONNECT,
                &[error.reason() as u8],
                error,
                self.client.packet_bytes_max,
            )
        };
        if self.client.is_v5 { packet() } else { Vec::new() }
    }

    /// Writes the last packet. Without an `error`, the broker has answered the close.
    pub(crate) fn finish(mut self, error: Option<&Error>, wires: &mut Wires) {
        let packet = self.last_packet.take().or_else(|| Some(self.disconnect_packet(error?)));
        self.output.reply(&packet.unwrap_or_default(), wires);
    }

    pub(crate) fn on_output(&mut self, output: BrokerOutput<'_>, wires: &mut Wires) {
        match output {
            BrokerOutput::Deliver(delivery) if delivery.consumer_tag == RETAINED_TAG => {
                self.deliver_retained(&delivery, wires);
            }
            BrokerOutput::Deliver(delivery) => self.deliver(&delivery, wires),
            BrokerOutput::Body(piece) => self.output.continue_body(piece, wires),
            BrokerOutput::Confirm { last, is_ack } => self.confirm(last, is_ack, wires),
            BrokerOutput::Response(Response::Retained { next }) => self.subscriptions.end_page(next),
            BrokerOutput::Method(AMQPClass::Queue(
                queue::AMQPMethod::BindOk(_) | queue::AMQPMethod::UnbindOk(_),
            )) => {
                self.subscriptions.on_binding_changed();
            }
            // A return comes just before the confirm of its publish.
            BrokerOutput::Method(AMQPClass::Basic(basic::AMQPMethod::Return(_))) => {
                let returned = self.unconfirmed.front_mut().filter(|it| it.number == self.confirmed + 1);
                returned.into_iter().for_each(|it| it.is_unroutable = true);
            }
            // The broker has recorded the reason.
            BrokerOutput::Method(AMQPClass::Basic(basic::AMQPMethod::Cancel(_))) => {
                self.close(
                    Some(
                        &Reason::Administrator
                            .with("a queue of the session was deleted, or cannot be reached"),
                    ),
                    wires,
                );
            }
            BrokerOutput::Response(Response::ChannelClosed(error)) => {
                let error = Error::of_broker(&error);
                wires.send(CHANNEL, channel::CloseOk {});
                self.subscriptions
                    .fail(&error, self.client.is_v5)
                    .into_iter()
                    .for_each(|packet| self.output.reply(&packet, wires));
                self.close(Some(&error), wires);
            }
            _ => {}
        }
        self.advance(wires);
    }

    fn advance(&mut self, wires: &mut Wires) {
        while let Some(packet) = self.subscriptions.take_answer(self.client.is_v5) {
            self.output.reply(&packet, wires);
        }
        // One page at a time, so that a slow client needs little memory however many messages match.
        if self.subscriptions.wants_retained()
            && self.last_packet.is_none()
            && self.output.has_room_for_retained()
        {
            self.subscriptions.request_retained(&self.client, &self.settings, wires);
        }
    }

    fn confirm(&mut self, last: u64, is_ack: bool, wires: &mut Wires) {
        self.confirmed = last;
        while self.unconfirmed.front().is_some_and(|it| it.number <= last)
            && let Some(Unconfirmed { packet_id, kind, is_unroutable, .. }) = self.unconfirmed.pop_front()
        {
            let [high, low] = packet_id.to_be_bytes();
            match (is_ack, is_unroutable) {
                (true, false) => self.output.reply(&[kind, 2, high, low], wires),
                (true, true) => self.output.reply(&[kind, 3, high, low, Reason::NoSubscribers as u8], wires),
                (false, _) if self.client.is_v5 => {
                    self.output.reply(&[kind, 3, high, low, Reason::Refused as u8], wires);
                }
                // Version 3 cannot refuse a message. Its client sends it again after a reconnect.
                (false, _) => {
                    self.unconfirmed.clear();
                    self.fail(
                        &Reason::Refused.with(
                            "a message was refused, for instance because a queue is full or not available",
                        ),
                        wires,
                    );
                }
            }
        }
    }

    fn deliver(&mut self, delivery: &Delivery<'_>, wires: &mut Wires) {
        let (properties, qos) = (
            Properties::parse(delivery.header).unwrap_or_default(),
            u8::from(delivery.consumer_tag == b"qos1"),
        );
        let original = Original::of(&properties);
        let (is_own, is_retained) = original
            .as_ref()
            .map_or((false, false), |it| (it.client_id == self.client.id.as_bytes(), it.is_retained));
        let retain = self.subscriptions.accept(delivery.routing_key, qos, is_own, is_retained);
        let is_sent =
            retain.map(|retain| self.send(delivery, &properties, qos, retain, Some(delivery.tag), wires));
        match is_sent {
            _ if qos == 0 => {}
            // The specification says to drop it. As a rejected message it is counted, and a policy can keep it.
            Some(false) => wires.broker.nack_delivery(CHANNEL, delivery.tag, false),
            Some(true) if properties.delivery_mode == Some(2) => {}
            Some(true) | None => wires.broker.ack(CHANNEL, delivery.tag, false),
        }
    }

    fn deliver_retained(&mut self, delivery: &Delivery<'_>, wires: &mut Wires) {
        if let Some(qos) = self.subscriptions.accept_retained(delivery.routing_key) {
            let properties = Properties::parse(delivery.header).unwrap_or_default();
            self.send(delivery, &properties, qos, true, None, wires);
        }
    }

    /// Sends a message with the lower of its own QoS and that of its subscription. Returns false if it is too large for the client.
    fn send(
        &mut self,
        delivery: &Delivery<'_>,
        properties: &Properties<'_>,
        qos: u8,
        is_retained: bool,
        tag: Option<u64>,
        wires: &mut Wires,
    ) -> bool {
        let encoded = self.client.is_v5.then(|| {
            message::properties_for_client(properties, Original::of(properties).as_ref(), wires.now_ms)
        });
        let head = Head {
            topic: &message::topic(delivery.routing_key),
            needs_ack: qos == 1 && properties.delivery_mode == Some(2),
            is_duplicate: delivery.redelivered,
            is_retained,
            properties: encoded.as_deref(),
            body_bytes: body_size(delivery.header)
                .and_then(|bytes| bytes.try_into().ok())
                .unwrap_or(usize::MAX),
        };
        let fits = self.output.begin(&head, tag, self.client.packet_bytes_max, wires);
        self.output.continue_body(delivery.body, wires);
        fits
    }
}

fn publish_bytes_max(settings: &Settings) -> usize {
    usize::try_from(settings.limits.body_max)
        .unwrap_or(usize::MAX)
        .saturating_add(CONTROL_BYTES_MAX)
        .min(LENGTH_MAX)
}
