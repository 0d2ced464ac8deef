//! Moves messages from the source to the destination. Each of the two connections fails and reconnects on its own,
//! so that the shovel keeps its deliveries while the destination is away.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Poll;

use amq_protocol::protocol::basic::AMQPMethod as Basic;
use amq_protocol::protocol::{AMQPClass, channel, queue};
use tokio::sync::watch;
use warren_broker::arguments::QueueType;
use warren_broker::shovel::{Demand, HeaderEditor, ShovelSettings, Window};
use warren_broker::topology::Topology;
use warren_node::base::shared::Shared;
use warren_node::base::timer::Timer;
use warren_protocol::inbound::LARGE_BODY_BYTES;
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::server_frames::{ReceivedMessage, ServerInput};

use super::budget::MemoryShare;
use super::client::{AmqpClient, CHANNEL, describe_unexpected};
use super::end::{End, Side};
use super::federation::InvalidMessage;
use super::subscription::{Subscription, Wish};
use super::worker::{LinkState, Worker};

/// A source that does not read this many bytes of acknowledgements is not read either.
const SOURCE_OUTPUT_BYTES_MAX: usize = 64 * 1024;
/// Interval in which the length of a full destination queue is requested.
const LENGTH_INTERVAL_MS: u64 = 250;
/// Interval in which a stalled shovel without a consumer declares its source, so that `x-expires` does not delete it.
const KEEP_ALIVE_INTERVAL_MS: u64 = 500;
/// Interval in which a shovel that is short of memory looks whether that has passed.
const MEMORY_INTERVAL_MS: u64 = 1000;

const REJECTED: &str = "the destination rejects messages: make room in its queues, or start their node";
const BLOCKED: &str =
    "the destination blocks publishers: clear its memory or disk alarm, or start its missing nodes";
const UNROUTABLE: &str =
    "the destination routes them to no queue: add a binding, or set dest-drop-unroutable";
const DELAYED: &str = "they have x-delay, so a remote broker does not report whether they were routed: set \
                       dest-drop-unroutable";
const TOO_LARGE: &str = ": raise limits.message_bytes_max or memory.limit_bytes, and restart the shovel";
const LOOP: &str = "the destination routes them back to the source: remove that binding";

/// A destination queue that rejects messages.
struct FullQueue {
    /// Its last known length.
    length: Option<u32>,
    /// Time for the next request of that length; `None` while one is unanswered.
    probe_at_ms: Option<u64>,
}

/// Whether the shovel may publish, see [`Forwarder::check_authority`].
#[derive(Default)]
struct Authority {
    is_valid: bool,
    /// The last topology, if it has this shovel.
    defined_in: Weak<Topology>,
}

pub(super) struct Forwarder<'a> {
    worker: &'a Worker,
    shared: &'a Arc<Shared>,
    source: End<'a>,
    destination: End<'a>,
    editor: HeaderEditor<'a>,
    subscription: Subscription<'a>,
    window: Window,
    demand: Option<Demand>,
    /// Delivery tags that are accepted but not acknowledged, in the order of their confirms.
    accepted_tags: VecDeque<u64>,
    /// Messages that were accepted, including those in `accepted_tags`.
    accepted_count: u64,
    /// Set from a failure of the destination until it accepts a message.
    failure: Option<String>,
    /// The reason why a message was last set aside.
    refusal: Option<String>,
    full_queue: FullQueue,
    /// Time for the next declaration of the source, while one is needed.
    keep_alive_ms: Option<u64>,
    memory: MemoryShare<'a>,
    /// Larger messages are not received, and stay in the source.
    message_bytes_max: usize,
    authority: Authority,
    link_state: watch::Receiver<LinkState>,
    invalid: Option<InvalidMessage<'a>>,
    is_stopping: bool,
}

impl<'a> Forwarder<'a> {
    pub(super) fn new(worker: &'a Worker, shared: &'a Arc<Shared>) -> Self {
        let (settings, config) = (worker.shovel().settings(), shared.live_config.load());
        Self {
            worker,
            shared,
            source: End::new(worker, &shared.clock, Side::Source),
            destination: End::new(worker, &shared.clock, Side::Destination),
            editor: HeaderEditor::new(worker.shovel(), &shared.cluster_name(), worker.uris_in_use(), ""),
            subscription: Subscription::new(settings),
            window: Window::default(),
            demand: settings.is_on_demand.then(Demand::default),
            accepted_tags: VecDeque::new(),
            accepted_count: 0,
            failure: None,
            refusal: None,
            full_queue: FullQueue { length: None, probe_at_ms: Some(0) },
            keep_alive_ms: None,
            memory: MemoryShare::new(shared, worker.shovel().vhost()),
            message_bytes_max: usize::try_from(config.limits.message_bytes_max)
                .unwrap_or(usize::MAX)
                .max(config.memory.large_messages_bytes),
            authority: Authority::default(),
            link_state: worker.link_state(),
            invalid: None,
            is_stopping: false,
        }
    }

    /// Forwards messages until none remain or the worker must stop. Completes the messages in transfer first, so
    /// that a stop causes no duplicates. Fails only if the shovel must not reconnect, or closing fails.
    pub(super) async fn run(mut self) -> Result<(), String> {
        let (mut timer, mut stop) = (Timer::default(), pin!(self.worker.stop_requested()));
        loop {
            let now_ms = self.shared.clock.now_ms();
            self.advance(now_ms)?;
            let is_quiet = self.window.is_quiet()
                || !self.destination.is_open()
                || !self.authority.is_valid && !self.window.has_unconfirmed();
            let is_idle = self.subscription.is_off() && is_quiet && self.invalid.is_none();
            if is_idle && (self.is_stopping || self.worker.status().remaining == Some(0)) {
                let (source, destination) = tokio::join!(self.source.close(), self.destination.close());
                return source.and(destination);
            }
            let has_capacity = self.has_capacity();
            let is_large = self.destination.incomplete_bytes() >= LARGE_BODY_BYTES;
            let budget_at_ms = (has_capacity || is_large).then(|| self.memory.wait_until_ms()).flatten();
            let may_read = has_capacity
                && budget_at_ms.is_none()
                && self.source.client().is_some_and(|it| it.output().length() < SOURCE_OUTPUT_BYTES_MAX);
            // Confirms free memory, so only a large return must wait for the budget.
            let reads_confirms = !is_large || budget_at_ms.is_none();
            let wake_at_ms = self.wake_at_ms(now_ms).into_iter().chain(budget_at_ms).min();
            let mut link_changed = pin!(self.link_state.changed());
            let mut authority = (!self.authority.is_valid).then(|| Box::pin(self.worker.await_authority()));
            poll_fn(|cx| {
                let parts = [
                    self.destination.poll(cx, reads_confirms),
                    self.source.poll(cx, may_read),
                    self.invalid.as_mut().map_or(Poll::Pending, |invalid| invalid.poll(cx)),
                    authority.as_mut().map_or(Poll::Pending, |authority| authority.as_mut().poll(cx)),
                    self.memory.poll(cx),
                ];
                let must_stop = !self.is_stopping && stop.as_mut().poll(cx).is_ready();
                self.is_stopping |= must_stop;
                let has_work = must_stop
                    || parts.contains(&Poll::Ready(()))
                    || link_changed.as_mut().poll(cx).is_ready()
                    || timer.poll(&self.shared.clock, wake_at_ms, cx).is_ready();
                if has_work { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        }
    }

    fn advance(&mut self, now_ms: u64) -> Result<(), String> {
        let link = self.link_state.borrow_and_update().clone();
        self.check_authority(now_ms);
        self.prepare_connections();
        if let Some(reason) = self.memory.take_eviction() {
            self.evict(&reason, now_ms)?;
        }
        if let Err(error) = self.read_confirms(now_ms).and_then(|()| self.destination.check()) {
            self.lose_destination(None, now_ms);
            self.failure = Some(self.destination.fail(&error)?);
        }
        self.collect_accepted();
        if let Err(error) = self.read_deliveries().and_then(|()| self.source.check()) {
            self.fail_source(&error, now_ms)?;
        }
        if self.authority.is_valid {
            self.publish(now_ms);
        }
        self.keep_invalid();
        self.probe_destination(now_ms);
        if !link.wants_messages {
            // The cancel comes first, because the upstream would answer each acknowledgement with another message.
            self.update_subscription(false, now_ms);
        }
        self.acknowledge();
        self.update_subscription(link.wants_messages, now_ms);
        let problem = self.problem().or_else(|| self.subscription.problem(now_ms));
        if problem.is_some() {
            self.leave_shared_source();
        }
        self.keep_source_alive(problem.is_some() || !self.destination.is_open(), now_ms);
        self.memory.report(self.held_bytes());
        let pending =
            self.window.count() + self.accepted_tags.len() as u64 + u64::from(self.invalid.is_some());
        let is_connected = self.source.is_open() && self.destination.is_open() && link.is_bound;
        self.worker.report(
            &self.shared.clock,
            is_connected,
            problem.or(link.problem),
            [pending, self.window.set_aside_count()],
        );
        Ok(())
    }

    /// Decides whether the messages that were read before `now_ms` may be published.
    ///
    /// Suppose that a node is paused, an operator deletes its shovel through another node, and a client then publishes to the
    /// source. When the node continues, that message is in its socket before the deletion is in its topology. But a deletion is
    /// confirmed only when every node that is up to date knows it. So a node that is up to date after the read, and still has the
    /// shovel, has read nothing that was published after a deletion.
    fn check_authority(&mut self, now_ms: u64) {
        let (is_up_to_date, topology) = (self.shared.is_up_to_date(now_ms), self.shared.topology());
        if !std::ptr::eq(self.authority.defined_in.as_ptr(), &raw const *topology) {
            let is_defined = topology.has_shovel(self.worker.shovel());
            self.authority.defined_in = if is_defined { Arc::downgrade(&topology) } else { Weak::new() };
        }
        self.authority.is_valid = is_up_to_date && self.authority.defined_in.strong_count() > 0;
    }

    fn prepare_connections(&mut self) {
        self.destination.begin();
        // If a limit refuses the connections of some links, the sockets must go to those that have got their destination.
        if self.destination.is_open() || self.worker.shovel().link().is_none() {
            self.source.begin();
        }
        if self.source.take_is_new() | self.destination.take_is_new() {
            self.destination.client().into_iter().for_each(|it| it.accept_messages(self.message_bytes_max));
            let Some(source) = self.source.client() else { return };
            source.accept_messages(self.message_bytes_max);
            let (own_name, uris) = (self.shared.cluster_name(), self.worker.uris_in_use());
            self.editor = HeaderEditor::new(self.worker.shovel(), &own_name, uris, source.cluster_name());
        }
    }

    fn settings(&self) -> &'a ShovelSettings {
        self.worker.shovel().settings()
    }

    fn held_bytes(&self) -> usize {
        let invalid = self.invalid.as_ref().map_or(0, InvalidMessage::bytes);
        self.window.bytes() + invalid + self.source.incomplete_bytes() + self.destination.incomplete_bytes()
    }

    /// Drops all messages, because the node is low on memory. If a single one was too much, such messages stay in the source
    /// from now on, instead of using up their delivery limit.
    fn evict(&mut self, reason: &str, now_ms: u64) -> Result<(), String> {
        if self.subscription.takes_single_messages() {
            self.message_bytes_max =
                (self.held_bytes() / 2).clamp(2 * LARGE_BODY_BYTES, self.message_bytes_max);
        }
        self.fail_source(reason, now_ms)?;
        self.lose_destination(None, now_ms);
        self.window = Window::default();
        self.destination.reopen();
        Ok(())
    }

    fn fail_source(&mut self, error: &str, now_ms: u64) -> Result<(), String> {
        let has_deliveries =
            self.window.count() > 0 || !self.accepted_tags.is_empty() || self.source.incomplete_bytes() > 0;
        self.subscription.fail(has_deliveries, now_ms);
        self.lose_source();
        self.source.fail(error).map(drop)
    }

    fn lose_source(&mut self) {
        self.window.lose_source(self.failure.is_some() || self.window.is_paused());
        self.accepted_tags.clear();
        self.invalid.iter_mut().for_each(InvalidMessage::lose_source);
        self.subscription.end();
    }

    /// A stalled link with a full window stops reading, and so would all others on its connection. No user has asked it to
    /// share one, so it moves to its own.
    fn leave_shared_source(&mut self) {
        let is_shared_link =
            self.worker.shovel().link().is_some() && self.source.client().is_some_and(|it| it.is_shared());
        if is_shared_link && !self.has_capacity() {
            self.worker.stop_sharing_source();
            self.lose_source();
            self.source.reopen();
        }
    }

    /// A shovel leaves an invalid message in its source, where its operator can reach it. That of a link may belong to others.
    fn keep_invalid(&mut self) {
        let Some(link) = self.worker.shovel().link() else { return };
        if let Some(tag) = self.invalid.take_if(|invalid| invalid.is_kept()).and_then(|kept| kept.tag()) {
            self.accepted_tags.push_back(tag);
            self.accepted_count += 1;
        }
        if self.invalid.is_none()
            && self.authority.is_valid
            && let Some((message, tag, error)) = self.window.take_invalid()
        {
            self.invalid = Some(InvalidMessage::keep(self.shared, link, &self.editor, message, tag, &error));
        }
    }

    fn wake_at_ms(&self, now_ms: u64) -> Option<u64> {
        let demand = self.demand.as_ref().and_then(|demand| demand.probe_at_ms(self.accepted_count));
        let length = self.full_queue.probe_at_ms.filter(|_| self.wants_length());
        let times = [demand, length, self.window.retry_at_ms().filter(|_| self.authority.is_valid)];
        let times = times.into_iter().filter(|_| self.destination.is_open());
        let memory = (self.memory.is_short() && !self.has_capacity()).then_some(now_ms + MEMORY_INTERVAL_MS);
        times.chain([self.keep_alive_ms, memory, self.subscription.pause_until_ms(now_ms)]).flatten().min()
    }

    fn keep_source_alive(&mut self, is_stalled: bool, now_ms: u64) {
        let queue = self.source.queue().queue.clone();
        let is_needed = is_stalled && self.subscription.is_off();
        let Some(client) = self.source.client().filter(|_| is_needed) else {
            self.keep_alive_ms = None;
            return;
        };
        if self.keep_alive_ms.take_if(|at_ms| *at_ms <= now_ms).is_some() {
            client.probe_queue(&queue);
        }
        self.keep_alive_ms.get_or_insert(now_ms + KEEP_ALIVE_INTERVAL_MS);
    }

    /// Returns why messages do not move although the connections may be open.
    fn problem(&mut self) -> Option<String> {
        let refused = self.window.set_aside_count();
        let problem = if self.destination.client().is_some_and(|client| client.is_blocked()) {
            BLOCKED.to_owned()
        } else if let Some(failure) = self.failure.as_ref().filter(|_| self.window.count() > refused) {
            failure.clone()
        } else if self.window.is_paused() {
            REJECTED.to_owned()
        } else if refused > 0 {
            format!("{refused} messages stay in the source: {}", self.refusal.as_deref().unwrap_or(REJECTED))
        } else {
            return None;
        };
        let effect = "; the source has requeued the shovel's messages, and the shovel has stopped consuming";
        Some(if self.window.has_copies() { problem + effect } else { problem })
    }

    fn read_confirms(&mut self, now_ms: u64) -> Result<(), String> {
        while let Some(input) = self.destination.client().map_or(Ok(None), AmqpClient::next_input)? {
            match input {
                ServerInput::Method(AMQPClass::Basic(Basic::Ack(ack))) => {
                    self.window.confirm(ack.delivery_tag, ack.multiple, true, now_ms);
                    self.failure = None;
                    self.destination.note_progress();
                }
                ServerInput::Method(AMQPClass::Basic(Basic::Nack(nack))) => {
                    if self.settings().destination.queue.is_none() {
                        self.window.mark_partly_stored(nack.delivery_tag, nack.multiple);
                    }
                    self.window.confirm(nack.delivery_tag, nack.multiple, false, now_ms);
                    self.failure = None;
                }
                ServerInput::Method(AMQPClass::Queue(queue::AMQPMethod::DeclareOk(queue))) => {
                    self.on_probe_reply(&queue, now_ms);
                }
                ServerInput::Method(AMQPClass::Channel(channel::AMQPMethod::Close(close)))
                    if self.is_refusal(&close) =>
                {
                    self.refusal = Some(close.reply_text.to_string());
                    self.lose_destination(Some(close.reply_text.as_str()), now_ms);
                    self.destination.reopen();
                }
                ServerInput::Method(other) => return Err(describe_unexpected(&other)),
                ServerInput::Returned(_) if self.settings().destination.queue.is_some() => {
                    return Err("the queue was deleted".to_owned());
                }
                ServerInput::Returned(message) => {
                    self.refusal = Some(UNROUTABLE.to_owned());
                    self.window.mark_returned(&message.body);
                }
                ServerInput::Delivery(_) | ServerInput::TooLarge(_) => {
                    return Err("unexpected delivery".to_owned());
                }
            }
        }
        Ok(())
    }

    /// Returns whether a channel was closed because of one message, so that others may succeed.
    fn is_refusal(&self, close: &channel::Close) -> bool {
        let end = &self.settings().destination;
        let uses_own_exchange = end.queue.is_none() && end.exchange.is_none();
        let is_topic_refused = close.reply_text.as_str().contains("access to topic");
        !self.window.is_quiet()
            && (close.reply_code == ReplyCode::PreconditionFailed.id()
                || uses_own_exchange
                || is_topic_refused && end.exchange_key.is_none())
    }

    fn lose_destination(&mut self, refusal: Option<&str>, now_ms: u64) {
        self.window.lose_destination(refusal, now_ms);
        self.full_queue.probe_at_ms = Some(0);
        if let Some(demand) = &mut self.demand {
            demand.abandon_probe();
        }
    }

    fn collect_accepted(&mut self) {
        for tag in self.window.take_accepted() {
            self.accepted_tags.push_back(tag);
            self.accepted_count += 1;
        }
    }

    /// Returns whether the shovel has all messages that it will move. The source requeues later ones at the end.
    fn has_enough(&self) -> bool {
        let taken = self.window.count() + self.accepted_tags.len() as u64;
        self.worker.status().remaining.is_some_and(|remaining| taken >= remaining)
    }

    fn has_capacity(&self) -> bool {
        self.window.has_capacity(self.memory.is_short())
    }

    fn read_deliveries(&mut self) -> Result<(), String> {
        while self.has_capacity()
            && let Some(input) = self.source.client().map_or(Ok(None), AmqpClient::next_input)?
        {
            self.subscription.note_input(&input)?;
            match input {
                ServerInput::Method(_) => {}
                ServerInput::Returned(_) => return Err("unexpected return".to_owned()),
                _ if self.has_enough() => {}
                ServerInput::Delivery(message) if self.editor.is_unwanted_copy(&message) => {
                    self.accepted_tags.push_back(message.tag);
                    self.accepted_count += 1;
                }
                ServerInput::Delivery(message) => self.window.push(message),
                ServerInput::TooLarge(tag) => {
                    self.refusal =
                        Some(format!("they have more than {} bytes{TOO_LARGE}", self.message_bytes_max));
                    self.window.push_skipped(tag);
                }
            }
        }
        Ok(())
    }

    fn publish(&mut self, now_ms: u64) {
        let Some(client) = self.destination.client() else { return };
        let unix_ms = self.shared.clock.to_unix_ms(now_ms);
        self.window.publish(now_ms, |message| {
            publish(client, &self.editor, message, unix_ms)
                .inspect_err(|reason| self.refusal = Some(reason.clone()))
        });
    }

    fn wants_length(&self) -> bool {
        self.demand.is_none() && self.settings().destination.queue.is_some() && self.window.is_paused()
    }

    fn probe_destination(&mut self, now_ms: u64) {
        let wants_length = self.wants_length();
        let (Some(queue), Some(client)) = (&self.settings().destination.queue, self.destination.client())
        else {
            return;
        };
        if self.demand.as_mut().is_some_and(|demand| demand.start_probe(self.accepted_count, now_ms))
            || self.full_queue.probe_at_ms.take_if(|due_ms| wants_length && *due_ms <= now_ms).is_some()
        {
            client.probe_queue(queue);
        }
    }

    fn on_probe_reply(&mut self, queue: &queue::DeclareOk, now_ms: u64) {
        if let Some(demand) = &mut self.demand {
            demand.finish_probe(queue.message_count, queue.consumer_count);
        }
        if self.full_queue.length.is_some_and(|length| queue.message_count < length) {
            self.window.retry_now();
        }
        self.full_queue.length = self.window.is_paused().then_some(queue.message_count);
        self.full_queue.probe_at_ms = Some(now_ms + LENGTH_INTERVAL_MS);
    }

    /// Returns whether the shovel makes no progress and may cancel its consumer, so that others get the new messages.
    ///
    /// A cancel deletes an auto-delete queue with all its messages, lets `x-expires` run, and makes a stream start
    /// again at its first offset. AMQP does not tell these properties, so a consumer at another broker stays. It gets
    /// no more than its prefetch count.
    fn should_yield(&self) -> bool {
        let is_stalled = self.window.is_paused()
            || self.failure.is_some() && self.window.count() > self.window.set_aside_count();
        let is_plain = |(vhost, name)| {
            self.shared.topology().queue(vhost, name).is_some_and(|queue| {
                !queue.auto_delete
                    && queue.settings.expires_ms.is_none()
                    && queue.settings.queue_type != QueueType::Stream
            })
        };
        is_stalled && self.settings().source.local_queue().is_some_and(is_plain)
    }

    fn update_subscription(&mut self, is_wanted_by_link: bool, now_ms: u64) {
        let wants_messages = is_wanted_by_link
            && !self.is_stopping
            && !self.should_yield()
            && !self.has_enough()
            && self.demand.as_ref().is_none_or(Demand::wants_messages);
        // Each consumer has its own prefetch count, so the messages of the previous one must be settled.
        let may_start = self.destination.is_open()
            && self.authority.is_valid
            && self.window.count() == self.window.set_aside_count()
            && !self.window.has_copies();
        let wish = Wish {
            wants_messages,
            may_start,
            remaining: self.worker.status().remaining,
            set_aside: self.window.set_aside_count(),
        };
        self.subscription.update(&mut self.source, &wish, now_ms);
    }

    /// Acknowledges accepted messages at the source, and counts them.
    fn acknowledge(&mut self) {
        let demand = self.demand.as_ref().filter(|_| !self.subscription.is_off());
        let withheld = demand.map_or(0, |demand| self.accepted_count - demand.consumed_count());
        let count = self.accepted_tags.len().saturating_sub(usize::try_from(withheld).unwrap_or(usize::MAX));
        let Some(client) = self.source.client().filter(|_| count > 0) else { return };
        let invalid = self.invalid.as_ref().and_then(InvalidMessage::tag);
        let kept = self
            .accepted_tags
            .iter()
            .skip(count)
            .copied()
            .chain(self.window.oldest_tag())
            .chain(invalid)
            .min();
        let mut last_of_run = None;
        for tag in self.accepted_tags.drain(..count) {
            if kept.is_some_and(|kept| kept < tag) {
                client.output().ack(CHANNEL, tag, false);
            } else {
                last_of_run = last_of_run.max(Some(tag));
            }
        }
        if let Some(tag) = last_of_run {
            client.output().ack(CHANNEL, tag, true);
        }
        self.source.note_progress();
        self.subscription.note_forwarded(count as u64);
        let mut status = self.worker.status();
        status.forwarded += count as u64;
        status.remaining = status.remaining.map(|remaining| remaining.saturating_sub(count as u64));
    }
}

/// Publishes a message, or returns why that must not be done.
fn publish(
    client: &mut AmqpClient,
    editor: &HeaderEditor<'_>,
    message: &ReceivedMessage,
    unix_ms: u64,
) -> Result<(), String> {
    if editor.has_looped(message) {
        return Err(LOOP.to_owned());
    }
    if editor.has_unclear_return(message) {
        return Err(DELAYED.to_owned());
    }
    let header = editor.edit(message, unix_ms).map_err(|error| error.to_string())?;
    if !client.fits_one_frame(header.len()) {
        return Err("their headers exceed the destination's frame_max: raise it".to_owned());
    }
    let (exchange, routing_key) = editor.route(message);
    // The destination would close the connection, and no message could pass.
    if editor.is_for_link() && std::str::from_utf8(routing_key).is_err() {
        return Err("their routing key is not valid UTF-8".to_owned());
    }
    let mandatory = editor.is_mandatory();
    client.output().publish(CHANNEL, exchange, routing_key, mandatory, &header, &message.body);
    Ok(())
}
