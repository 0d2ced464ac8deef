//! Refuses bindings with which an ordinary message could exceed the limit for routing steps.
//!
//! The limit ends the routing of a message, and so closes the channel of its publisher. If bindings alone could reach it, a
//! subscriber with a thousand patterns full of `#` would lock all publishers out of `amq.topic`. So the bindings may take half
//! of the limit in the worst case, and only a message's own keys in `CC` and `BCC`, or its huge headers, can exceed the rest.
//!
//! A message may pass several exchanges. Every exchange that is bound to another one counts, because finding out which of them
//! a message can reach would mean visiting all their bindings.

use std::collections::BTreeSet;

use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::table;

use super::bindings::Binding;
use super::exchanges::ALTERNATE;
use super::route::FREE_STEPS_PER_EXCHANGE;
use super::vhost::Vhost;
use super::{
    Command, Destination, ExchangeEntry, SessionAction, SessionCommand, Topology, without_line_breaks,
};
use crate::arguments::text;
use crate::exchange::{ExchangeSlot, Hop};

/// The way in which a command makes routing more expensive.
#[derive(Debug)]
pub struct RoutingGrowth<'a> {
    vhost: &'a Vhost,
    /// The exchange that gets a binding, or that becomes an alternate exchange.
    exchange: ExchangeSlot,
    added_steps: usize,
    /// An exchange that messages will reach through the new binding.
    destination: Option<ExchangeSlot>,
}

impl Topology {
    /// Returns `None` if a command leaves the worst case as it is, as most bindings do.
    #[must_use]
    pub fn routing_growth(&self, command: &Command) -> Option<RoutingGrowth<'_>> {
        if let Command::MqttSession(command) = command {
            return self.growth_by_session(command);
        }
        let (Command::Bind { vhost, arguments, .. }
        | Command::DeclareExchange { vhost, arguments, passive: false, .. }) = command
        else {
            return None;
        };
        let vhost: &Vhost = self.vhosts.get(vhost.as_str())?;
        let find = |name: &str| vhost.exchanges.find(&without_line_breaks(name));
        let growth = if let Command::Bind { source, destination, routing_key, .. } = command {
            let exchange = find(source)?;
            let entry @ ExchangeEntry { matcher, bindings_from: count, .. } = vhost.exchanges.get(exchange);
            let mut added_steps = matcher.steps_of_new(routing_key, &table::from_field_table(arguments));
            if vhost.is_bound_to_another(exchange) {
                added_steps += steps_of(entry, count + 1) - steps_of(entry, *count);
            }
            let destination = match destination {
                Destination::Exchange(name) => find(name).filter(|slot| {
                    let entry = vhost.exchanges.get(*slot);
                    steps_of(entry, entry.bindings_from) > 0 || entry.alternate.is_some()
                }),
                Destination::Queue(_) => None,
            };
            (added_steps > 0 || destination.is_some()).then_some(RoutingGrowth {
                vhost,
                exchange,
                added_steps,
                destination,
            })?
        } else {
            RoutingGrowth {
                vhost,
                exchange: find(&text(arguments, ALTERNATE)?)?,
                added_steps: 0,
                destination: None,
            }
        };
        (!vhost.has_object_of(command)).then_some(growth)
    }

    /// Counts each filter as if it were the only new one, which may be too much but never too little.
    fn growth_by_session(&self, command: &SessionCommand) -> Option<RoutingGrowth<'_>> {
        let SessionAction::Subscribe(subscriptions) = &command.action else { return None };
        let vhost: &Vhost = self.vhosts.get(command.vhost.as_str())?;
        let exchange = vhost.exchanges.find(&command.exchange)?;
        let entry @ ExchangeEntry { matcher, bindings_from: count, .. } = vhost.exchanges.get(exchange);
        let mut added_steps = subscriptions.iter().map(|it| matcher.steps_of_new(&it.filter.key, &[])).sum();
        if vhost.is_bound_to_another(exchange) {
            added_steps += steps_of(entry, count + subscriptions.len()) - steps_of(entry, *count);
        }
        (added_steps > 0).then_some(RoutingGrowth { vhost, exchange, added_steps, destination: None })
    }
}

impl RoutingGrowth<'_> {
    #[must_use]
    pub fn vhost(&self) -> &str {
        &self.vhost.name
    }

    /// `steps_max` is the limit for one message; 0 means no limit.
    ///
    /// # Errors
    /// 406 if the bindings could then take more than their share of it.
    pub fn check(&self, steps_max: usize) -> Result<(), AmqpError> {
        let Self { vhost, exchange, added_steps, destination } = *self;
        let mut reached: BTreeSet<_> = vhost.bound_exchanges().chain([exchange]).chain(destination).collect();
        let (mut pending, mut alternates) = (Vec::from_iter(reached.clone()), BTreeSet::new());
        while let Some(slot) = pending.pop() {
            let alternate =
                vhost.exchanges.get(slot).alternate.as_ref().and_then(|it| vhost.exchanges.find(it));
            alternates.extend(alternate);
            pending.extend(alternate.filter(|alternate| reached.insert(*alternate)));
        }
        let steps = reached.iter().map(|slot| {
            // A later binding cannot tell cheaply that its source is an alternate exchange, so it is counted now.
            let entry = vhost.exchanges.get(*slot);
            steps_of(entry, if alternates.contains(slot) { usize::MAX } else { entry.bindings_from })
        });
        let share = steps_max / 2;
        if steps_max == 0 || steps.sum::<usize>() + added_steps <= share {
            return Ok(());
        }
        let name = &vhost.exchanges.get(exchange).name;
        Err(precondition_failed(format!(
            "routing a message through exchange '{name}' in vhost '{}' could then take more than \
             {share} steps: use fewer wildcards or headers in bindings, or raise \
             limits.routing_steps_max",
            vhost.name
        ))
        .about_exchange(name))
    }
}

impl Vhost {
    /// Returns the destination of each binding between two exchanges. These bindings are the last ones in the set.
    fn bound_exchanges(&self) -> impl Iterator<Item = ExchangeSlot> {
        let bindings = self.bindings.range(Binding::first_to(Hop::Exchange(ExchangeSlot(0)))..);
        bindings.filter_map(|it| if let Hop::Exchange(slot) = it.destination { Some(slot) } else { None })
    }

    fn is_bound_to_another(&self, slot: ExchangeSlot) -> bool {
        let hop = Hop::Exchange(slot);
        self.bindings.range(Binding::first_to(hop)..).next().is_some_and(|it| it.destination == hop)
    }
}

/// Returns the most that an exchange with this number of bindings can take from the limit.
fn steps_of(exchange: &ExchangeEntry, bindings: usize) -> usize {
    exchange.matcher.steps_max(bindings).saturating_sub(FREE_STEPS_PER_EXCHANGE)
}
