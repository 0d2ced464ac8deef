//! Finds the targets of a publish, and checks the permissions for them.

use std::sync::Arc;

use warren_broker::channel::routes::{Route, RouteCache, RouteIndex};
use warren_broker::ids::TargetQueue;
use warren_broker::named;
use warren_broker::role::QueueRole;
use warren_broker::topology::{RouteError, RouteInfo, RouteQuery, remove_repeated_keys};
use warren_config::PortProtocol;
use warren_protocol::error::{AmqpError, not_found, precondition_failed};
use warren_protocol::inbound::Publish;
use warren_protocol::properties::Properties;
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::translation::OriginalKind;

use super::headers::RoutingHeaders;
use super::named::{LastHalfQueue, Waiting};
use super::text;
use crate::base::connections::replies::ReplyRoute;
use crate::base::routing::route_query;
use crate::base::routing::too_many_steps;
use crate::clients::auth::ObjectKind;
use crate::clients::connection::context::Context;
use crate::clients::connection::direct_reply::is_reply_name;

/// Route of a publish.
pub(super) enum PublishRoute {
    /// Position in the channel's route cache. Valid for all publishes with this exchange and routing key.
    Cached(RouteIndex),
    /// A half message or a resolution, which goes to one queue of its exchange and needs nothing else.
    Transactional(TargetQueue, Waiting),
    /// Route of this publish only. Boxed, because it is rare and large.
    Uncached(Box<UncachedRoute>),
}

/// Targets of a route.
#[derive(Clone, Copy)]
pub(super) struct RouteParts<'a> {
    /// Queues that receive the message.
    pub(super) targets: &'a [TargetQueue],
    /// Receivers of a direct reply.
    pub(super) replies: &'a [ReplyRoute],
    /// Waiting queues that hold the message until its delay has passed.
    pub(super) waiting_queues: &'a [TargetQueue],
    /// The message reaches no queue and no reply consumer.
    pub(super) is_unroutable: bool,
}

impl RouteParts<'_> {
    #[inline]
    pub(super) fn has_deduplicating_target(self) -> bool {
        self.targets.iter().any(|target| target.drops_duplicates)
    }
}

impl PublishRoute {
    /// Returns the route of a publish for which an ordinary one would take this cached route.
    fn instead_of(index: RouteIndex, waiting: Waiting, is_returned: bool) -> Self {
        match waiting {
            Waiting::Half(queue, _) if !is_returned => Self::Transactional(queue, waiting),
            Waiting::Request(queue, _) => Self::Transactional(queue, waiting),
            _ => Self::Cached(index),
        }
    }

    /// Returns the meaning of the publish for the internal queues of exchanges, if it goes to any.
    #[inline]
    pub(super) fn waiting(&self) -> Option<Waiting> {
        match self {
            Self::Cached(_) => None,
            Self::Transactional(_, waiting) => Some(*waiting),
            Self::Uncached(route) => (!route.info.waiting_queues.is_empty()).then_some(route.waiting),
        }
    }

    /// Returns the internal queues of exchanges that the publish goes to.
    pub(super) fn waiting_queues(&self) -> &[TargetQueue] {
        match self {
            Self::Cached(_) => &[],
            Self::Transactional(queue, _) => std::slice::from_ref(queue),
            Self::Uncached(route) => &route.info.waiting_queues,
        }
    }

    /// Returns the content header payload for the targets, if a delayed exchange changes it.
    #[inline]
    pub(super) fn undelayed_header(&self, header: &[u8]) -> Option<Vec<u8>> {
        let Self::Uncached(route) = self else { return None };
        let is_undelayed = route.info.own_waiting_queue.is_some() && !route.targets.is_empty();
        is_undelayed.then(|| named::undelayed_header(header)).flatten()
    }

    #[inline(always)]
    pub(super) fn parts<'a>(&'a self, routes: &'a RouteCache) -> RouteParts<'a> {
        match self {
            Self::Cached(_) => {
                let targets = self.route(routes).map_or(&[][..], |route| route);
                RouteParts { targets, replies: &[], waiting_queues: &[], is_unroutable: targets.is_empty() }
            }
            Self::Transactional(queue, _) => RouteParts {
                targets: &[],
                replies: &[],
                waiting_queues: std::slice::from_ref(queue),
                is_unroutable: false,
            },
            Self::Uncached(route) => RouteParts {
                targets: &route.targets,
                replies: &route.replies,
                waiting_queues: &route.info.waiting_queues,
                is_unroutable: route.is_unroutable(),
            },
        }
    }

    /// Whether the last target is the queue of retained messages, which does not make a message routable.
    #[inline]
    pub(super) fn is_retained(&self) -> bool {
        matches!(self, Self::Uncached(route) if route.is_retained)
    }

    pub(super) fn route<'a>(&'a self, routes: &'a RouteCache) -> Option<&'a Route> {
        match self {
            Self::Cached(index) => {
                let route = routes.get(*index);
                debug_assert!(route.is_some(), "a route stays in the cache until its publish is sent");
                route
            }
            Self::Transactional(..) => None,
            Self::Uncached(route) => Some(&route.targets),
        }
    }
}

/// Route of a single publish.
pub(super) struct UncachedRoute {
    pub(super) targets: Route,
    /// Receivers, if the message is a direct reply.
    replies: Vec<ReplyRoute>,
    pub(super) info: RouteInfo,
    /// The meaning of the message for its waiting queues.
    pub(super) waiting: Waiting,
    /// See [`PublishRoute::is_retained`].
    is_retained: bool,
}

impl UncachedRoute {
    /// Whether the message reaches no queue and no reply consumer.
    pub(super) fn is_unroutable(&self) -> bool {
        self.targets.len() == usize::from(self.is_retained)
            && self.replies.is_empty()
            && (self.info.waiting_queues.is_empty() || self.waiting == Waiting::UndelayedReplacement)
    }
}

#[derive(Default)]
pub(super) struct Router {
    /// Reused buffer.
    targets: Vec<TargetQueue>,
    /// Steps for routing messages since other tasks last had their turn.
    steps: usize,
    half_queue: LastHalfQueue,
}

impl Router {
    pub(super) fn begin_turn(&mut self) {
        self.steps = 0;
    }

    pub(super) fn steps(&self) -> usize {
        self.steps
    }

    pub(super) fn route(
        &mut self,
        context: &mut Context,
        may_cache: bool,
        publish: &Publish<'_>,
        properties: &Properties<'_>,
        headers: &RoutingHeaders<'_>,
    ) -> Result<PublishRoute, AmqpError> {
        if !headers.keys.is_empty() || OriginalKind::is_recorded(properties) {
            return self.find_route(context, false, publish, properties, headers);
        }
        let version = context.shared.topology_version();
        let routes = &mut context.channel(publish.channel)?.routes;
        let Some(index) = routes.find(version, publish.exchange, publish.routing_key) else {
            return self.find_route(context, may_cache, publish, properties, headers);
        };
        if !headers.has_action {
            return Ok(PublishRoute::Cached(index));
        }
        let is_returned = publish.mandatory && routes.get(index).is_none_or(|route| route.is_empty());
        // The routes of delayed exchanges are never cached.
        let routed = RouteInfo::default();
        let waiting = Waiting::of(context, publish, properties, true, &routed, &mut self.half_queue)?;
        Ok(PublishRoute::instead_of(index, waiting, is_returned))
    }

    #[inline(never)]
    fn find_route(
        &mut self,
        context: &mut Context,
        may_cache: bool,
        publish: &Publish<'_>,
        properties: &Properties<'_>,
        headers: &RoutingHeaders<'_>,
    ) -> Result<PublishRoute, AmqpError> {
        let mut keys = vec![text(publish.routing_key)];
        keys.extend(&headers.keys);
        remove_repeated_keys(&mut keys);
        context.access.check_write(ObjectKind::Exchange, text(publish.exchange))?;
        let query =
            route_query(&context.shared.config, context.access.vhost(), text(publish.exchange), &keys);
        let query = RouteQuery { properties: Some(properties), allow_internal: false, ..query };
        self.targets.clear();
        let routed = context.shared.topology().route(&query, &mut self.targets);
        self.steps += routed.as_ref().map_or(query.steps_max, |routed| routed.steps);
        let mut routed = routed.map_err(|error| route_error(context, error, query.exchange))?;
        let waiting =
            Waiting::of(context, publish, properties, headers.has_action, &routed, &mut self.half_queue)?;
        // A request needs no permission for its keys, but other publishes would use its cached route.
        let is_permitted =
            match keys.iter().try_for_each(|key| context.access.check_write_key(query.exchange, key)) {
                Err(error) if !waiting.is_only_request() => return Err(error),
                checked => checked.is_ok(),
            };
        let is_returned = publish.mandatory
            && self.targets.is_empty()
            && (routed.waiting_queues.is_empty() || !would_be_routed(context, query));
        // The reply consumer may disappear without a change of the topology.
        let is_reply = publish.exchange.is_empty() && keys.iter().any(|key| is_reply_name(key));
        // A cached route would bypass `publish_for_shovel`.
        let may_cache = may_cache && !(context.endpoint.is_shovel && self.targets.len() > 1);
        if may_cache && routed.is_cacheable && is_permitted && !is_reply {
            let index = context.channel(publish.channel)?.routes.insert(Arc::from(self.targets.as_slice()));
            return Ok(PublishRoute::instead_of(index, waiting, is_returned));
        }
        waiting.redirect(&mut routed, &mut self.targets, is_returned);
        // A shovel may carry the mark too, but its message was retained where it was published.
        let is_retained = OriginalKind::is_recorded(properties)
            && context.endpoint.port == PortProtocol::Mqtt
            && self.add_retained_queue(context);
        let targets = Arc::from(self.targets.as_slice());
        let replies = if is_reply { context.reply_routes(&keys) } else { Vec::new() };
        Ok(PublishRoute::Uncached(Box::new(UncachedRoute {
            targets,
            replies,
            info: routed,
            waiting,
            is_retained,
        })))
    }

    /// Adds the queue for the retained messages of the vhost to the targets. Returns false if there is none.
    fn add_retained_queue(&mut self, context: &Context) -> bool {
        let topology = context.shared.topology();
        let queue = topology.vhost_queue(context.access.vhost(), QueueRole::Retained);
        self.targets.extend(queue.map(|queue| queue.target()));
        queue.is_some()
    }
}

/// Whether a delayed mandatory message would reach a queue if it were routed now. The publisher cannot be notified
/// after the delay.
fn would_be_routed(context: &Context, query: RouteQuery<'_>) -> bool {
    let mut targets = Vec::new();
    let routed = context.shared.topology().route(&RouteQuery { is_delay_over: true, ..query }, &mut targets);
    routed.is_ok_and(|_| !targets.is_empty())
}

pub(in crate::clients::connection) fn route_error(
    context: &Context,
    error: RouteError,
    exchange: &str,
) -> AmqpError {
    let vhost = context.access.vhost();
    match error {
        RouteError::NoExchange => {
            not_found(format!("no exchange '{exchange}' in vhost '{vhost}'")).about_exchange(exchange)
        }
        RouteError::InternalExchange => {
            let text = format!("cannot publish to internal exchange '{exchange}' in vhost '{vhost}'");
            AmqpError::channel(ReplyCode::AccessRefused, text).about_exchange(exchange)
        }
        RouteError::TooManySteps => {
            precondition_failed(too_many_steps(&context.shared.config, vhost, exchange))
                .about_exchange(exchange)
        }
    }
}
