//! Moves messages from one open connection to another.

use std::fmt::Display;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::{AMQPClass, queue};
use amq_protocol::types::ShortString;

use super::client::{AmqpClient, CHANNEL, describe_unexpected};
use super::worker::Worker;
use crate::broker::shovel::{Demand, HeaderEditor, ShovelSettings, Window};
use crate::node::clock::Clock;
use crate::node::timer::Timer;
use crate::protocol::server_frames::{ReceivedMessage, ServerInput};

/// Time after which rejected messages are published again.
const RETRY_DELAY_MS: u64 = 250;
/// A source that does not read this many bytes of acknowledgements is not read either.
const SOURCE_OUTPUT_BYTES_MAX: usize = 64 * 1024;

/// The connections of a shovel, ready for consuming and publishing.
pub(super) struct ShovelConnections<'a> {
    pub(super) source: AmqpClient,
    pub(super) source_queue: ShortString,
    pub(super) destination: AmqpClient,
    pub(super) editor: HeaderEditor<'a>,
}

/// The state of the consumer at the source.
#[derive(PartialEq)]
enum Subscription {
    None,
    Starting,
    Active(ShortString),
    Cancelling,
}

pub(super) struct Forwarder<'a> {
    worker: &'a Worker,
    settings: &'a ShovelSettings,
    clock: &'a Clock,
    ends: ShovelConnections<'a>,
    subscription: Subscription,
    window: Window,
    demand: Option<Demand>,
    /// The last delivery tag to forward. The source requeues later ones when the connection closes.
    final_tag: u64,
    acknowledged_tag: u64,
    retry_at_ms: Option<u64>,
    is_stopping: bool,
}

impl<'a> Forwarder<'a> {
    pub(super) fn new(worker: &'a Worker, clock: &'a Clock, ends: ShovelConnections<'a>) -> Self {
        let settings = worker.shovel().settings();
        Self {
            worker,
            settings,
            clock,
            ends,
            subscription: Subscription::None,
            window: Window::default(),
            demand: settings.is_on_demand.then(Demand::default),
            final_tag: worker.status().remaining.unwrap_or(u64::MAX),
            acknowledged_tag: 0,
            retry_at_ms: None,
            is_stopping: false,
        }
    }

    /// Forwards messages until none remain or the worker must stop. Completes the messages in transfer first, so
    /// that a stop causes no duplicates. Returns the connections, which must be closed to flush them.
    pub(super) async fn run(mut self) -> Result<ShovelConnections<'a>, String> {
        let (mut timer, mut stop) = (Timer::default(), pin!(self.worker.stop_requested()));
        loop {
            let now_ms = self.clock.now_ms();
            self.read_confirms().map_err(at_destination)?;
            self.retry_rejected(now_ms).map_err(at_source)?;
            self.read_deliveries(now_ms).map_err(at_source)?;
            self.probe_demand(now_ms);
            self.acknowledge();
            self.update_subscription();
            let is_idle =
                self.subscription == Subscription::None && self.acknowledged_tag == self.window.last_tag();
            if is_idle && self.is_ending() {
                return Ok(self.ends);
            }
            let probe_at_ms =
                self.demand.as_ref().and_then(|demand| demand.probe_at_ms(self.window.last_tag()));
            let wake_at =
                probe_at_ms.into_iter().chain(self.retry_at_ms).min().map(|ms| self.clock.instant_of(ms));
            let may_read =
                self.window.has_capacity() && self.ends.source.output().length() < SOURCE_OUTPUT_BYTES_MAX;
            poll_fn(|cx| {
                let destination = self.ends.destination.poll_io(cx, true).map_err(at_destination)?;
                let source = self.ends.source.poll_io(cx, may_read).map_err(at_source)?;
                let must_stop = !self.is_stopping && stop.as_mut().poll(cx).is_ready();
                self.is_stopping |= must_stop;
                let has_work =
                    must_stop || [destination, source, timer.poll(wake_at, cx)].contains(&Poll::Ready(()));
                if has_work { Poll::Ready(Ok::<_, String>(())) } else { Poll::Pending }
            })
            .await?;
        }
    }

    fn is_ending(&self) -> bool {
        self.is_stopping || self.window.last_tag() >= self.final_tag
    }

    fn read_confirms(&mut self) -> Result<(), String> {
        let destination = &mut self.ends.destination;
        while let Some(input) = destination.next_input()? {
            let ServerInput::Method(method) = input else { return Err("unexpected delivery".to_owned()) };
            match (method, &mut self.demand) {
                (AMQPClass::Basic(Basic::Ack(ack)), _) => {
                    self.window.confirm(ack.delivery_tag, ack.multiple, true);
                }
                (AMQPClass::Basic(Basic::Nack(nack)), _) => {
                    self.window.confirm(nack.delivery_tag, nack.multiple, false);
                }
                (AMQPClass::Basic(Basic::Return(_)), _) => return Err("the queue was deleted".to_owned()),
                (AMQPClass::Queue(queue::AMQPMethod::DeclareOk(queue)), Some(demand)) => {
                    demand.finish_probe(queue.message_count, queue.consumer_count);
                }
                (other, _) => return Err(describe_unexpected(&other)),
            }
        }
        if !self.settings.uses_confirms && !destination.is_blocked() && destination.output().length() == 0 {
            self.window.confirm(u64::MAX, true, true);
        }
        Ok(())
    }

    fn retry_rejected(&mut self, now_ms: u64) -> Result<(), String> {
        if !self.window.needs_retry() || *self.retry_at_ms.get_or_insert(now_ms + RETRY_DELAY_MS) > now_ms {
            return Ok(());
        }
        self.retry_at_ms = None;
        self.window.take_rejected().try_for_each(|message| self.publish(message, now_ms))
    }

    fn read_deliveries(&mut self, now_ms: u64) -> Result<(), String> {
        while self.window.has_capacity()
            && let Some(input) = self.ends.source.next_input()?
        {
            match input {
                ServerInput::Delivery(message) if message.tag > self.final_tag => {}
                ServerInput::Delivery(message) if message.tag == self.window.last_tag() + 1 => {
                    self.publish(message, now_ms)?;
                }
                ServerInput::Delivery(_) => return Err("delivery tags are not consecutive".to_owned()),
                ServerInput::Method(method) => self.subscription = subscription_after(method)?,
            }
        }
        Ok(())
    }

    fn publish(&mut self, message: ReceivedMessage, now_ms: u64) -> Result<(), String> {
        let end = &self.settings.destination;
        let bytes = |name: &'a Option<ShortString>| name.as_ref().map(|name| name.as_str().as_bytes());
        let (exchange, routing_key) = match bytes(&end.queue) {
            Some(queue) => (&b""[..], queue),
            None => (
                bytes(&end.exchange).unwrap_or(&message.exchange),
                bytes(&end.exchange_key).unwrap_or(&message.routing_key),
            ),
        };
        let header = self.ends.editor.edit(&message, self.clock.to_unix_ms(now_ms));
        let header = header.map_err(|error| error.to_string())?;
        // Without this flag, messages for a deleted queue would be confirmed and lost.
        let mandatory = end.queue.is_some();
        self.ends.destination.output().publish(
            CHANNEL,
            exchange,
            routing_key,
            mandatory,
            &header,
            &message.body,
        );
        self.window.push(message);
        Ok(())
    }

    fn probe_demand(&mut self, now_ms: u64) {
        if let (Some(demand), Some(queue)) = (&mut self.demand, &self.settings.destination.queue)
            && demand.start_probe(self.window.last_tag(), now_ms)
        {
            self.ends.destination.probe_queue(queue);
        }
    }

    fn update_subscription(&mut self) {
        let wants_messages = !self.is_ending() && self.demand.as_ref().is_none_or(Demand::wants_messages);
        let (method, next) = match &self.subscription {
            // Each consumer has its own prefetch count, so the messages of the previous one must be settled.
            Subscription::None if wants_messages && self.acknowledged_tag == self.window.last_tag() => {
                let consume = basic::Consume {
                    queue: self.ends.source_queue.clone(),
                    consumer_tag: self.settings.consumer_tag.clone(),
                    arguments: self.settings.consumer_arguments.clone(),
                    ..basic::Consume::default()
                };
                (Basic::Consume(consume), Subscription::Starting)
            }
            Subscription::Active(tag) if !wants_messages => (
                Basic::Cancel(basic::Cancel { consumer_tag: tag.clone(), nowait: false }),
                Subscription::Cancelling,
            ),
            _ => return,
        };
        self.ends.source.send(&AMQPClass::Basic(method));
        self.subscription = next;
    }

    /// Acknowledges accepted messages at the source, and updates the status.
    fn acknowledge(&mut self) {
        let demand = self.demand.as_ref().filter(|_| self.subscription != Subscription::None);
        let tag = self.window.accepted_tag().min(demand.map_or(u64::MAX, Demand::consumed_tag));
        let count = tag.saturating_sub(self.acknowledged_tag);
        if count > 0 {
            self.ends.source.output().ack(CHANNEL, tag, true);
            self.acknowledged_tag = tag;
        }
        let mut status = self.worker.status();
        status.forwarded += count;
        status.remaining = status.remaining.map(|remaining| remaining.saturating_sub(count));
        status.pending = self.window.last_tag() - self.acknowledged_tag;
        status.is_blocked = self.ends.destination.is_blocked() || self.retry_at_ms.is_some();
    }
}

fn subscription_after(method: AMQPClass) -> Result<Subscription, String> {
    match method {
        AMQPClass::Basic(Basic::ConsumeOk(started)) => Ok(Subscription::Active(started.consumer_tag)),
        AMQPClass::Basic(Basic::CancelOk(_)) => Ok(Subscription::None),
        AMQPClass::Basic(Basic::Cancel(_)) => Err("the broker cancelled the consumer".to_owned()),
        other => Err(describe_unexpected(&other)),
    }
}

pub(super) fn at_source(error: impl Display) -> String {
    format!("source: {error}")
}

pub(super) fn at_destination(error: impl Display) -> String {
    format!("destination: {error}")
}
