//! The subscriptions of a session (sections 3.8 to 3.11). Each is a binding to the queue for its QoS.
//!
//! The client is read while the broker works on them, because its `PUBACK` may be needed before the broker's answers can be written.
//! The table here is changed at once, which is safe because each failure ends the connection.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use amq_protocol::protocol::{basic, queue};
use amq_protocol::types::{AMQPValue, FieldTable};
use warren_protocol::table;
use warren_protocol::translation::{Request, RetainedQuery, SessionBinding, Wires, short};

use crate::codec::{self, Fields, kind};
use crate::connect::Client;
use crate::error::{Error, Reason, malformed};
use crate::message::binding_key;
use crate::{CHANNEL, Settings};

/// The queue for QoS 0 drops its oldest messages above this length, so that a slow device needs little room.
const QOS_0_MESSAGES_MAX: i64 = 1000;
/// RabbitMQ's binding argument for the options, and two of its keys.
const OPTIONS: &str = "x-mqtt-subscription-opts";
const NO_LOCAL: &str = "no-local";
const RETAIN_AS_PUBLISHED: &str = "retain-as-published";

#[derive(Debug, PartialEq)]
struct Subscription {
    qos: u8,
    /// The raw table of its binding, which an unbind must repeat.
    arguments: Vec<u8>,
}

impl Subscription {
    fn new(qos: u8, is_no_local: bool, retains_as_published: bool) -> Self {
        let (mut options, mut arguments) = (FieldTable::default(), Vec::new());
        if is_no_local || retains_as_published {
            options.insert(NO_LOCAL.into(), AMQPValue::Boolean(is_no_local));
            options.insert(RETAIN_AS_PUBLISHED.into(), AMQPValue::Boolean(retains_as_published));
            table::put_field(&mut arguments, OPTIONS.as_bytes(), &AMQPValue::FieldTable(options));
        }
        Self { qos, arguments }
    }

    fn has(&self, option: &str) -> bool {
        let options = table::find(&self.arguments, OPTIONS.as_bytes()).and_then(|field| field.value.get(4..));
        options
            .and_then(|options| table::find(options, option.as_bytes()))
            .is_some_and(|field| field.value == [1])
    }

    fn arguments(&self) -> FieldTable {
        table::to_field_table(&self.arguments).unwrap_or_default()
    }
}

/// A `SUBACK` or `UNSUBACK` that waits for the broker.
#[derive(Debug)]
struct Answer {
    kind: u8,
    packet_id: u16,
    codes: Vec<u8>,
    /// For each answer of the broker that is missing, the position of its filter.
    awaited: VecDeque<usize>,
    /// The keys for which retained messages follow.
    retained: Vec<String>,
}

impl Answer {
    fn new(kind: u8, packet_id: u16) -> Self {
        Self { kind, packet_id, codes: Vec::new(), awaited: VecDeque::new(), retained: Vec::new() }
    }

    fn encode(&self, is_v5: bool) -> Vec<u8> {
        let codes =
            self.codes.iter().map(|code| if is_v5 { *code } else { (*code).min(Reason::Unspecified as u8) });
        let codes: Vec<_> = codes.filter(|_| is_v5 || self.kind == kind::SUBACK).collect();
        codec::packet(self.kind, &self.packet_id.to_be_bytes(), is_v5.then_some(&[]), &codes)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    /// By binding key.
    table: BTreeMap<String, Subscription>,
    /// Whether the queue for each QoS exists and is consumed.
    has_queue: [bool; 2],
    /// Whether any subscription has or had No Local.
    has_no_local: bool,
    answers: VecDeque<Answer>,
    /// The keys whose retained messages are not all sent, each with the routing key at which they continue.
    retained: BTreeMap<String, String>,
    /// The key for which the broker is reading retained messages.
    reading: Option<String>,
}

impl Subscriptions {
    /// Continues with the queues that the broker has kept.
    pub(crate) fn resume(
        queues: [Option<Vec<SessionBinding>>; 2],
        client: &Client,
        wires: &mut Wires,
    ) -> Self {
        let mut own = Self::default();
        for (qos, bindings) in (0..).zip(queues) {
            let Some(bindings) = bindings else { continue };
            own.consume(qos, client, wires);
            own.table.extend(
                bindings.into_iter().map(|it| (it.key, Subscription { qos, arguments: it.arguments })),
            );
        }
        own.has_no_local = own.table.values().any(|it| it.has(NO_LOCAL));
        own
    }

    pub(crate) fn has_no_local(&self) -> bool {
        self.has_no_local
    }

    fn consume(&mut self, qos: u8, client: &Client, wires: &mut Wires) {
        let (queue, consumer_tag) = (short(&client.queue(qos)), short(&format!("qos{qos}")));
        wires.send(
            CHANNEL,
            basic::Consume { queue, consumer_tag, no_ack: qos == 0, nowait: true, ..Default::default() },
        );
        self.has_queue[usize::from(qos)] = true;
    }

    fn create_queue(&mut self, qos: u8, client: &Client, settings: &Settings, wires: &mut Wires) {
        let (durable, mut arguments) = (client.session_expiry_s > 0, FieldTable::default());
        if durable {
            arguments.insert(
                "x-expires".into(),
                AMQPValue::LongLongInt(i64::from(client.session_expiry_s) * 1000),
            );
            arguments
                .insert("x-queue-type".into(), AMQPValue::LongString(settings.durable_queue_type.into()));
        }
        if qos == 0 {
            arguments.insert("x-max-length".into(), AMQPValue::LongLongInt(QOS_0_MESSAGES_MAX));
        }
        let queue = short(&client.queue(qos));
        wires.send(
            CHANNEL,
            queue::Declare {
                queue,
                durable,
                exclusive: !durable,
                nowait: true,
                arguments,
                ..Default::default()
            },
        );
        self.consume(qos, client, wires);
    }

    pub(crate) fn subscribe(
        &mut self,
        mut fields: Fields<'_>,
        client: &Client,
        settings: &Settings,
        wires: &mut Wires,
    ) -> Result<(), Error> {
        let mut answer = Answer::new(kind::SUBACK, fields.packet_id()?);
        fields.properties(client.is_v5)?;
        while answer.codes.is_empty() || !fields.rest().is_empty() {
            let (filter, options) = (fields.text()?, fields.u8()?);
            let (qos, retain_handling) = (options & 3, options >> 4);
            if qos == 3 || retain_handling > 2 || !client.is_v5 && options > 2 {
                return Err(malformed("the options of a subscription are invalid"));
            }
            if filter.starts_with("$share/") {
                answer.codes.push(Reason::SharedSubscriptions as u8);
                continue;
            }
            let (key, new) =
                (binding_key(filter)?, Subscription::new(qos.min(1), options & 4 != 0, options & 8 != 0));
            if !self.has_queue[usize::from(new.qos)] {
                self.create_queue(new.qos, client, settings, wires);
            }
            let (queue, exchange, routing_key) =
                (short(&client.queue(new.qos)), short(&settings.exchange), short(&key));
            wires.send(
                CHANNEL,
                queue::Bind { queue, exchange, routing_key, nowait: false, arguments: new.arguments() },
            );
            answer.awaited.push_back(answer.codes.len());
            let old = self.table.get(&key);
            if retain_handling == 0 || retain_handling == 1 && old.is_none() {
                answer.retained.push(key.clone());
            }
            // After the new binding, so that no message falls between the two (section 3.8.4).
            if let Some(old) = old.filter(|old| **old != new) {
                unbind(&key, old, client, settings, wires);
                answer.awaited.push_back(answer.codes.len());
            }
            answer.codes.push(new.qos);
            self.has_no_local |= new.has(NO_LOCAL);
            self.table.insert(key, new);
        }
        self.answers.push_back(answer);
        Ok(())
    }

    pub(crate) fn unsubscribe(
        &mut self,
        mut fields: Fields<'_>,
        client: &Client,
        settings: &Settings,
        wires: &mut Wires,
    ) -> Result<(), Error> {
        let mut answer = Answer::new(kind::UNSUBACK, fields.packet_id()?);
        fields.properties(client.is_v5)?;
        while answer.codes.is_empty() || !fields.rest().is_empty() {
            let key = binding_key(fields.text()?)?;
            let old = self.table.remove(&key);
            if let Some(old) = &old {
                unbind(&key, old, client, settings, wires);
                answer.awaited.push_back(answer.codes.len());
            }
            answer.codes.push(old.map_or(Reason::NoSubscription as u8, |_| 0));
            self.retained.remove(&key);
        }
        self.answers.push_back(answer);
        Ok(())
    }

    /// The broker has made or removed a binding.
    pub(crate) fn on_binding_changed(&mut self) {
        self.answers.front_mut().and_then(|answer| answer.awaited.pop_front());
    }

    /// Returns the next `SUBACK` or `UNSUBACK` that is complete.
    pub(crate) fn take_answer(&mut self, is_v5: bool) -> Option<Vec<u8>> {
        self.answers.front().filter(|answer| answer.awaited.is_empty())?;
        let mut answer = self.answers.pop_front()?;
        let keys =
            std::mem::take(&mut answer.retained).into_iter().filter(|key| self.table.contains_key(key));
        self.retained.extend(keys.map(|key| (key, String::new())));
        Some(answer.encode(is_v5))
    }

    /// Returns the answer to the request that the broker was working on when it closed the channel.
    pub(crate) fn fail(&mut self, error: &Error, is_v5: bool) -> Option<Vec<u8>> {
        let mut answer =
            std::mem::take(&mut self.answers).pop_front().filter(|it| is_v5 || it.kind == kind::SUBACK)?;
        let code = match error.reason() {
            Reason::NotAuthorized => Reason::NotAuthorized,
            Reason::Quota if answer.kind == kind::SUBACK => Reason::Quota,
            _ => Reason::Unspecified,
        };
        answer.awaited.iter().for_each(|position| answer.codes[*position] = code as u8);
        Some(answer.encode(is_v5))
    }

    /// Asks for the next page of retained messages, if any is missing.
    pub(crate) fn request_retained(&mut self, client: &Client, settings: &Settings, wires: &mut Wires) {
        if self.reading.is_none()
            && let Some((filter, from)) = self.retained.pop_first()
            && let Some(subscription) = self.table.get(&filter)
        {
            let (exchange, queue, query) = (
                settings.exchange.clone(),
                client.queue(subscription.qos),
                RetainedQuery { filter: filter.clone(), from },
            );
            wires.broker.request(CHANNEL, &Request::ReadRetained { exchange, queue, query });
            self.reading = Some(filter);
        }
    }

    pub(crate) fn wants_retained(&self) -> bool {
        self.reading.is_none() && !self.retained.is_empty()
    }

    /// Returns the QoS for a message of the requested page, or `None` if its subscription has ended or does not want it.
    pub(crate) fn accept_retained(&self, key: &[u8]) -> Option<u8> {
        let filter = self.reading.as_ref().filter(|filter| !hides(filter, &String::from_utf8_lossy(key)))?;
        Some(self.table.get(filter)?.qos)
    }

    pub(crate) fn end_page(&mut self, next: Option<String>) {
        if let Some((key, next)) = self.reading.take().filter(|key| self.table.contains_key(key)).zip(next) {
            // If the client has subscribed again meanwhile, it gets all messages again.
            self.retained.entry(key).or_insert(next);
        }
    }

    /// Decides about a message in the queue for `qos`. Returns its flag RETAIN, or `None` if no subscription wants it.
    ///
    /// A message that matches no subscription at all is wanted: its subscription may have ended, or an operator may have bound
    /// the queue.
    pub(crate) fn accept(&self, key: &[u8], qos: u8, is_own: bool, is_retained: bool) -> Option<bool> {
        if !is_own && !is_retained && !key.starts_with(b"$") {
            return Some(false);
        }
        let key = String::from_utf8_lossy(key);
        let mut found = Vec::new();
        self.find_matching(&mut String::new(), &key.split('.').collect::<Vec<_>>(), &mut found);
        let matching = || found.iter().filter(|(_, it)| it.qos == qos);
        let wanting =
            || matching().filter(|(filter, it)| !(hides(filter, &key) || is_own && it.has(NO_LOCAL)));
        let is_wanted = wanting().next().is_some() || matching().next().is_none();
        is_wanted.then(|| is_retained && wanting().any(|(_, it)| it.has(RETAIN_AS_PUBLISHED)))
    }

    /// Finds the subscriptions that begin with `prefix`, and whose other words match `words`.
    ///
    /// The sorted table serves as a trie: only the prefixes that some filter has are followed. The exchange takes the same way
    /// to route the message, so `limits.routing_steps_max` limits this work too.
    fn find_matching<'a>(
        &'a self,
        prefix: &mut String,
        words: &[&str],
        found: &mut Vec<(&'a String, &'a Subscription)>,
    ) {
        let length = prefix.len();
        let next = self.table.range::<str, _>((Bound::Included(&**prefix), Bound::Unbounded)).next();
        if !next.is_some_and(|(filter, _)| filter.starts_with(&**prefix)) {
            return;
        }
        prefix.push('#');
        found.extend(self.table.get_key_value(prefix));
        if let Some((word, rest)) = words.split_first() {
            for part in ["*"].into_iter().chain(Some(*word).filter(|word| *word != "*")) {
                prefix.truncate(length);
                prefix.push_str(part);
                if rest.is_empty() {
                    found.extend(self.table.get_key_value(prefix));
                }
                prefix.push('.');
                self.find_matching(prefix, rest, found);
            }
        }
    }
}

/// A filter that begins with a wildcard matches no topic that begins with `$` (section 4.7.2).
fn hides(filter: &str, key: &str) -> bool {
    key.starts_with('$') && filter.starts_with(['*', '#'])
}

fn unbind(key: &str, old: &Subscription, client: &Client, settings: &Settings, wires: &mut Wires) {
    let (queue, exchange) = (short(&client.queue(old.qos)), short(&settings.exchange));
    wires.send(
        CHANNEL,
        queue::Unbind { queue, exchange, routing_key: short(key), arguments: old.arguments() },
    );
}
