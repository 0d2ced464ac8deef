//! The consumer of a shovel at its source, with a prefetch count of 1 while [`Caution`] asks for that.

use amq_protocol::protocol::basic::AMQPMethod as Basic;
use amq_protocol::protocol::{AMQPClass, basic, queue};
use amq_protocol::types::{AMQPValue, ShortString};
use warren_broker::readable::count;
use warren_broker::shovel::{Caution, ShovelSettings};
use warren_protocol::server_frames::ServerInput;
use warren_protocol::{properties, table};

use super::client::describe_unexpected;
use super::end::End;

/// The acknowledgement timeout that the shovel asks for, 24 days. RabbitMQ before 4.3 ignores it.
const CONSUMER_TIMEOUT_MS: i32 = i32::MAX;
/// The number of messages that a failure is assumed to return if the prefetch count has no limit.
const UNLIMITED_PREFETCH: u64 = 10_000;
const STREAM_OFFSET: &str = "x-stream-offset";

#[derive(PartialEq)]
enum State {
    Off,
    Starting,
    Active(ShortString),
    Cancelling,
}

/// The state that the shovel needs its consumer to be in.
pub(super) struct Wish {
    pub(super) wants_messages: bool,
    pub(super) may_start: bool,
    /// Messages until the shovel deletes itself.
    pub(super) remaining: Option<u64>,
    /// Deliveries that will not be settled soon.
    pub(super) set_aside: u64,
}

pub(super) struct Subscription<'a> {
    settings: &'a ShovelSettings,
    state: State,
    caution: Caution,
    /// If the consumer has a prefetch count of 1: the number of messages that were set aside when it started.
    single_since: Option<u64>,
    /// The source had messages, and the consumer has not got one yet.
    expects_delivery: bool,
    /// The next offset of a stream that is read one message at a time, so that a new consumer neither repeats nor misses any.
    next_offset: Option<i64>,
}

impl<'a> Subscription<'a> {
    pub(super) fn new(settings: &'a ShovelSettings) -> Self {
        let (caution, single_since, expects_delivery, next_offset) = Default::default();
        Self { settings, state: State::Off, caution, single_since, expects_delivery, next_offset }
    }

    pub(super) fn is_off(&self) -> bool {
        self.state == State::Off
    }

    pub(super) fn takes_single_messages(&self) -> bool {
        self.caution.is_careful()
    }

    /// The connection has failed. A shovel that `has_deliveries` knows that the source will count them.
    pub(super) fn fail(&mut self, has_deliveries: bool, now_ms: u64) {
        // The exclusive queue for an exchange has gone with the connection.
        if self.settings.source.queue.is_some() && (has_deliveries || self.expects_delivery && !self.is_off())
        {
            let prefetch = Some(self.settings.prefetch.into()).filter(|count| *count > 0);
            self.caution.fail(prefetch.unwrap_or(UNLIMITED_PREFETCH), now_ms);
        }
    }

    /// The connection has ended.
    pub(super) fn end(&mut self) {
        (self.state, self.single_since, self.next_offset) = (State::Off, None, None);
    }

    pub(super) fn note_forwarded(&mut self, count: u64) {
        self.caution.note_forwarded(count);
    }

    pub(super) fn pause_until_ms(&self, now_ms: u64) -> Option<u64> {
        self.caution.pause(now_ms).map(|(until_ms, _)| until_ms)
    }

    pub(super) fn problem(&self, now_ms: u64) -> Option<String> {
        let (_, failures) = self.caution.pause(now_ms)?;
        Some(format!(
            "the source's connection has failed {} in a row before a message was forwarded, so the shovel \
             has paused to keep messages from reaching their delivery limit: fix the cause of the last \
             error, and restart the shovel",
            count(failures.into(), "time")
        ))
    }

    pub(super) fn note_input(&mut self, input: &ServerInput) -> Result<(), String> {
        let ServerInput::Method(method) = input else {
            if let (ServerInput::Delivery(message), true) = (input, self.single_since.is_some()) {
                let offset = table::find(properties::headers(&message.header), STREAM_OFFSET.as_bytes());
                self.next_offset = offset.and_then(|it| it.as_i64()?.checked_add(1));
            }
            self.expects_delivery = false;
            return Ok(());
        };
        match method {
            AMQPClass::Basic(Basic::QosOk(_)) | AMQPClass::Queue(queue::AMQPMethod::DeclareOk(_)) => {}
            AMQPClass::Basic(Basic::ConsumeOk(started)) => {
                self.state = State::Active(started.consumer_tag.clone());
            }
            AMQPClass::Basic(Basic::CancelOk(_)) => self.state = State::Off,
            AMQPClass::Basic(Basic::Cancel(_)) => return Err("the broker cancelled the consumer".to_owned()),
            other => return Err(describe_unexpected(other)),
        }
        Ok(())
    }

    /// Starts or cancels the consumer. Only a new consumer gets another prefetch count.
    pub(super) fn update(&mut self, source: &mut End<'_>, wish: &Wish, now_ms: u64) {
        // A message that is set aside keeps the only place of its consumer.
        let is_outgrown =
            self.single_since.is_some_and(|before| !self.caution.is_careful() || wish.set_aside > before);
        let methods = match &self.state {
            State::Off
                if wish.wants_messages
                    && wish.may_start
                    && self.caution.pause(now_ms).is_none()
                    && source.is_open() =>
            {
                self.start(source.queue(), wish)
            }
            State::Active(tag) if !wish.wants_messages || is_outgrown => {
                let cancel = Basic::Cancel(basic::Cancel { consumer_tag: tag.clone(), nowait: false });
                self.state = State::Cancelling;
                vec![cancel]
            }
            _ => return,
        };
        if let Some(client) = source.client() {
            methods.into_iter().for_each(|method| client.send(&AMQPClass::Basic(method)));
        }
    }

    fn start(&mut self, source: &queue::DeclareOk, wish: &Wish) -> Vec<Basic> {
        // Messages that the shovel receives but does not forward would be marked as redelivered.
        let remaining = wish.remaining.and_then(|count| u16::try_from(count).ok());
        let prefetch_count = match self.settings.prefetch {
            _ if self.caution.is_careful() => 1,
            0 => remaining.unwrap_or(0),
            prefetch => prefetch.min(remaining.unwrap_or(u16::MAX)),
        };
        let mut arguments = self.settings.consumer_arguments.clone();
        if !arguments.contains_key("x-consumer-timeout") {
            arguments.insert("x-consumer-timeout".into(), AMQPValue::LongInt(CONSUMER_TIMEOUT_MS));
        }
        if let Some(offset) = self.next_offset.take() {
            arguments.insert(STREAM_OFFSET.into(), AMQPValue::LongLongInt(offset));
        }
        self.single_since =
            (self.caution.is_careful() && self.settings.prefetch != 1).then_some(wish.set_aside);
        (self.state, self.expects_delivery) = (State::Starting, source.message_count > 0);
        let (queue, consumer_tag) = (source.queue.clone(), self.settings.consumer_tag.clone());
        vec![
            Basic::Qos(basic::Qos { prefetch_count, global: false }),
            Basic::Consume(basic::Consume { queue, consumer_tag, arguments, ..basic::Consume::default() }),
        ]
    }
}
