//! The topology of a run: queues, routes of the producers, and queues of the consumers.

use crate::Result;
use crate::load::options::{Exchange, LoadOptions};
use crate::publish::Route;
use crate::temporary_objects::TemporaryObjects;

/// The topology of a run. The routes of all producers are numbered; each is a stream of messages.
pub(crate) struct Plan {
    pub(crate) queues: Vec<String>,
    /// Routes per producer.
    pub(crate) producers: Vec<Vec<Route>>,
    /// Queues per consumer, in the order of its channels.
    pub(crate) consumers: Vec<Vec<usize>>,
    /// Group of queues per stream.
    streams: Vec<usize>,
    /// Number of queues per group.
    fanout: usize,
}

impl Plan {
    /// Declares the topology for these options.
    pub(crate) fn declare(options: &LoadOptions, objects: &mut TemporaryObjects) -> Result<Self> {
        let queue_count = usize::from(options.queues);
        let fanout = match options.exchange {
            Exchange::Fanout => queue_count,
            _ => usize::from(options.fanout),
        };
        if !queue_count.is_multiple_of(fanout) {
            return Err("--queues must be a multiple of --fanout".to_owned());
        }
        if options.exchange == Exchange::Default && (fanout > 1 || options.keys > 1 || options.bindings > 0) {
            return Err(
                "--fanout, --keys and --bindings need --exchange, they do not work with the default exchange"
                    .to_owned(),
            );
        }
        let queues = (0..queue_count).map(|n| objects.name(&format!("queue-{n}"))).collect();
        let mut plan =
            Self { queues, producers: Vec::new(), consumers: Vec::new(), streams: Vec::new(), fanout };
        let exchange = plan.declare_all(options, objects)?;
        plan.assign(options, &exchange);
        Ok(plan)
    }

    /// Returns the queues of a stream.
    pub(crate) fn target_queues(&self, stream: usize) -> Vec<usize> {
        self.streams.get(stream).map_or(Vec::new(), |group| self.members(*group).collect())
    }

    /// Returns the number of deliveries per message.
    pub(crate) fn deliveries_per_message(&self) -> u64 {
        self.fanout as u64
    }

    /// Returns the number of a producer's first stream.
    pub(crate) fn first_stream(&self, producer: usize) -> u32 {
        let before: usize = self.producers.iter().take(producer).map(Vec::len).sum();
        u32::try_from(before).unwrap_or(u32::MAX)
    }

    fn members(&self, group: usize) -> std::ops::Range<usize> {
        group * self.fanout..(group + 1) * self.fanout
    }

    /// Declares queues, exchange and bindings; returns the name of the exchange.
    fn declare_all(&self, options: &LoadOptions, objects: &mut TemporaryObjects) -> Result<String> {
        let arguments = options.queue_arguments();
        for queue in &self.queues {
            objects.declare_queue(queue, options.durable, &arguments)?;
        }
        let mut exchange = String::new();
        if options.exchange != Exchange::Default {
            exchange = objects.name("exchange");
            objects.declare_exchange(&exchange, options.exchange.kind(), options.durable)?;
            self.bind_all(options, &exchange, objects)?;
        }
        objects.wait_for_replies()?;
        Ok(exchange)
    }

    fn bind_all(&self, options: &LoadOptions, exchange: &str, objects: &mut TemporaryObjects) -> Result<()> {
        for (number, queue) in self.queues.iter().enumerate() {
            let group = number / self.fanout;
            match options.exchange {
                Exchange::Default => {}
                Exchange::Fanout => objects.bind(queue, exchange, "")?,
                Exchange::Topic => objects.bind(queue, exchange, &format!("*.g{group}.#"))?,
                Exchange::Direct => {
                    for key in 0..options.keys {
                        objects.bind(queue, exchange, &routing_key(group, key))?;
                    }
                }
            }
        }
        for number in 0..options.bindings {
            let queue = &self.queues[number as usize % self.queues.len()];
            // These bindings differ from the used keys only in the last words, which is expensive for a topic
            // exchange.
            let group = number as usize % (self.queues.len() / self.fanout);
            objects.bind(queue, exchange, &format!("*.g{group}.unused.b{number}"))?;
        }
        Ok(())
    }

    fn assign(&mut self, options: &LoadOptions, exchange: &str) {
        let groups = self.queues.len() / self.fanout;
        let is_default = options.exchange == Exchange::Default;
        for producer in 0..usize::from(options.producers) {
            let mut routes = Vec::new();
            for group in shares(producer, usize::from(options.producers), groups) {
                for key in 0..options.keys {
                    let key = if is_default { self.queues[group].clone() } else { routing_key(group, key) };
                    routes.push(Route { exchange: exchange.to_owned(), key });
                    self.streams.push(group);
                }
            }
            self.producers.push(routes);
        }
        let consumers = usize::from(options.consumers);
        self.consumers = (0..consumers).map(|worker| shares(worker, consumers, self.queues.len())).collect();
    }
}

fn routing_key(group: usize, key: u16) -> String {
    format!("k{key}.g{group}.used")
}

/// Returns the things that belong to a worker. If there are more workers than things, they share them.
fn shares(worker: usize, workers: usize, things: usize) -> Vec<usize> {
    if workers >= things { vec![worker % things] } else { (worker..things).step_by(workers).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_things_are_distributed() {
        assert_eq!(shares(3, 4, 2), [1]);
        assert_eq!(shares(1, 2, 5), [1, 3]);
        assert_eq!(shares(0, 1, 3), [0, 1, 2]);
    }
}
