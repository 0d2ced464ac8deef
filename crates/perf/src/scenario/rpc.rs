//! Requests through a queue, and replies through direct reply-to (RabbitMQ: Direct Reply-To).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;

use clap::Args;
use hdrhistogram::Histogram;

use crate::Result;
use crate::clock::{now_ns, seconds, seconds_ns};
use crate::connection::{Connection, check_not_closed};
use crate::control::Control;
use crate::input::Frame;
use crate::load::run::join_all;
use crate::meter::cpu_us_each;
use crate::method::{BASIC_ACK, BASIC_CONSUME, BASIC_CONSUME_OK, BASIC_DELIVER, BASIC_PUBLISH};
use crate::outcome::{Outcome, duration, histogram, merged};
use crate::scenario::Target;
use crate::scenario::throughput::Times;
use crate::temporary_objects::TemporaryObjects;
use crate::uri::Uri;
use crate::wire::{BODY, Decoder, Encoder, FLAG_CORRELATION_ID, FLAG_REPLY_TO, HEADER, METHOD, Value};

const REPLY_TO: &str = "amq.rabbitmq.reply-to";
/// Size of requests and replies, which fit into one frame.
const BODY_BYTES: usize = 256;

/// Measures request/reply (RPC) through a queue; each round trip of 256 bytes each way counts as one message
#[derive(Args, Clone, Debug)]
pub(crate) struct RpcOptions {
    /// Number of connections that send requests
    #[arg(short = 'P', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    callers: u16,
    /// Number of connections that reply
    #[arg(short = 'C', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    servers: u16,
    /// Send the requests through a quorum queue, which a cluster replicates
    #[arg(long)]
    quorum: bool,
    #[command(flatten)]
    times: Times,
}

/// State shared by the threads of a run.
struct Run<'r> {
    queue: &'r str,
    control: Control,
    answered: AtomicU64,
    measured_from_ns: u64,
    idle_timeout_ns: u64,
}

impl RpcOptions {
    pub(crate) fn run(&self, target: &Target) -> Result<Outcome> {
        let mut objects = TemporaryObjects::new(&target.uri)?;
        let queue = objects.name("requests");
        let quorum = self.quorum.then(|| ("x-queue-type".to_owned(), Value::Text("quorum".to_owned())));
        objects.declare_queue(&queue, true, quorum.as_slice())?;
        objects.wait_for_replies()?;
        let open = |count: u16, first: usize, queue: &str| -> Result<Vec<_>> {
            (0..count.into()).map(|number| Peer::open(target.node(first + number), queue)).collect()
        };
        let (servers, callers) = (open(self.servers, 1, &queue)?, open(self.callers, 0, REPLY_TO)?);
        let run = &Run {
            queue: &queue,
            control: Control::new(target.timeout_ns),
            answered: AtomicU64::new(0),
            measured_from_ns: now_ns() + seconds_ns(self.times.warmup),
            idle_timeout_ns: target.idle_timeout_ns,
        };
        let read_at = |at_ns| {
            run.control
                .wait(at_ns, || false)
                .map(|()| (now_ns(), run.answered.load(Relaxed), target.meter.read()))
        };
        let (times, start, end) = thread::scope(|scope| -> Result<_> {
            let servers = servers
                .into_iter()
                .map(|peer| scope.spawn(|| peer.serve(run).inspect_err(|_| run.control.fail())))
                .collect();
            let callers = callers
                .into_iter()
                .map(|peer| scope.spawn(|| peer.call(run).inspect_err(|_| run.control.fail())))
                .collect();
            let start = read_at(run.measured_from_ns);
            let end = read_at(run.measured_from_ns + seconds_ns(self.times.duration));
            run.control.stop_producers();
            let times = join_all(callers);
            run.control.stop_consumers();
            join_all(servers)?;
            Ok((times?, start?, end?))
        })?;
        objects.delete_all()?;

        let ((start_ns, answered_before, usage_before), (end_ns, answered, usage)) = (start, end);
        let count = answered - answered_before;
        let (rate, cpu_us) =
            (count as f64 / seconds(end_ns - start_ns), cpu_us_each(usage_before, usage, count));
        let mut outcome =
            Outcome { rate: Some(rate), score: Some(rate), cpu_us, checked: true, ..Outcome::default() };
        outcome.add_figure("round trips", rate, "/s");
        outcome.add_figure_if("broker CPU per message", cpu_us, "us");
        let (p50, p99) = outcome.percentiles("round trip", &merged(times.iter()));
        outcome.remark = format!("round trip p50 {}, p99 {}", duration(p50), duration(p99));
        Ok(outcome)
    }
}

/// A caller or a server, with one consumer.
struct Peer {
    connection: Connection,
    /// The delivery whose frames are arriving.
    delivery: Delivery,
}

#[derive(Default)]
struct Delivery {
    tag: u64,
    correlation_id: String,
    reply_to: String,
}

impl Peer {
    fn open(uri: &Uri, queue: &str) -> Result<Self> {
        const NO_ACK: u8 = 1 << 1;
        let mut connection = Connection::with_channel(uri)?;
        let flags = if queue == REPLY_TO { NO_ACK } else { 0 };
        connection.call(BASIC_CONSUME_OK, "basic.consume", |to| {
            to.method(1, BASIC_CONSUME, |to| to.u16(0).short(queue).short("").u8(flags).table(&[]));
        })?;
        Ok(Self { connection, delivery: Delivery::default() })
    }

    /// Returns the times of the round trips.
    fn call(mut self, run: &Run<'_>) -> Result<Histogram<u64>> {
        let mut times = histogram();
        while !run.control.producers_stop() {
            let sent_ns = now_ns();
            let id = sent_ns.to_string();
            self.publish(run, run.queue, &id, Some(REPLY_TO))?;
            let mut replies = Vec::new();
            while replies.is_empty() {
                if run.control.is_over() {
                    return Ok(times);
                } else if now_ns() - sent_ns > run.idle_timeout_ns {
                    return Err("a request or its reply was lost".to_owned());
                }
                replies = self.receive()?;
            }
            if !matches!(&replies[..], [reply] if reply.correlation_id == id) {
                return Err("a caller received a duplicate reply, or the reply to another request".to_owned());
            }
            run.answered.fetch_add(1, Relaxed);
            if sent_ns >= run.measured_from_ns {
                times.saturating_record(now_ns() - sent_ns);
            }
        }
        self.connection.close().map(|()| times)
    }

    fn serve(mut self, run: &Run<'_>) -> Result<()> {
        while !run.control.consumers_stop() {
            for request in self.receive()? {
                self.publish(run, &request.reply_to, &request.correlation_id, None)?;
                let mut ack = Encoder::default();
                ack.method(1, BASIC_ACK, |to| to.u64(request.tag).u8(0));
                self.connection.send(&ack.bytes, || run.control.is_over())?;
            }
        }
        self.connection.close()
    }

    fn publish(
        &mut self,
        run: &Run<'_>,
        key: &str,
        correlation_id: &str,
        reply_to: Option<&str>,
    ) -> Result<()> {
        let mut to = Encoder::default();
        to.method(1, BASIC_PUBLISH, |to| to.u16(0).short("").short(key).u8(0));
        to.frame(HEADER, 1, |to| {
            let flags = FLAG_CORRELATION_ID | reply_to.map_or(0, |_| FLAG_REPLY_TO);
            to.u32(60 << 16).u64(BODY_BYTES as u64).u16(flags).short(correlation_id);
            reply_to.into_iter().fold(to, Encoder::short)
        });
        to.frame(BODY, 1, |to| to.raw(&[b'w'; BODY_BYTES]));
        self.connection.send(&to.bytes, || run.control.is_over())
    }

    /// Reads once, and returns the deliveries that are complete.
    fn receive(&mut self) -> Result<Vec<Delivery>> {
        self.connection.receive()?;
        let mut complete = Vec::new();
        self.connection.handle_frames(|frame| {
            check_not_closed(frame)?;
            self.delivery.read(frame).ok_or("received a damaged request or reply")?;
            complete.extend((frame.kind == BODY).then(|| std::mem::take(&mut self.delivery)));
            Ok(())
        })?;
        Ok(complete)
    }
}

impl Delivery {
    /// Returns `None` if the frame is not as this scenario sends it.
    fn read(&mut self, frame: &Frame<'_>) -> Option<()> {
        let mut from = Decoder(frame.arguments());
        match frame.kind {
            METHOD if frame.method() == Some(BASIC_DELIVER) => {
                self.tag = from.short().and_then(|_| from.u64())?;
            }
            HEADER => {
                let flags = from.u64().and_then(|_| from.u16())?;
                self.correlation_id =
                    from.text().filter(|_| flags & !FLAG_REPLY_TO == FLAG_CORRELATION_ID)?;
                if flags & FLAG_REPLY_TO != 0 {
                    self.reply_to = from.text()?;
                }
            }
            BODY if frame.payload != [b'w'; BODY_BYTES] => return None,
            _ => {}
        }
        Some(())
    }
}
