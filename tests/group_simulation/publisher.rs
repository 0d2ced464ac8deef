//! A publisher that sends numbered messages with confirms, and sends them again after a timeout or rejection.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use amq_protocol::types::AMQPValue;

use super::clients::{Broker, Client, ClientContext, Connection, ConnectionState};
use super::cluster::SimulatedCluster;
use super::history::{MessageId, Observation};
use super::random::Random;
use crate::broker::batch::{Batch, Message};
use crate::broker::channel::ChannelId;
use crate::broker::channel::outgoing::PendingConfirms;
use crate::broker::ids::QueueId;
use crate::node::inputs::{ClientInput, ShardInput};
use crate::node::queues::requests::ReplyTo;
use crate::protocol::{properties, table};

pub(super) const KEYED_ARGUMENTS: [(&str, &str); 3] = [
    ("x-message-group-header", "group"),
    ("x-tenant-header", "tenant"),
    ("x-producer-sequences", "detect-gaps"),
];

/// Minimum and maximum time without a confirm after which a publisher connects to another node.
const CONFIRM_TIMEOUT_US: (u64, u64) = (4_000_000, 15_000_000);
const BATCH_MAX: u64 = 6;

pub(super) struct Publisher {
    number: u32,
    next: u32,
    /// Number of messages to send.
    total: u32,
    /// Maximum number of unconfirmed messages.
    in_flight_max: usize,
    pause_us: u64,
    body_max: u64,
    connection: Option<Connection>,
    published: u64,
    unconfirmed: BTreeMap<u64, (MessageId, QueueId)>,
    to_resend: VecDeque<(MessageId, QueueId)>,
    last_progress_us: u64,
    timeout_us: u64,
    random: Random,
}

impl Publisher {
    pub(super) fn new(number: u32, mut random: Random) -> Self {
        Self {
            number,
            next: 0,
            total: u32::try_from(random.between(20, 300)).unwrap(),
            in_flight_max: 1 + random.index(40),
            pause_us: random.skewed(2_000, 400_000),
            body_max: random.skewed(20, 6_000),
            connection: None,
            published: 0,
            unconfirmed: BTreeMap::new(),
            to_resend: VecDeque::new(),
            last_progress_us: 0,
            timeout_us: random.between(CONFIRM_TIMEOUT_US.0, CONFIRM_TIMEOUT_US.1),
            random,
        }
    }

    /// Closes the connection; unconfirmed messages are sent again on the next one.
    fn disconnect(&mut self, context: &ClientContext) {
        self.connection = None;
        let unconfirmed = std::mem::take(&mut self.unconfirmed);
        if context.history.is_keyed {
            return unconfirmed.into_values().rev().for_each(|message| self.to_resend.push_front(message));
        }
        self.to_resend
            .extend(unconfirmed.into_values().map(|(message, queue)| (next_attempt(message), queue)));
    }

    fn receive(&mut self, now_us: u64, context: &mut ClientContext) {
        let received = self.connection.as_ref().map(Connection::receive).unwrap_or_default();
        for input in received {
            let ClientInput::Confirmed(confirm, accepted) = input else { continue };
            for number in confirm.ranges.iter().flat_map(|(first, count)| *first..first + count) {
                let Some((message, queue)) = self.unconfirmed.remove(&number) else { continue };
                self.last_progress_us = now_us;
                if accepted {
                    context.history.record(now_us, Observation::Confirmed(message));
                } else {
                    context.history.record(now_us, Observation::Rejected(message));
                    self.to_resend.push_back((next_attempt(message), queue));
                }
            }
        }
    }

    fn publish<P: Broker>(&mut self, cluster: &mut SimulatedCluster<P>, context: &mut ClientContext) {
        let Some((queue, messages)) = self.next_batch(context) else { return };
        let Some(connection) = &self.connection else { return };
        let now_ms = connection.shared.clock.now_ms();
        let (mut records, count) = (Vec::new(), messages.len() as u64);
        for message in &messages {
            let mut body = message.body().to_vec();
            body.resize(MessageId::BYTES + self.random.index(usize::try_from(self.body_max).unwrap()), 0xaa);
            let priority = self.random.below(5) as u8;
            let header = content_header(priority);
            let keyed = context.history.is_keyed.then(|| with_keys(&header, *message));
            let message = Message {
                exchange: b"",
                routing_key: b"q",
                header: keyed.as_deref().unwrap_or(&header),
                body: &body,
                priority: Some(priority),
                ..Message::default()
            };
            Message { enqueued_ms: now_ms, persistent: true, ..message }.encode(&mut records);
        }
        let count_32 = u32::try_from(count).unwrap();
        let batch = Batch::new(records, count_32, count_32);
        let confirm =
            PendingConfirms { channel: ChannelId::default(), ranges: vec![(self.published + 1, count)] };
        let reply_to = ReplyTo::Publisher(Arc::clone(&connection.link), confirm);
        connection.send(cluster, queue, ShardInput::publish(queue, batch, reply_to));
        for message in messages {
            self.published += 1;
            self.unconfirmed.insert(self.published, (message, queue));
            let observation = Observation::Sent { message, queue, connection: connection.number };
            context.history.record(cluster.now_us, observation);
        }
    }

    /// Returns the next messages to send, all to one queue.
    fn next_batch(&mut self, context: &ClientContext) -> Option<(QueueId, Vec<MessageId>)> {
        let most = self
            .random
            .between(1, BATCH_MAX)
            .min(self.in_flight_max.saturating_sub(self.unconfirmed.len()) as u64);
        if let Some((_, queue)) = self.to_resend.front().copied() {
            let mut messages = Vec::new();
            while (messages.len() as u64) < most
                && self.to_resend.front().is_some_and(|(_, other)| *other == queue)
            {
                messages.extend(self.to_resend.pop_front().map(|(message, _)| message));
            }
            return (!messages.is_empty()).then_some((queue, messages));
        }
        let queue = if context.history.is_keyed {
            context.queues[self.number as usize % context.queues.len()]
        } else {
            self.random.pick(&context.queues)?
        };
        let left = u64::from(self.total - self.next);
        let (first, count) = (self.next, u32::try_from(most.min(left)).unwrap());
        self.next += count;
        let message = |number| MessageId { publisher: self.number, number, attempt: 0 };
        (count > 0).then(|| (queue, (first..first + count).map(message).collect()))
    }
}

/// Returns the payload of a content header: class 60, weight 0, body size (ignored here), delivery mode 2, a
/// priority.
fn content_header(priority: u8) -> [u8; 16] {
    [0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x18, 0, 2, priority]
}

/// Adds the headers for [`KEYED_ARGUMENTS`].
fn with_keys(header: &[u8], MessageId { publisher, number, .. }: MessageId) -> Vec<u8> {
    let (mut fields, group) = (Vec::new(), publisher * MessageId::GROUPS + number % MessageId::GROUPS);
    table::put_field(&mut fields, b"group", &AMQPValue::LongUInt(group));
    table::put_field(&mut fields, b"tenant", &AMQPValue::LongUInt(group / 2));
    table::put_field(&mut fields, b"x-producer-name", &AMQPValue::LongString(publisher.to_string().into()));
    table::put_field(&mut fields, b"x-sequence-number", &AMQPValue::LongUInt(number));
    properties::replace_headers(header, |_| false, &fields).unwrap()
}

fn next_attempt(message: MessageId) -> MessageId {
    MessageId { attempt: message.attempt + 1, ..message }
}

impl<P: Broker> Client<P> for Publisher {
    fn act(&mut self, cluster: &mut SimulatedCluster<P>, context: &mut ClientContext) -> u64 {
        let now_us = cluster.now_us;
        match self.connection.as_ref().map(|connection| connection.state(cluster)) {
            None | Some(ConnectionState::Lost) => {
                self.disconnect(context);
                self.connection = context.connect(cluster, &mut self.random);
                self.last_progress_us = now_us;
            }
            Some(ConnectionState::Paused) => {}
            Some(ConnectionState::Up) => {
                self.receive(now_us, context);
                if !Client::<P>::is_done(self) && self.unconfirmed.len() < self.in_flight_max {
                    self.publish(cluster, context);
                }
            }
        }
        if self.unconfirmed.is_empty() {
            self.last_progress_us = now_us;
        }
        if now_us > self.last_progress_us + self.timeout_us {
            self.disconnect(context);
        }
        self.random.skewed(self.pause_us / 4 + 1, self.pause_us * 2)
    }

    fn is_done(&self) -> bool {
        self.unconfirmed.is_empty() && self.to_resend.is_empty() && self.next == self.total
    }

    fn pending_work(&self) -> Option<String> {
        (!Client::<P>::is_done(self)).then(|| {
            format!(
                "publisher {}: next {} of {}, to resend {:?}, unconfirmed {:?}",
                self.number, self.next, self.total, self.to_resend, self.unconfirmed
            )
        })
    }
}
