//! The subscriptions of a connection, and the deliveries that they have not settled.
//!
//! A subscription is known by its consumer tag, which is RabbitMQ's: `T_` and its ID, or `Q_` and its destination if it has no
//! ID. A message ID is `TAG@@SESSION@@DELIVERY_TAG`.

use std::collections::{BTreeMap, BTreeSet};

use warren_protocol::error::precondition_failed;
use warren_protocol::translation::Wires;

use crate::CHANNEL;
use crate::destination::{Kind, TEMP_QUEUE};
use crate::error::Error;
use crate::frame::Frame;

const WITH_ID: &str = "T_";
const WITHOUT_ID: &str = "Q_";
const SEPARATOR: &str = "@@";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckMode {
    Auto,
    /// A settlement also covers all earlier messages of the subscription.
    Client,
    Individual,
}

impl AckMode {
    pub(crate) fn of(frame: &Frame<'_>) -> Result<Self, Error> {
        match frame.header("ack") {
            None | Some("auto") => Ok(Self::Auto),
            Some("client") => Ok(Self::Client),
            Some("client-individual") => Ok(Self::Individual),
            Some(_) => Err(Error::invalid_header("ack", "auto, client or client-individual")),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Ack,
    Requeue,
    Reject,
}

/// Deliveries of one subscription that are about to be settled.
#[derive(Debug)]
pub(crate) struct Settlement {
    deliveries: BTreeSet<u64>,
    outcome: Outcome,
}

impl Settlement {
    pub(crate) fn bytes(&self) -> usize {
        256 + 16 * self.deliveries.len()
    }

    /// Each delivery is named, because the flag `multiple` of AMQP would also cover those of other subscriptions.
    pub(crate) fn send(self, wires: &mut Wires) {
        for tag in self.deliveries {
            match self.outcome {
                Outcome::Ack => wires.broker.ack(CHANNEL, tag, false),
                outcome => wires.broker.nack_delivery(CHANNEL, tag, outcome == Outcome::Requeue),
            }
        }
    }
}

#[derive(Debug)]
pub(crate) struct Subscription {
    kind: Kind,
    queue: Box<str>,
    ack_mode: AckMode,
    /// Its end may delete its queue.
    is_auto_delete: bool,
    unsettled: BTreeSet<u64>,
}

impl Subscription {
    pub(crate) fn new(kind: Kind, queue: &str, ack_mode: AckMode, is_auto_delete: bool) -> Self {
        Self { kind, queue: queue.into(), ack_mode, is_auto_delete, unsettled: BTreeSet::new() }
    }

    pub(crate) fn queue(&self) -> &str {
        &self.queue
    }

    pub(crate) fn has_own_queue(&self) -> bool {
        self.kind == Kind::Exchange
    }

    pub(crate) fn is_auto_delete(&self) -> bool {
        self.is_auto_delete
    }
}

#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    by_tag: BTreeMap<Box<str>, Subscription>,
    /// The number of unsettled deliveries in all of them.
    unsettled: usize,
}

impl Subscriptions {
    pub(crate) fn get(&self, tag: &str) -> Option<&Subscription> {
        self.by_tag.get(tag)
    }

    pub(crate) fn insert(&mut self, tag: &str, subscription: Subscription) {
        self.by_tag.insert(tag.into(), subscription);
    }

    /// Requeues the unsettled messages, because the client can no longer name them. Its consumer must have ended, or it would get
    /// them again.
    pub(crate) fn remove(&mut self, tag: &str, wires: &mut Wires) -> Option<Subscription> {
        let subscription = self.by_tag.remove(tag)?;
        self.unsettled -= subscription.unsettled.len();
        subscription.unsettled.iter().for_each(|tag| wires.broker.nack_delivery(CHANNEL, *tag, true));
        Some(subscription)
    }

    pub(crate) fn has_unsettled(&self) -> bool {
        self.unsettled > 0
    }

    /// Returns whether the client must settle this delivery.
    pub(crate) fn on_delivery(&mut self, tag: &str, delivery: u64) -> bool {
        let is_unsettled = self
            .by_tag
            .get_mut(tag)
            .is_some_and(|it| it.ack_mode != AckMode::Auto && it.unsettled.insert(delivery));
        self.unsettled += usize::from(is_unsettled);
        is_unsettled
    }

    /// Takes the deliveries that a message ID stands for.
    pub(crate) fn take(&mut self, id: &str, session: &str, outcome: Outcome) -> Result<Settlement, Error> {
        let (tag, of_session, delivery) = split_message_id(id).unwrap_or_default();
        // After a reconnect, the same tag and number mean another message.
        let Some(subscription) = self.by_tag.get_mut(tag).filter(|_| of_session == session) else {
            return Err(Error::new(
                "Subscription not found",
                format!("Message with id {id:?} has no subscription"),
            ));
        };
        if !subscription.unsettled.remove(&delivery) {
            return Err(Error::of_broker(&precondition_failed(format!("unknown delivery tag {delivery}"))));
        }
        let mut deliveries = BTreeSet::new();
        if subscription.ack_mode == AckMode::Client {
            deliveries = subscription.unsettled.split_off(&delivery);
            std::mem::swap(&mut deliveries, &mut subscription.unsettled);
        }
        deliveries.insert(delivery);
        self.unsettled -= deliveries.len();
        Ok(Settlement { deliveries, outcome })
    }
}

/// Returns the consumer tag, the session and the delivery tag in a message ID.
pub(crate) fn split_message_id(id: &str) -> Option<(&str, &str, u64)> {
    let (rest, delivery) = id.rsplit_once(SEPARATOR)?;
    let (tag, session) = rest.rsplit_once(SEPARATOR)?;
    Some((tag, session, delivery.parse().ok()?))
}

/// Returns the consumer tag for a `SUBSCRIBE` or `UNSUBSCRIBE`.
pub(crate) fn tag_of(frame: &Frame<'_>) -> Result<String, Error> {
    let command = frame.command;
    let (name, tag) = match (frame.header("id"), frame.header("destination")) {
        (Some(id), _) if id.starts_with(TEMP_QUEUE) => {
            return Err(Error::new(
                "Invalid id",
                format!("{command} 'id' may not start with {TEMP_QUEUE}\n"),
            ));
        }
        (Some(id), _) => ("id", tag_for(id)),
        (None, Some(destination)) => ("destination", format!("{WITHOUT_ID}{destination}")),
        (None, None) => {
            let text = format!("{command} must include a 'destination' or 'id' header");
            return Err(Error::new("Missing destination or id", text));
        }
    };
    check_tag(name, tag)
}

pub(crate) fn tag_for(id: &str) -> String {
    format!("{WITH_ID}{id}")
}

/// `header` is the one that the tag was made of.
pub(crate) fn check_tag(header: &str, tag: String) -> Result<String, Error> {
    if tag.len() > 255 { Err(Error::invalid_header(header, "at most 253 bytes long")) } else { Ok(tag) }
}

pub(crate) fn id_of(tag: &str) -> Option<&str> {
    tag.strip_prefix(WITH_ID)
}

/// Names a subscription in an error.
pub(crate) fn describe(tag: &str) -> String {
    id_of(tag).map_or_else(
        || format!("\"destination='{}'\"", tag.trim_start_matches(WITHOUT_ID)),
        |id| format!("\"id='{id}'\""),
    )
}

pub(crate) fn message_id(tag: &str, session: &str, delivery: u64) -> String {
    format!("{tag}{SEPARATOR}{session}{SEPARATOR}{delivery}")
}
