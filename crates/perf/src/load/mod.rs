//! Load with producers and consumers: `options` defines it, `plan` declares the topology, `run` starts the
//! `producer` and `consumer` threads.

pub(crate) mod consumer;
pub(crate) mod options;
pub(crate) mod plan;
pub(crate) mod producer;
pub(crate) mod run;

use crate::Result;
use crate::ledger::{DeliveryErrors, find_errors};
use crate::scenario::Target;
use consumer::{Consumer, ConsumerOptions, Received};
use options::{LoadOptions, Style};
use plan::Plan;
use producer::{Producer, Sent};

/// The options of a run, with the size and amount of messages, which differ between scenarios.
pub(crate) struct Load<'l> {
    pub(crate) target: &'l Target,
    pub(crate) options: &'l LoadOptions,
    pub(crate) size: usize,
    /// Total number of messages; `None`: no limit.
    pub(crate) messages: Option<u64>,
    /// Messages per second in total; `None`: at full speed.
    pub(crate) rate: Option<f64>,
}

impl Load<'_> {
    /// Connects the producers. With a rate, their schedules start at `start_ns`.
    pub(crate) fn producers(&self, plan: &Plan, start_ns: u64) -> Result<Vec<Producer>> {
        (0..plan.producers.len()).map(|number| Producer::open(self, plan, number, start_ns)).collect()
    }

    /// Connects the consumers.
    pub(crate) fn consumers(&self, plan: &Plan) -> Result<Vec<Consumer>> {
        let options = self.options;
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
            read_delay: self.delays_reads(),
            writes_each_ack: options.style != Style::Bulk,
        };
        let open = |(number, queues): (usize, &Vec<usize>)| {
            let names: Vec<_> = queues.iter().map(|queue| (*queue, plan.queues[*queue].as_str())).collect();
            // The first consumer uses another node than the first producer.
            Consumer::open(self.target.node(number + 1), number, &names, consumer.clone())
        };
        plan.consumers.iter().enumerate().map(open).collect()
    }

    fn delays_reads(&self) -> bool {
        self.rate.is_none() && !self.options.no_read_delay
    }
}

/// Compares received with sent messages.
pub(crate) fn delivery_errors(plan: &Plan, senders: &[Sent], receivers: Vec<Received>) -> DeliveryErrors {
    let sent: Vec<u32> = senders.iter().flat_map(|producer| producer.streams.iter().copied()).collect();
    let ledgers = receivers.into_iter().flat_map(|consumer| consumer.ledgers).collect();
    let rejected = senders.iter().map(|producer| producer.rejected).sum();
    DeliveryErrors { rejected, ..find_errors(ledgers, &sent, |stream| plan.target_queues(stream)) }
}
