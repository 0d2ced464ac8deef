//! The messages that a client publishes, and their acknowledgements (sections 3.3 to 3.7 and 4.3).

use std::collections::{BTreeMap, VecDeque};

use warren_protocol::translation::{Fence, Marker, MqttOriginal, Request, Wires};

use crate::codec::{Fields, id, kind};
use crate::connect::{Client, TOPIC_ALIASES_MAX};
use crate::error::{Error, Reason, malformed};
use crate::output::Output;
use crate::{CHANNEL, Settings, message};

const DUP: u8 = 0x08;
const RETAIN: u8 = 0x01;
const PROPERTIES: [u8; 6] = [
    id::TOPIC_ALIAS,
    id::PAYLOAD_FORMAT,
    id::MESSAGE_EXPIRY,
    id::CONTENT_TYPE,
    id::RESPONSE_TOPIC,
    id::CORRELATION_DATA,
];

/// A `PUBACK` or `PUBREC` that waits until the publishes up to its number are answered.
#[derive(Debug)]
struct Acknowledgement {
    number: u64,
    packet_id: u16,
    kind: u8,
    /// Present if the code is not that of success.
    reason: Option<Reason>,
}

#[derive(Debug, Default)]
pub(crate) struct Publishes {
    fence: Fence,
    /// Routing keys by topic alias.
    aliases: BTreeMap<u32, String>,
    /// The number of the last publish, and of the last one that the broker has answered.
    published: u64,
    confirmed: u64,
    waiting: VecDeque<Acknowledgement>,
    /// The publishes with QoS 2 that wait for their `PUBREL`, by packet ID: their digests and their numbers.
    unreleased: BTreeMap<u16, (u64, u64)>,
}

impl Publishes {
    pub(crate) fn new(fence: Fence) -> Self {
        Self { fence, ..Self::default() }
    }

    /// Whether another connection of the session may see the same packet IDs, so that the broker must store them.
    fn needs_markers(&self) -> bool {
        self.fence.expiry_s > 0 || self.fence.is_resumed()
    }

    /// Handles a `PUBLISH`. With `names_publisher`, subscribers can tell that the message comes from this client.
    pub(crate) fn publish(
        &mut self,
        (flags, mut fields): (u8, Fields<'_>),
        names_publisher: bool,
        client: &Client,
        settings: &Settings,
        wires: &mut Wires,
    ) -> Result<(), Error> {
        let (qos, topic) = (flags >> 1 & 3, fields.text()?);
        if qos == 3 || qos == 0 && flags & DUP != 0 {
            return Err(malformed("the flags of PUBLISH are invalid"));
        }
        let packet_id = (qos > 0).then(|| fields.packet_id()).transpose()?;
        let (properties, body) = (fields.properties(client.is_v5, &PROPERTIES)?, fields.rest());
        let key = self.routing_key(topic, properties.number(id::TOPIC_ALIAS), settings)?;
        if let Err(error) = message::check_publish(&key, properties, body) {
            if !client.is_v5 {
                return Err(error);
            }
            error.report(wires);
            self.acknowledge(packet_id, qos, Some(error.reason()));
            return Ok(());
        }
        let marker =
            packet_id.filter(|_| qos == 2).map(|packet_id| Marker { packet_id, digest: digest(&key, body) });
        if let Some(Marker { packet_id, digest }) = marker {
            match self.unreleased.get(&packet_id).filter(|(known, _)| *known == digest) {
                // The acknowledgement of the first copy is still to come, and may be a refusal.
                Some((_, number)) if *number > self.confirmed => return Ok(()),
                Some(_) => {
                    self.acknowledge(Some(packet_id), qos, None);
                    return Ok(());
                }
                None => _ = self.unreleased.insert(packet_id, (digest, self.published + 1)),
            }
        }
        let marker = marker.filter(|_| self.needs_markers());
        let mut original = MqttOriginal {
            is_retained: flags & RETAIN != 0,
            marker,
            published_ms: wires.now_ms,
            ..Default::default()
        };
        if names_publisher || original.is_recorded() {
            (original.client_id, original.fence) = (&client.id, self.fence);
        }
        let frame_max = settings.limits.frame_max as usize;
        let header = message::content_header(
            original,
            properties,
            (qos, body.len()),
            settings.topic_mapping,
            frame_max,
        )?;
        marker.iter().for_each(|_| wires.broker.request(CHANNEL, &Request::BeginOnce));
        // Only version 5 can tell a publisher that its message had no subscriber. Like Mosquitto, a `PUBREC` does not.
        let is_mandatory = client.is_v5 && qos == 1;
        wires.broker.publish(
            CHANNEL,
            settings.exchange.as_bytes(),
            key.as_bytes(),
            is_mandatory,
            &header,
            body,
        );
        marker.iter().for_each(|marker| wires.broker.request(CHANNEL, &Request::CommitOnce(*marker)));
        self.published += 1;
        self.acknowledge(packet_id, qos, None);
        Ok(())
    }

    fn acknowledge(&mut self, packet_id: Option<u16>, qos: u8, reason: Option<Reason>) {
        let (number, kind) = (self.published, if qos == 2 { kind::PUBREC } else { kind::PUBACK });
        self.waiting.extend(packet_id.map(|packet_id| Acknowledgement { number, packet_id, kind, reason }));
    }

    /// Applies or defines a topic alias (section 3.3.2.3.4).
    fn routing_key(&mut self, topic: &str, alias: Option<u32>, settings: &Settings) -> Result<String, Error> {
        let key = || message::routing_key(topic, settings.topic_mapping);
        let Some(alias) = alias else { return key() };
        if !(1..=TOPIC_ALIASES_MAX.into()).contains(&alias) {
            return Err(Reason::TopicAlias
                .with(format!("a topic alias must be from 1 to {TOPIC_ALIASES_MAX}, not {alias}")));
        }
        if !topic.is_empty() {
            self.aliases.insert(alias, key()?);
        }
        let undefined = || Reason::Protocol.with(format!("the topic alias {alias} is not defined"));
        self.aliases.get(&alias).cloned().ok_or_else(undefined)
    }

    /// Handles a `PUBREL`. An unknown packet ID is no error, because the client may have missed its `PUBCOMP`.
    pub(crate) fn release(&mut self, packet_id: u16, output: &mut Output, wires: &mut Wires) {
        self.unreleased.remove(&packet_id);
        if self.needs_markers() {
            wires.broker.request(CHANNEL, &Request::RemoveMarker(packet_id));
        } else {
            output.acknowledge(kind::PUBCOMP, packet_id, None, wires);
        }
    }

    /// Notes the code for the publish with this number, or for the next one to be confirmed.
    pub(crate) fn set_reason(&mut self, number: Option<u64>, reason: Reason) {
        let number = number.unwrap_or(self.confirmed + 1);
        let at = self.waiting.partition_point(|it| it.number < number);
        if let Some(own) = self.waiting.get_mut(at).filter(|it| it.number == number) {
            own.reason.get_or_insert(reason);
        }
    }

    pub(crate) fn confirm(&mut self, last: u64, is_ack: bool) {
        self.confirmed = last;
        for refused in self.waiting.iter_mut().take_while(|it| !is_ack && it.number <= last) {
            refused.reason =
                refused.reason.filter(|it| *it != Reason::NoSubscribers).or(Some(Reason::Refused));
        }
    }

    /// Writes the acknowledgements that are due, in the order of their publishes.
    ///
    /// # Errors
    /// Version 3 cannot refuse a message. Its client sends it again after a reconnect.
    pub(crate) fn answer(
        &mut self,
        is_v5: bool,
        output: &mut Output,
        wires: &mut Wires,
    ) -> Result<(), Error> {
        while let Some(Acknowledgement { packet_id, kind, reason, .. }) =
            self.waiting.pop_front_if(|it| it.number <= self.confirmed)
        {
            if reason.is_some_and(|it| it != Reason::NoSubscribers) {
                self.unreleased.remove(&packet_id);
                if !is_v5 {
                    self.waiting.clear();
                    return Err(Reason::Refused.with(
                        "a message was refused, for instance because a queue is full or a retained message does not fit",
                    ));
                }
            }
            output.acknowledge(kind, packet_id, reason, wires);
        }
        Ok(())
    }
}

/// FNV-1a. A marker outlasts its process, so the hash must be the same in every build.
fn digest(key: &str, body: &[u8]) -> u64 {
    let bytes = key.as_bytes().iter().chain(&[0]).chain(body);
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}
