//! A consumer thread: parses frames, records messages and acknowledges them.

use std::sync::atomic::Ordering::Relaxed;

use hdrhistogram::Histogram;

use crate::Result;
use crate::clock::now_ns;
use crate::connection::{Connection, check_not_closed};
use crate::input::Frame;
use crate::ledger::Ledger;
use crate::load::run::SharedRun;
use crate::method::*;
use crate::outcome::histogram;
use crate::publish::Stamp;
use crate::read_delay::ReadDelay;
use crate::uri::Uri;
use crate::wire::{BODY, Decoder, Encoder, FRAME_OVERHEAD, HEADER, METHOD};

/// Size of a `basic.ack`: the method, the tag and a flag.
const ACK_BYTES: usize = FRAME_OVERHEAD + 4 + 8 + 1;

#[derive(Clone)]
pub(crate) struct ConsumerOptions {
    /// Size of each body in bytes.
    pub(crate) size: usize,
    pub(crate) manual_ack: bool,
    pub(crate) prefetch: u16,
    /// Number of deliveries per acknowledgement.
    pub(crate) multi_ack: u16,
    /// Record latencies of messages whose send time is in the measured period.
    pub(crate) latencies: bool,
    pub(crate) read_delay: bool,
    /// Each acknowledgement is a write of its own.
    pub(crate) writes_each_ack: bool,
}

/// A connected consumer with one channel per queue.
pub(crate) struct Consumer {
    number: usize,
    connection: Connection,
    state: ConsumerState,
}

/// All state except the connection, so that frames can borrow from the connection's buffer.
struct ConsumerState {
    options: ConsumerOptions,
    channels: Vec<ConsumerChannel>,
    acks: Encoder,
    count: u64,
    ready: u64,
    latencies: Histogram<u64>,
    /// Time of the last read.
    now_ns: u64,
    from_ns: u64,
    until_ns: u64,
    /// Start time and number of consecutive messages with equal times, which are recorded together.
    latency_run: (u64, u64),
}

/// A channel that consumes from one queue.
#[derive(Default)]
struct ConsumerChannel {
    queue: usize,
    ledger: Ledger,
    tag: u64,
    unacked: u16,
    /// Missing bytes of the current body.
    rest: u64,
    has_begun: bool,
}

/// The results of a consumer.
pub(crate) struct Received {
    /// Pairs of queue and ledger.
    pub(crate) ledgers: Vec<(usize, Ledger)>,
    pub(crate) latencies: Histogram<u64>,
}

impl Consumer {
    /// Connects and starts consuming from `queues`, which are pairs of number and name.
    pub(crate) fn open(
        uri: &Uri,
        number: usize,
        queues: &[(usize, &str)],
        options: ConsumerOptions,
    ) -> Result<Self> {
        let mut connection = Connection::open(uri)?;
        connection.input.enlarge();
        let mut requests = Encoder::default();
        for (channel, _) in (1_u16..).zip(queues) {
            requests.method(channel, CHANNEL_OPEN, |to| to.u8(0));
        }
        connection.call_all(&requests, queues.len(), "channel.open")?;
        requests.bytes.clear();
        for (channel, (_, queue)) in (1_u16..).zip(queues) {
            consume(&mut requests, channel, queue, &options);
        }
        connection.send(&requests.bytes, || false)?;
        let channels = queues
            .iter()
            .map(|&(queue, _)| ConsumerChannel { queue, ..ConsumerChannel::default() })
            .collect();
        Ok(Self { number, connection, state: ConsumerState::new(options, channels) })
    }

    /// Returns the number of queues that it consumes from.
    pub(crate) fn channel_count(&self) -> u64 {
        self.state.channels.len() as u64
    }

    /// Receives messages until the run stops consumers.
    pub(crate) fn run(mut self, shared: &SharedRun) -> Result<Received> {
        let mut read_delay = self.state.read_delay();
        while !shared.control.consumers_stop() {
            let read = self.connection.receive()?;
            self.state.begin_read(shared);
            self.connection.handle_frames(|frame| self.state.handle_frame(frame))?;
            self.state.end_read(shared, self.number, read == 0);
            let write_bytes = if self.state.options.writes_each_ack { ACK_BYTES } else { usize::MAX };
            for acks in self.state.acks.bytes.chunks(write_bytes) {
                self.connection.send(acks, || shared.control.is_over())?;
            }
            self.state.acks.bytes.clear();
            if read > 0 {
                read_delay.wait_after(read);
            }
        }
        self.finish(shared)
    }

    fn finish(mut self, shared: &SharedRun) -> Result<Received> {
        if !shared.control.is_over() {
            self.state.acknowledge_all();
            self.connection.send(&self.state.acks.bytes, || shared.control.is_over())?;
            self.connection.close()?;
        }
        let ledgers =
            self.state.channels.into_iter().map(|channel| (channel.queue, channel.ledger)).collect();
        Ok(Received { ledgers, latencies: self.state.latencies })
    }
}

impl ConsumerState {
    fn new(options: ConsumerOptions, channels: Vec<ConsumerChannel>) -> Self {
        Self {
            options,
            channels,
            acks: Encoder::default(),
            count: 0,
            ready: 0,
            latencies: histogram(),
            now_ns: 0,
            from_ns: u64::MAX,
            until_ns: u64::MAX,
            latency_run: (0, 0),
        }
    }

    fn read_delay(&self) -> ReadDelay {
        match &self.options {
            ConsumerOptions { read_delay: false, .. } => ReadDelay::within(0),
            ConsumerOptions { manual_ack: true, prefetch: 1.., .. } => {
                ReadDelay::within(u64::from(self.options.prefetch) * self.channels.len() as u64)
            }
            _ => ReadDelay::within(u64::MAX),
        }
    }

    /// Prepares for the frames of a read.
    fn begin_read(&mut self, shared: &SharedRun) {
        if self.options.latencies {
            self.now_ns = now_ns();
            self.from_ns = shared.measured_from_ns.load(Relaxed);
            self.until_ns = shared.measured_until_ns.load(Relaxed);
        }
    }

    /// Finishes a read, which may have returned no data.
    fn end_read(&mut self, shared: &SharedRun, number: usize, idle: bool) {
        if self.options.latencies {
            self.record_run();
        }
        if self.ready > 0 {
            shared.ready.fetch_add(std::mem::take(&mut self.ready), Relaxed);
        }
        shared.received[number].store(self.count, Relaxed);
        if idle {
            self.acknowledge_all();
        }
    }

    fn handle_frame(&mut self, frame: &Frame<'_>) -> Result<()> {
        match frame.kind {
            METHOD => match frame.method() {
                Some(BASIC_DELIVER) => self.deliver(frame)?,
                Some(BASIC_CONSUME_OK) => self.ready += 1,
                _ => check_not_closed(frame)?,
            },
            HEADER => self.header(frame),
            BODY => self.body(frame),
            _ => {}
        }
        Ok(())
    }

    fn deliver(&mut self, frame: &Frame<'_>) -> Result<()> {
        let consumer_channel = channel_mut(&mut self.channels, frame.channel)
            .ok_or("received a message on a channel without a consumer")?;
        let mut from = Decoder(frame.arguments());
        consumer_channel.tag =
            from.short().and_then(|_| from.u64()).ok_or("received an incomplete basic.deliver")?;
        Ok(())
    }

    fn header(&mut self, frame: &Frame<'_>) {
        let Some(consumer_channel) = channel_mut(&mut self.channels, frame.channel) else { return };
        let size = frame.body_size();
        (consumer_channel.rest, consumer_channel.has_begun) = (size, false);
        if size != self.options.size as u64 {
            consumer_channel.ledger.note_damaged();
            consumer_channel.has_begun = true;
            if size == 0 {
                self.message(frame.channel);
            }
        }
    }

    fn body(&mut self, frame: &Frame<'_>) {
        let Some(consumer_channel) = channel_mut(&mut self.channels, frame.channel) else { return };
        if !consumer_channel.has_begun {
            consumer_channel.has_begun = true;
            match Stamp::read(frame.payload) {
                Some(stamp) => {
                    consumer_channel.ledger.note(stamp.stream, stamp.sequence);
                    if self.options.latencies {
                        self.latency(stamp.time_ns);
                    }
                }
                None => consumer_channel.ledger.note_damaged(),
            }
        }
        let Some(consumer_channel) = self.channels.get_mut(usize::from(frame.channel) - 1) else { return };
        consumer_channel.rest = consumer_channel.rest.saturating_sub(frame.payload.len() as u64);
        if consumer_channel.rest == 0 {
            self.message(frame.channel);
        }
    }

    /// Handles a complete message.
    fn message(&mut self, channel: u16) {
        self.count += 1;
        if !self.options.manual_ack {
            return;
        }
        let Some(consumer_channel) = channel_mut(&mut self.channels, channel) else { return };
        consumer_channel.unacked += 1;
        if consumer_channel.unacked >= self.options.multi_ack {
            acknowledge(&mut self.acks, channel, consumer_channel);
        }
    }

    fn acknowledge_all(&mut self) {
        for (channel, consumer_channel) in (1_u16..).zip(&mut self.channels) {
            if consumer_channel.unacked > 0 {
                acknowledge(&mut self.acks, channel, consumer_channel);
            }
        }
    }

    fn latency(&mut self, time_ns: u64) {
        if self.latency_run.0 != time_ns {
            self.record_run();
        }
        self.latency_run = (time_ns, self.latency_run.1 + 1);
    }

    fn record_run(&mut self) {
        let (time_ns, count) = std::mem::take(&mut self.latency_run);
        if count > 0 && (self.from_ns..self.until_ns).contains(&time_ns) {
            self.latencies.saturating_record_n(self.now_ns.saturating_sub(time_ns), count);
        }
    }
}

fn channel_mut(channels: &mut [ConsumerChannel], channel: u16) -> Option<&mut ConsumerChannel> {
    channels.get_mut(usize::from(channel).checked_sub(1)?)
}

fn acknowledge(to: &mut Encoder, channel: u16, consumer_channel: &mut ConsumerChannel) {
    let multiple = u8::from(consumer_channel.unacked > 1);
    consumer_channel.unacked = 0;
    to.method(channel, BASIC_ACK, |to| to.u64(consumer_channel.tag).u8(multiple));
}

/// Encodes basic.qos and basic.consume without waiting for replies.
fn consume(to: &mut Encoder, channel: u16, queue: &str, options: &ConsumerOptions) {
    const NO_ACK: u8 = 1 << 1;
    if options.manual_ack && options.prefetch > 0 {
        to.method(channel, BASIC_QOS, |to| to.u32(0).u16(options.prefetch).u8(0));
    }
    let flags = if options.manual_ack { 0 } else { NO_ACK };
    to.method(channel, BASIC_CONSUME, |to| to.u16(0).short(queue).short("").u8(flags).table(&[]));
}
