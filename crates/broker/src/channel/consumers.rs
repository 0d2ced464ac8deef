//! The consumers of one channel, by consumer tag and ID.

use bytes::Bytes;

use crate::ids::TargetQueue;
use crate::maps::Map;
use crate::queue::ConsumerId;

/// A consumer from its channel's point of view.
#[derive(Clone, Debug)]
pub struct ChannelConsumer {
    /// Unique in the cluster.
    pub id: ConsumerId,
    /// Unique on the channel.
    pub tag: Bytes,
    /// The queue that it consumes from.
    pub target: TargetQueue,
    /// Deliveries need no acknowledgement.
    pub no_ack: bool,
    /// Deliveries get a header with their offset.
    pub is_stream: bool,
    /// The consumer reads a stream under a name.
    pub is_named: bool,
    /// An unnamed consumer of a stream keeps its deliveries after `basic.recover`.
    pub ignores_recover: bool,
    /// Delivered bytes by which the window in the queue was not refilled yet.
    pub used_window_bytes: u64,
    /// Maximum number of bytes in flight to the consumer.
    pub window_bytes: u64,
    /// `x-consumer-timeout` of the consumer in milliseconds; 0 disables the timeout.
    pub timeout_ms: Option<u64>,
    /// Acknowledgement timeout that applied when the consumer started, in milliseconds.
    pub initial_timeout_ms: u64,
    /// Turn in which the consumer last used the shared prefetch; 0 means never.
    pub last_turn: u64,
}

/// All consumers of a channel. Most channels have one, which is stored inline.
#[derive(Debug, Default)]
pub struct ChannelConsumers {
    only: Option<ChannelConsumer>,
    /// All consumers once the channel has had more than one.
    several: Option<Box<ConsumerMaps>>,
    /// Number of turns at the shared prefetch so far.
    turns: u64,
}

#[derive(Debug, Default)]
struct ConsumerMaps {
    by_id: Map<ConsumerId, ChannelConsumer>,
    by_tag: Map<Bytes, ConsumerId>,
}

impl ConsumerMaps {
    fn add(&mut self, consumer: ChannelConsumer) {
        self.by_tag.insert(consumer.tag.clone(), consumer.id);
        self.by_id.insert(consumer.id, consumer);
    }
}

impl ChannelConsumers {
    /// Adds a consumer. Its tag must not be in use.
    pub fn add(&mut self, consumer: ChannelConsumer) {
        if self.is_empty() {
            self.only = Some(consumer);
            return;
        }
        let several = self.several.get_or_insert_default();
        several.add(consumer);
        self.only.take().into_iter().for_each(|only| several.add(only));
    }

    #[must_use]
    pub fn has_tag(&self, tag: &[u8]) -> bool {
        self.by_tag(tag).is_some()
    }

    #[must_use]
    pub fn get(&self, id: ConsumerId) -> Option<&ChannelConsumer> {
        let only = self.only.as_ref().filter(|only| only.id == id);
        only.or_else(|| self.several.as_ref()?.by_id.get(&id))
    }

    #[inline]
    #[must_use]
    pub fn get_mut(&mut self, id: ConsumerId) -> Option<&mut ChannelConsumer> {
        let only = self.only.as_mut().filter(|only| only.id == id);
        only.or_else(|| self.several.as_mut()?.by_id.get_mut(&id))
    }

    #[must_use]
    pub fn by_tag(&self, tag: &[u8]) -> Option<&ChannelConsumer> {
        let only = self.only.as_ref().filter(|only| only.tag == tag);
        only.or_else(|| self.get(*self.several.as_ref()?.by_tag.get(tag)?))
    }

    pub fn remove(&mut self, id: ConsumerId) -> Option<ChannelConsumer> {
        if let Some(only) = self.only.take_if(|only| only.id == id) {
            return Some(only);
        }
        let several = self.several.as_mut()?;
        let consumer = several.by_id.remove(&id)?;
        several.by_tag.remove(&consumer.tag);
        if several.by_id.is_empty() {
            self.several = None;
        }
        Some(consumer)
    }

    /// Records that a consumer had its turn at the shared prefetch.
    pub fn record_turn(&mut self, id: ConsumerId) {
        self.turns += 1;
        let turn = self.turns;
        if let Some(consumer) = self.get_mut(id) {
            consumer.last_turn = turn;
        }
    }

    /// Returns the consumers in the order in which they may use the shared prefetch. Within a shard the one
    /// that waited longest is first. The first shard changes with every turn, because the shard that is woken
    /// first does not always run first.
    #[must_use]
    pub fn in_turn_order(&self) -> Vec<(ConsumerId, TargetQueue)> {
        let mut all: Vec<_> = self.iter().collect();
        let shards = 1 + all.iter().map(|consumer| u64::from(consumer.target.shard)).max().unwrap_or(0);
        let shard_turn =
            |consumer: &ChannelConsumer| (u64::from(consumer.target.shard) + self.turns) % shards;
        all.sort_unstable_by_key(|consumer| (shard_turn(consumer), consumer.last_turn, consumer.id));
        all.into_iter().map(|consumer| (consumer.id, consumer.target)).collect()
    }

    /// Returns the consumers in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &ChannelConsumer> {
        self.only.iter().chain(self.several.iter().flat_map(|several| several.by_id.values()))
    }

    #[must_use]
    pub fn len(&self) -> usize {
        usize::from(self.only.is_some()) + self.several.as_ref().map_or(0, |several| several.by_id.len())
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::QueueId;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn consumer(id: ConsumerId) -> ChannelConsumer {
        ChannelConsumer {
            is_stream: false,
            is_named: false,
            ignores_recover: false,
            id,
            tag: Bytes::from(format!("tag{id}")),
            target: TargetQueue {
                id: QueueId(1),
                shard: 0,
                durable: false,
                drops_duplicates: false,
                is_best_effort: false,
            },
            no_ack: true,
            used_window_bytes: 0,
            window_bytes: 0,
            timeout_ms: None,
            initial_timeout_ms: 0,
            last_turn: 0,
        }
    }

    proptest! {
        #[test]
        fn consumers_are_found_by_id_and_tag(steps in prop::collection::vec(0u64..5, 0..40)) {
            let (mut consumers, mut present) = (ChannelConsumers::default(), BTreeSet::new());
            for id in steps {
                if present.insert(id) {
                    consumers.add(consumer(id));
                } else {
                    present.remove(&id);
                    prop_assert_eq!(consumers.remove(id).map(|consumer| consumer.id), Some(id));
                }
                prop_assert_eq!(
                    &consumers.iter().map(|consumer| consumer.id).collect::<BTreeSet<_>>(),
                    &present
                );
                prop_assert_eq!((consumers.len(), consumers.is_empty()), (present.len(), present.is_empty()));
                for id in 0..5 {
                    let expected = present.get(&id).copied();
                    let tag = format!("tag{id}");
                    prop_assert_eq!(consumers.get(id).map(|consumer| consumer.id), expected);
                    prop_assert_eq!(consumers.get_mut(id).map(|consumer| consumer.id), expected);
                    prop_assert_eq!(consumers.by_tag(tag.as_bytes()).map(|consumer| consumer.id), expected);
                    prop_assert_eq!(consumers.has_tag(tag.as_bytes()), expected.is_some());
                }
            }
        }
    }
}
