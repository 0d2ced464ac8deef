//! The packets `CONNECT` and `CONNACK` (sections 3.1 and 3.2).

use amq_protocol::types::AMQPValue;
use warren_protocol::table;
use warren_protocol::translation::{ClientSettings, Login, MqttConnect, MqttOriginal, Will, Wires};

use crate::Settings;
use crate::codec::{self, Fields, LENGTH_MAX, id, kind, put_property};
use crate::error::{Error, Reason, malformed};
use crate::message;

pub(crate) const TOPIC_ALIASES_MAX: u16 = 16;
/// The name of a session's queue must fit a short string.
const CLIENT_ID_BYTES_MAX: usize = 255 - "mqtt-subscription-qos0".len();

/// The room for the names in the request for the session.
const REQUEST_NAMES_BYTES: usize = 2048;

const CONNECT_PROPERTIES: [u8; 8] = [
    id::SESSION_EXPIRY,
    id::RECEIVE_MAX,
    id::PACKET_BYTES_MAX,
    id::TOPIC_ALIAS_MAX,
    id::REQUEST_RESPONSE,
    id::REQUEST_PROBLEMS,
    id::AUTHENTICATION_METHOD,
    id::AUTHENTICATION_DATA,
];
const WILL_PROPERTIES: [u8; 6] = [
    id::WILL_DELAY,
    id::PAYLOAD_FORMAT,
    id::MESSAGE_EXPIRY,
    id::CONTENT_TYPE,
    id::RESPONSE_TOPIC,
    id::CORRELATION_DATA,
];

/// Mosquitto adds this to the protocol level of a bridge (its setting `try_private`).
const BRIDGE: u8 = 0x80;

const RESERVED: u8 = 0x01;
const CLEAN_START: u8 = 0x02;
const HAS_WILL: u8 = 0x04;
const WILL_QOS: u8 = 0x18;
const WILL_RETAIN: u8 = 0x20;
const HAS_PASSWORD: u8 = 0x40;
const HAS_USER: u8 = 0x80;

/// The settings that a client has asked for, within the limits of the broker.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) is_v5: bool,
    /// Version 3.1 has no flag Session Present.
    is_v3_1: bool,
    /// Its subscriptions have No Local and Retain As Published. Otherwise each message would circle between the brokers.
    pub(crate) is_bridge: bool,
    pub(crate) id: String,
    pub(crate) has_assigned_id: bool,
    pub(crate) session_expiry_s: u32,
    /// The limit of unacknowledged messages.
    pub(crate) window: u16,
    pub(crate) packet_bytes_max: usize,
}

impl Default for Client {
    fn default() -> Self {
        Self {
            is_v5: false,
            is_v3_1: false,
            is_bridge: false,
            id: String::new(),
            has_assigned_id: false,
            session_expiry_s: 0,
            window: 1,
            packet_bytes_max: LENGTH_MAX,
        }
    }
}

impl Client {
    /// Reads a `CONNECT` and begins the login. Returns the request that follows it. After an error, `self` has as much as is needed
    /// to refuse the client.
    pub(crate) fn connect(
        &mut self,
        mut fields: Fields<'_>,
        login: &mut Login,
        settings: &Settings,
        wires: &mut Wires,
    ) -> Result<MqttConnect, Error> {
        let (name, level) = (fields.text()?, fields.u8()?);
        self.is_bridge = level & BRIDGE != 0;
        let version = match (name, level) {
            ("MQIsdp", _) if level & !BRIDGE == 3 => "3-1",
            ("MQTT", _) if level & !BRIDGE == 4 => "3-1-1",
            ("MQTT", 5) => "5-0",
            (_, level) => {
                return Err(
                    Reason::Version.with(format!("MQTT has no protocol level {level}: use 3.1.1 or 5.0"))
                );
            }
        };
        (self.is_v5, self.is_v3_1) = (version == "5-0", version == "3-1");
        let (flags, keep_alive_s) = (fields.u8()?, fields.u16()?);
        let has = |flag| flags & flag != 0;
        if has(RESERVED) || flags & WILL_QOS == WILL_QOS || !has(HAS_WILL) && has(WILL_QOS | WILL_RETAIN) {
            return Err(malformed("the flags of CONNECT contradict each other"));
        }
        self.read_properties(&mut fields, has(CLEAN_START), settings)?;
        self.read_id(fields.text()?, has(CLEAN_START), settings)?;
        let will = has(HAS_WILL).then(|| self.read_will(&mut fields, flags, settings)).transpose()?;
        let user = has(HAS_USER).then(|| fields.text()).transpose()?.unwrap_or_default();
        let password = has(HAS_PASSWORD).then(|| fields.binary()).transpose()?.unwrap_or_default();
        let (vhost, user) = user.rsplit_once(':').unwrap_or((&settings.vhost, user));
        if !fields.rest().is_empty() || vhost.len() > 255 {
            return Err(malformed(
                "CONNECT has trailing bytes, or the vhost in its user name exceeds 255 bytes",
            ));
        }
        let mut properties = Vec::new();
        for (name, text) in
            [("product", "MQTT client"), ("client_id", &self.id), ("connection_name", &self.id)]
        {
            table::put_field(&mut properties, name.as_bytes(), &AMQPValue::LongString(text.into()));
        }
        let client = ClientSettings {
            properties,
            heartbeat_s: keep_alive_s,
            silence_ms_max: u64::from(keep_alive_s) * 1500,
            // Version 3 cannot refuse a single message.
            takes_refusals: self.is_v5,
            version: version.to_owned(),
            ..ClientSettings::default()
        };
        // Devices lose their connections all the time. If that counted as a failure, they would use up the delivery limit of
        // a quorum queue, and acknowledged messages would be dropped.
        login.add_capability("uncounted_requeues");
        // A token needs no user name.
        login.begin(
            (!user.is_empty() || !password.is_empty()).then_some((user, password)),
            vhost,
            client,
            wires,
        );
        let (vhost, client_id) = (vhost.to_owned(), self.id.clone());
        Ok(MqttConnect {
            vhost,
            client_id,
            is_clean: has(CLEAN_START),
            expiry_s: self.session_expiry_s,
            will,
        })
    }

    fn read_properties(
        &mut self,
        fields: &mut Fields<'_>,
        is_clean: bool,
        settings: &Settings,
    ) -> Result<(), Error> {
        let properties = fields.properties(self.is_v5, &CONNECT_PROPERTIES)?;
        let (window, bytes_max) =
            (properties.number(id::RECEIVE_MAX), properties.number(id::PACKET_BYTES_MAX));
        if window == Some(0) || bytes_max == Some(0) {
            return Err(Reason::Protocol.with("Receive Maximum and Maximum Packet Size must not be 0"));
        }
        self.packet_bytes_max = bytes_max.map_or(LENGTH_MAX, |bytes| LENGTH_MAX.min(bytes as usize));
        self.window =
            window.and_then(|count| count.try_into().ok()).unwrap_or(u16::MAX).min(settings.prefetch);
        let expiry_s = if self.is_v5 || is_clean {
            properties.number(id::SESSION_EXPIRY).unwrap_or(0)
        } else {
            u32::MAX
        };
        self.session_expiry_s = expiry_s.min(settings.session_expiry_s_max);
        if properties.get(id::AUTHENTICATION_METHOD).is_some() {
            return Err(Reason::AuthenticationMethod
                .with("enhanced authentication is not supported: send a password or a token"));
        }
        Ok(())
    }

    fn read_id(&mut self, id: &str, is_clean: bool, settings: &Settings) -> Result<(), Error> {
        if id.is_empty() && !is_clean && !self.is_v5 {
            return Err(Reason::ClientId.with("a persistent MQTT session needs a client ID"));
        }
        if id.len() > CLIENT_ID_BYTES_MAX {
            return Err(Reason::ClientId
                .with(format!("an MQTT client ID may have at most {CLIENT_ID_BYTES_MAX} bytes")));
        }
        self.has_assigned_id = id.is_empty();
        self.id = if id.is_empty() { &settings.spare_client_id } else { id }.to_owned();
        Ok(())
    }

    fn read_will(&self, fields: &mut Fields<'_>, flags: u8, settings: &Settings) -> Result<Will, Error> {
        let properties = fields.properties(self.is_v5, &WILL_PROPERTIES)?;
        let (key, body) = (message::routing_key(fields.text()?, settings.topic_mapping)?, fields.binary()?);
        message::check_publish(&key, properties, body)?;
        let original =
            MqttOriginal { is_retained: flags & WILL_RETAIN != 0, client_id: &self.id, ..Default::default() };
        // The request for the session must fit one frame too.
        let frame_max = (settings.limits.frame_max as usize).saturating_sub(body.len() + REQUEST_NAMES_BYTES);
        let content = ((flags & WILL_QOS) >> 3, body.len());
        let header =
            message::content_header(original, properties, content, settings.topic_mapping, frame_max)?;
        Ok(Will { key, header, body: body.to_vec(), delay_s: properties.number(id::WILL_DELAY).unwrap_or(0) })
    }

    pub(crate) fn connack(&self, has_session: bool, packet_bytes_max: usize) -> Vec<u8> {
        let mut properties = vec![id::TOPIC_ALIAS_MAX];
        properties.extend(TOPIC_ALIASES_MAX.to_be_bytes());
        let bytes_max = u32::try_from(packet_bytes_max).unwrap_or(u32::MAX);
        for (id, number) in [(id::SESSION_EXPIRY, self.session_expiry_s), (id::PACKET_BYTES_MAX, bytes_max)] {
            properties.push(id);
            properties.extend(number.to_be_bytes());
        }
        if self.has_assigned_id {
            put_property(&mut properties, id::ASSIGNED_CLIENT_ID, &[self.id.as_bytes()]);
        }
        codec::packet(
            kind::CONNACK,
            &[(has_session && !self.is_v3_1).into(), 0],
            self.is_v5.then_some(&properties),
            &[],
        )
    }

    pub(crate) fn refusal(&self, error: &Error) -> Vec<u8> {
        let start = [0, error.connack_code(self.is_v5)];
        match error.reason() {
            // Like Mosquitto, the broker does not answer a packet that breaks the rules. The log has the reason.
            Reason::Malformed | Reason::Protocol | Reason::TopicName => Vec::new(),
            _ if self.is_v5 => codec::error_packet(kind::CONNACK, &start, error, self.packet_bytes_max),
            // Version 3 has no code for this, and the client must not take it for a passing failure.
            Reason::TooLarge => Vec::new(),
            _ => codec::packet(kind::CONNACK, &start, None, &[]),
        }
    }
}
