//! The packets of a client that has got its `CONNACK`, and the broker's answers to them.

use amq_protocol::protocol::{AMQPClass, basic, channel, connection};
use warren_protocol::properties::{Properties, body_size};
use warren_protocol::translation::{
    BrokerOutput, Delivery, MqttOriginal, OpenedSession, RETAINED_TAG, Request, Response, Wires,
};

use crate::codec::{self, Fields, LENGTH_MAX, id, kind, put_length};
use crate::connect::Client;
use crate::error::{Error, Reason, malformed};
use crate::output::{Head, Output};
use crate::publishes::Publishes;
use crate::subscriptions::{self, Match, Subscriptions, Verdict};
use crate::{CHANNEL, Settings, message};

/// The room that a packet has besides the largest payload.
const HEAD_BYTES_MAX: usize = 64 * 1024;

#[derive(Debug)]
pub(crate) struct Session {
    settings: Settings,
    client: Client,
    publishes: Publishes,
    subscriptions: Subscriptions,
    output: Output,
    /// Present while the broker closes the connection: the packet that the client gets then, or nothing.
    last_packet: Option<Vec<u8>>,
}

impl Session {
    pub(crate) fn open(settings: Settings, client: Client, opened: OpenedSession, wires: &mut Wires) -> Self {
        wires.client.extend(client.connack(opened.fence.is_resumed(), packet_bytes_max(&settings)));
        wires.send(CHANNEL, basic::Qos { prefetch_count: client.window, global: false });
        Self {
            publishes: Publishes::new(opened.fence),
            subscriptions: Subscriptions::resume(opened, &client, wires),
            output: Output::new(client.window),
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
        let Some((length, mut fields)) = codec::split(bytes, packet_bytes_max(&self.settings))? else {
            return Ok(0);
        };
        let Self { settings, client, publishes, subscriptions, output, .. } = self;
        match first {
            _ if first & 0xf0 == kind::PUBLISH => {
                publishes.publish((first, fields), subscriptions.has_no_local(), client, settings, wires)?;
            }
            kind::PUBACK | kind::PUBREL => {
                let (packet_id, (code, _)) =
                    (fields.packet_id()?, fields.reason(client.is_v5, &[id::REASON_STRING])?);
                if first == kind::PUBACK {
                    output.on_puback(packet_id, code < Reason::Unspecified as u8, wires);
                } else {
                    publishes.release(packet_id, output, wires);
                }
            }
            kind::SUBSCRIBE => subscriptions.subscribe(fields, client, settings, wires)?,
            kind::UNSUBSCRIBE => subscriptions.unsubscribe(fields, client, settings, wires)?,
            kind::PINGREQ => fields.end().map(|()| output.reply(&[kind::PINGRESP, 0], wires))?,
            kind::DISCONNECT => self.disconnect(fields, wires)?,
            kind::CONNECT => {
                return Err(Reason::Protocol.with("an MQTT connection may have only one CONNECT"));
            }
            _ => {
                return Err(malformed(&format!(
                    "unexpected packet type or flags in the first byte, {first:#04x}"
                )));
            }
        }
        Ok(length)
    }

    fn disconnect(&mut self, mut fields: Fields<'_>, wires: &mut Wires) -> Result<(), Error> {
        let (code, properties) = fields
            .reason(self.client.is_v5, &[id::SESSION_EXPIRY, id::REASON_STRING, id::SERVER_REFERENCE])?;
        let expiry_s = properties.number(id::SESSION_EXPIRY);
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
            BrokerOutput::Confirm { last, is_ack } => self.publishes.confirm(last, is_ack),
            // A return comes just before the confirm of its publish.
            BrokerOutput::Method(AMQPClass::Basic(basic::AMQPMethod::Return(_))) => {
                self.publishes.set_reason(None, Reason::NoSubscribers);
            }
            BrokerOutput::Response(Response::Refused(number, error)) => {
                self.publishes.set_reason(Some(number), Reason::of_refusal(&error));
            }
            BrokerOutput::Response(Response::MarkerRemoved(packet_id)) => {
                self.output.acknowledge(kind::PUBCOMP, packet_id, None, wires);
            }
            BrokerOutput::Response(Response::Retained { next }) => self.subscriptions.end_page(next),
            BrokerOutput::Response(Response::Subscriptions(results)) => {
                self.subscriptions.on_results(&results, &self.client, wires);
            }
            BrokerOutput::Method(AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(_))) => {
                self.subscriptions.on_consumer_started();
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
                self.close(Some(&error), wires);
            }
            _ => {}
        }
        self.advance(wires);
    }

    fn advance(&mut self, wires: &mut Wires) {
        if let Err(error) = self.publishes.answer(self.client.is_v5, &mut self.output, wires) {
            self.fail(&error, wires);
        }
        while let Some(packet) = self.subscriptions.take_answer(self.client.is_v5) {
            self.output.reply(&packet, wires);
        }
        // One page at a time, so that a slow client needs little memory however many messages match.
        if self.subscriptions.wants_retained()
            && self.last_packet.is_none()
            && self.output.has_room_for_retained()
        {
            self.subscriptions.request_retained(wires);
        }
    }

    fn deliver(&mut self, delivery: &Delivery<'_>, wires: &mut Wires) {
        let properties = Properties::parse(delivery.header).unwrap_or_default();
        let original = MqttOriginal::of(&properties).unwrap_or_default();
        let is_own = original.client_id == self.client.id;
        let awaits_puback = match self.subscriptions.judge(delivery, is_own, original.is_retained) {
            Verdict::Send(found) => self.send(delivery, &properties, &found, Some(delivery.tag), wires),
            Verdict::Unwanted => Ok(false),
            Verdict::Forbidden => Err("the user may no longer read its topic"),
        };
        let is_settled = subscriptions::needs_no_ack(delivery.consumer_tag);
        match awaits_puback {
            Ok(false) if !is_settled => wires.broker.ack(CHANNEL, delivery.tag, false),
            Ok(_) => {}
            Err(reason) => {
                report_skipped(reason, wires);
                // A policy can keep a rejected message as a dead letter.
                if !is_settled {
                    wires.broker.nack_delivery(CHANNEL, delivery.tag, false);
                }
            }
        }
    }

    fn deliver_retained(&mut self, delivery: &Delivery<'_>, wires: &mut Wires) {
        if let Some(found) = self.subscriptions.match_retained(delivery.routing_key) {
            let properties = Properties::parse(delivery.header).unwrap_or_default();
            if let Err(reason) = self.send(delivery, &properties, &found, None, wires) {
                report_skipped(reason, wires);
            }
        }
    }

    /// Sends a message with the lower of its own QoS and that of its subscriptions. Returns whether a `PUBACK` will follow, or why
    /// the client cannot get the message.
    fn send(
        &mut self,
        delivery: &Delivery<'_>,
        properties: &Properties<'_>,
        found: &Match,
        tag: Option<u64>,
        wires: &mut Wires,
    ) -> Result<bool, &'static str> {
        let mapping = self.settings.topic_mapping;
        let topic = message::topic(delivery.routing_key, mapping)
            .ok_or("its routing key does not map to a valid topic")?;
        let encoded = self.client.is_v5.then(|| {
            let original = MqttOriginal::of(properties);
            let mut out =
                message::properties_for_client(properties, original.as_ref(), mapping, wires.now_ms);
            for subscription_id in &found.ids {
                out.push(id::SUBSCRIPTION_ID);
                put_length(&mut out, *subscription_id as usize);
            }
            out
        });
        let head = Head {
            topic: &topic,
            needs_ack: found.qos == 1 && properties.delivery_mode == Some(2),
            is_duplicate: delivery.redelivered,
            is_retained: found.is_retained,
            properties: encoded.as_deref(),
            body_bytes: body_size(delivery.header)
                .and_then(|bytes| bytes.try_into().ok())
                .unwrap_or(usize::MAX),
        };
        let fits = self.output.begin(&head, tag, self.client.packet_bytes_max, wires);
        self.output.continue_body(delivery.body, wires);
        if fits { Ok(head.needs_ack) } else { Err("it exceeds the client's Maximum Packet Size") }
    }
}

/// Counts a message in the record of failures. A client would close its connection at such a message, and then get it again.
fn report_skipped(reason: &str, wires: &mut Wires) {
    Reason::Refused
        .with(format!("a message is skipped for an MQTT subscriber, because {reason}"))
        .report(wires);
}

fn packet_bytes_max(settings: &Settings) -> usize {
    usize::try_from(settings.limits.body_max)
        .unwrap_or(usize::MAX)
        .saturating_add(HEAD_BYTES_MAX)
        .min(LENGTH_MAX)
}
