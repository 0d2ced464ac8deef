//! Cache for publishes that differ from earlier ones only in their body. They are not decoded, checked or
//! routed again.

use warren_broker::batch::{Message, RecordTemplate};
use warren_broker::channel::ChannelId;
use warren_broker::channel::routes::{Route, RouteIndex};
use warren_broker::debug_unreachable;
use warren_protocol::frame_templates::{FrameTemplate, FrameTemplates};
use warren_protocol::inbound::Publish;

use super::{OPEN_BATCH_BYTES_MAX, Publisher};
use crate::clients::connection::context::Context;

/// Cost of caching a publish, measured in cached publishes that it must save.
const LEARNING_COST: u32 = 4;
/// Caching is paused at this loss: the client hardly repeats publishes.
const LOSS_MAX: u32 = 1024;
/// While caching is paused, one in this many publishes is cached as a test.
const RETRY_INTERVAL: u32 = 128;
/// With more queues than this, the work for the copies is far more than the cache saves.
const CACHED_QUEUES_MAX: usize = 64;

/// Cached publishes of a connection. Cleared by every method except publishes and settlements.
#[derive(Default)]
pub(super) struct PublishCache {
    templates: FrameTemplates,
    /// Indexed by the position of their template.
    publishes: Vec<CachedPublish>,
    /// Topology version of the cached routes.
    version: u64,
    /// Positions of publishes that were used and are not counted yet.
    uncounted: Vec<usize>,
    /// The current publish; its frames are not known yet.
    pending: Option<Box<CachedPublish>>,
    /// Cost of caching minus its savings.
    loss: u32,
    /// Publishes since one was last cached.
    skipped: u32,
    /// More input has arrived behind the current publish. Other publishes are not cached: clients that send one message
    /// at a time gain almost nothing, and each of them would fill a cache.
    has_more_input: bool,
}

/// Properties shared by all publishes that match a template.
struct CachedPublish {
    channel: ChannelId,
    route: Route,
    template: RecordTemplate,
    persistent: bool,
    confirms: bool,
    is_mandatory: bool,
    /// Position of the exchange in the connection's counters.
    exchange: usize,
    /// Position of the last batch for its queue.
    batch: usize,
    /// Publishes that are not counted yet.
    count: u64,
}

impl PublishCache {
    /// Removes all cached publishes.
    pub(super) fn clear(&mut self) {
        if !self.publishes.is_empty() {
            let Self { loss, skipped, has_more_input, .. } = *self;
            *self = Self { loss, skipped, has_more_input, ..Self::default() };
        }
        self.pending = None;
    }

    pub(super) fn expect_more(&mut self, has_more_input: bool) {
        self.has_more_input = has_more_input;
    }

    /// Whether caching the next publish is likely to pay off.
    fn is_worth_learning(&mut self) -> bool {
        if !self.has_more_input {
            return false;
        }
        if self.loss < LOSS_MAX {
            return true;
        }
        self.skipped += 1;
        if self.skipped < RETRY_INTERVAL {
            return false;
        }
        self.clear();
        self.skipped = 0;
        true
    }

    /// Adds the current publish to the cache if it has a template.
    #[inline]
    pub(super) fn learn(&mut self, template: impl FnOnce() -> Option<FrameTemplate>) {
        let Some(publish) = self.pending.take() else { return };
        self.loss = (self.loss + LEARNING_COST).min(LOSS_MAX);
        let Some(index) = template().and_then(|template| self.templates.insert(template)) else { return };
        match self.publishes.get_mut(index) {
            Some(cached) => *cached = *publish,
            None => self.publishes.push(*publish),
        }
    }
}

impl Publisher {
    /// Prepares a publish for the cache. Its route must depend only on the exchange and the routing key.
    #[inline(always)]
    pub(super) fn cache_publish(
        &mut self,
        context: &Context,
        publish: &Publish<'_>,
        message: &Message<'_>,
        index: RouteIndex,
    ) {
        if !self.cache.is_worth_learning() {
            return;
        }
        let number = publish.channel;
        // Transactions collect messages elsewhere.
        let channel = context.channels.get(number).filter(|channel| channel.transaction.is_none());
        let Some(channel) = channel else { return };
        let Some(route) = channel.routes.get(index).filter(|route| !route.is_empty()) else { return };
        // Settlements must not be overtaken, and the ID usually differs in each message.
        if route.iter().any(|target| target.drops_duplicates) {
            return;
        }
        // Cached publishes are not compared with the disk budget, so their copies must be few.
        if route.len() > CACHED_QUEUES_MAX {
            return;
        }
        let Some(template) = RecordTemplate::new(message) else { return };
        if self.cache.version != channel.routes.version() {
            self.cache.clear();
            self.cache.version = channel.routes.version();
        }
        self.cache.pending = Some(Box::new(CachedPublish {
            channel: ChannelId { number, epoch: channel.epoch },
            route: route.clone(),
            template,
            persistent: message.persistent,
            confirms: channel.confirms.is_some(),
            is_mandatory: publish.mandatory,
            exchange: context.counters.last_exchange_position(),
            batch: 0,
            count: 0,
        }));
    }

    /// Publishes all messages at the start of `bytes` that match the cache. Returns their length in bytes.
    pub(in crate::clients::connection) fn publish_cached(
        &mut self,
        context: &mut Context,
        bytes: &[u8],
    ) -> usize {
        // These bytes were read before this check, so their publisher cannot depend on a later topology
        // change.
        if self.cache.version != context.shared.topology_version() {
            return 0;
        }
        let mut rest = bytes;
        while self.full_receivers.is_empty()
            && let Some(matched) = self.cache.templates.find(rest)
        {
            if !self.publish_from_cache(context, matched.index, matched.body) {
                break;
            }
            rest = rest.get(matched.length..).unwrap_or_default();
            if self.outgoing.bytes() > OPEN_BATCH_BYTES_MAX {
                self.send_batches(context);
            }
        }
        self.count_cached_publishes(context);
        bytes.len() - rest.len()
    }

    #[inline]
    pub(in crate::clients::connection) fn has_cached(&self) -> bool {
        !self.cache.publishes.is_empty()
    }

    /// Returns false if the publish is not cached after all. It then takes the ordinary path instead of being
    /// lost.
    #[inline]
    fn publish_from_cache(&mut self, context: &mut Context, index: usize, body: &[u8]) -> bool {
        let Self { cache, outgoing, .. } = self;
        let Context { channels, counters, now_ms, .. } = context;
        let Some(cached) = cache.publishes.get_mut(index) else {
            debug_unreachable!("each template has a cached publish");
            return false;
        };
        if cached.count == 0 {
            cache.uncounted.push(index);
        }
        cached.count += 1;
        counters.count_size(body.len());
        let CachedPublish { channel, route, template, persistent, batch, is_mandatory, .. } = cached;
        let mut number = None;
        if cached.confirms {
            let confirms = channels.get_mut(channel.number).and_then(|channel| channel.confirms.as_mut());
            debug_assert!(confirms.is_some(), "the cache is cleared when a channel closes");
            number = confirms.map(|confirms| confirms.publish(route.len(), route.len(), *is_mandatory));
        }
        let encode = |records: &mut Vec<u8>| template.encode(body, *now_ms, records);
        match &**route {
            [target] => outgoing.append_at_hint(batch, *channel, *target, *persistent, number, encode),
            _ => outgoing.append_to_all(*channel, route, *persistent, number, encode),
        }
        true
    }

    fn count_cached_publishes(&mut self, context: &mut Context) {
        let (cache, Context { channels, counters, .. }) = (&mut self.cache, context);
        for index in cache.uncounted.drain(..) {
            let Some(cached) = cache.publishes.get_mut(index) else {
                debug_unreachable!("publishes are counted before the cache can be cleared");
                continue;
            };
            let count = std::mem::take(&mut cached.count);
            cache.loss = cache.loss.saturating_sub(u32::try_from(count).unwrap_or(u32::MAX));
            if let Some(channel) = channels.get_mut(cached.channel.number) {
                counters.count_cached(channel, cached.exchange, cached.route.len(), count);
            }
        }
    }
}
