//! Load with producers and consumers: `options` defines it, `plan` declares the topology, `run` starts the
//! `producer` and `consumer` threads.

pub(crate) mod consumer;
pub(crate) mod options;
pub(crate) mod plan;
pub(crate) mod producer;
pub(crate) mod run;

use crate::Result;
use crate::ledger::{DeliveryErrors, find_errors};
use crate::uri::Uri;
use consumer::{Consumer, ConsumerOptions, Received};
use options::LoadOptions;
use plan::Plan;
use producer::{Producer, ProducerOptions, Schedule, Sent};

/// Size and amount of messages, which differ between scenarios.
#[derive(Clone, Copy)]
pub(crate) struct Amount {
    pub(crate) size: usize,
    /// Total number of messages; `None`: no limit.
    pub(crate) messages: Option<u64>,
    /// Messages per second in total; `None`: at full speed.
    pub(crate) rate: Option<f64>,
}

impl Amount {
    /// Connects the producers. With a rate, their schedules start at `start_ns`.
    pub(crate) fn producers(
        self,
        uri: &Uri,
        plan: &Plan,
        options: &LoadOptions,
        start_ns: u64,
    ) -> Result<Vec<Producer>> {
        let count = plan.producers.len();
        let open = |(number, routes): (usize, &Vec<_>)| {
            let options = ProducerOptions {
                size: self.size,
                persistent: options.persistent,
                confirm: options.confirm,
                per_write: if options.small_writes { 1 } else { u64::MAX },
                schedule: self.rate.map(|rate| schedule(rate, start_ns, number, count)),
                quota: self.messages.map_or(u64::MAX, |total| share(total, number, count)),
                read_delay: self.rate.is_none() && !options.no_read_delay,
            };
            Producer::open(uri, number, routes, plan.first_stream(number), options)
        };
        plan.producers.iter().enumerate().map(open).collect()
    }

    /// Connects the consumers.
    pub(crate) fn consumers(self, uri: &Uri, plan: &Plan, options: &LoadOptions) -> Result<Vec<Consumer>> {
        let consumer = ConsumerOptions {
            size: self.size,
            manual_ack: options.manual_ack,
            prefetch: options.prefetch,
            multi_ack: match options.prefetch {
                0 => options.multi_ack,
                // With acknowledgements only for full windows, the broker would wait for each of them.
                prefetch => options.multi_ack.min(prefetch.div_ceil(2)),
            },
            latencies: self.rate.is_some(),
            read_delay: self.rate.is_none() && !options.no_read_delay,
        };
        let open = |(number, queues): (usize, &Vec<usize>)| {
            let names: Vec<_> = queues.iter().map(|queue| (*queue, plan.queues[*queue].as_str())).collect();
            Consumer::open(uri, number, &names, consumer.clone())
        };
        plan.consumers.iter().enumerate().map(open).collect()
    }
}

/// Distributes the schedules of the producers evenly, so that they do not all write at the same time.
fn schedule(rate: f64, start_ns: u64, number: usize, count: usize) -> Schedule {
    let interval_ns = 1e9 * count as f64 / rate;
    let offset_ns = crate::clock::seconds_ns(interval_ns / 1e9 * number as f64 / count as f64);
    Schedule { start_ns: start_ns + offset_ns, interval_ns }
}

fn share(total: u64, number: usize, count: usize) -> u64 {
    let (number, count) = (number as u64, count as u64);
    total / count + u64::from(number < total % count)
}

/// Compares received with sent messages.
pub(crate) fn delivery_errors(plan: &Plan, senders: &[Sent], receivers: Vec<Received>) -> DeliveryErrors {
    let sent: Vec<u32> = senders.iter().flat_map(|producer| producer.streams.iter().copied()).collect();
    let ledgers = receivers.into_iter().flat_map(|consumer| consumer.ledgers).collect();
    let rejected = senders.iter().map(|producer| producer.rejected).sum();
    DeliveryErrors { rejected, ..find_errors(ledgers, &sent, |stream| plan.target_queues(stream)) }
}
