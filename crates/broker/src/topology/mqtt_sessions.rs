//! The sessions of MQTT clients: which connection has a client ID, and what the client has subscribed to.
//!
//! Sessions are part of the topology, because that gives all connections of a client ID one order. Suppose that a node is
//! paused while it holds a connection, and the device connects to another node and collects messages in a new session. When the
//! first node continues, it may still want to unsubscribe, or to end the session. Each such command names its connection, and
//! is refused unless that connection holds the client ID.
//!
//! A subscription is a binding of one of these queues, which begin and end with the sessions that need them:
//!
//! | Subscription | Queue |
//! |---|---|
//! | QoS 0 | exclusive, and limited in size; each connection binds it again |
//! | QoS 1 | exclusive if the session ends with its connection, and otherwise a quorum queue |
//! | shared | one quorum queue for all members |

use std::sync::Arc;

use amq_protocol::types::{AMQPValue, FieldTable};
use serde::{Deserialize, Serialize};
use warren_protocol::error::{AmqpError, Cause};
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::translation::{Fence, Filter, Subscription, SubscriptionOptions, session_queue};

use super::bindings::BindingRequest;
use super::queues::{QueueDeclaration, Queues};
use super::vhost::Vhost;
use super::{Change, Destination, Outcome, RequestingNode, Row, Topology};
use crate::exchange::Hop;
use crate::ids::{ConnectionId, NodeId, node_of};
use crate::maps::{PersistentSortedMap, PersistentSortedSet};
use crate::role::QueueRole;

/// The memory for a session or a subscription, besides its queue and its binding.
pub(super) const ENTRY_BYTES: usize = 640;
/// The queue for QoS 0 drops its oldest messages above this size of their bodies, or above this number.
const AT_MOST_ONCE_BYTES_MAX: i64 = 16 << 20;
const AT_MOST_ONCE_MESSAGES_MAX: i64 = 500_000;
/// A durable queue ends with its session. Its `x-expires` is this much later, and only ends a queue that has come from a
/// backup or a definitions file, which have no sessions.
const EXPIRES_MARGIN_MS: i64 = 600_000;
/// The longest `x-expires`.
const EXPIRES_MS_MAX: i64 = 315_360_000_000;
/// One command ends at most this many sessions, so that other declarations do not wait for long.
const ENDED_AT_ONCE_MAX: usize = 1000;

/// A change of a session by one of its connections.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SessionCommand {
    pub vhost: String,
    pub client_id: String,
    pub connection: ConnectionId,
    /// The source of the bindings.
    pub exchange: String,
    pub action: SessionAction,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SessionAction {
    Claim(Claim),
    SetExpiry(u32),
    Subscribe(Vec<Subscription>),
    Unsubscribe(Vec<Filter>),
    /// The connection has ended. No effect if it does not hold the client ID.
    Release {
        /// Unix milliseconds.
        ended_ms: u64,
        /// The new value of [`SessionState::lacks_retained`].
        lacks_retained: Option<bool>,
    },
}

/// Makes a connection the holder of its client ID, with a new fencing token.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Claim {
    /// The session's token as the node knew it while the client's socket was open, or 0. The claim fails if there is a higher
    /// one, because it may have been delayed while the client gave up and connected again.
    pub seen_token: u64,
    pub user: SessionUser,
    /// See [`SessionState::connected_ms`].
    pub connected_ms: u64,
    pub now_ms: u64,
    pub is_clean: bool,
    pub expiry_s: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionUser {
    pub name: String,
    /// An OAuth token may name a user that has a password, but is not that user.
    pub has_token: bool,
}

/// A session without its subscriptions. Times are Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionState {
    pub fence: Fence,
    pub user: SessionUser,
    /// The arrival of the last `CONNECT`.
    pub connected_ms: u64,
    pub presence: Presence,
    /// A connection has ended before it had acknowledged the retained messages for its new subscriptions.
    pub lacks_retained: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presence {
    /// The connection is open, or its will is not published yet.
    HeldBy(ConnectionId),
    /// The connection has ended with its node. That command has no time, so the next [expiry
    /// check](super::Command::EndMqttSessions) sets the end.
    #[default]
    Lost,
    EndsAt(u64),
}

impl Presence {
    fn due_at_ms(self) -> Option<u64> {
        match self {
            Self::HeldBy(_) => None,
            Self::Lost => Some(0),
            Self::EndsAt(at_ms) => Some(at_ms),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Sessions {
    by_id: PersistentSortedMap<Arc<str>, SessionState>,
    subscriptions: PersistentSortedMap<(Arc<str>, Filter), SubscriptionOptions>,
    /// The sessions without a connection, by [`Presence::due_at_ms`].
    due: PersistentSortedSet<(u64, Arc<str>)>,
    /// The number of members of each shared subscription.
    members: PersistentSortedMap<Filter, u32>,
}

impl Sessions {
    pub(super) fn subscriptions_of(&self, id: &str) -> impl Iterator<Item = Subscription> {
        let all = self.subscriptions.range((Arc::from(id), Filter { group: None, key: String::new() })..);
        all.take_while(move |((of, _), _)| **of == *id)
            .map(|((_, filter), options)| Subscription { filter: filter.clone(), options: *options })
    }

    pub(super) fn options(&self, id: &str, filter: &Filter) -> Option<SubscriptionOptions> {
        self.subscriptions.get(&(Arc::from(id), filter.clone())).copied()
    }

    /// Returns the memory for the sessions without their subscriptions.
    pub(super) fn bytes(&self) -> usize {
        self.by_id.size() * ENTRY_BYTES
    }

    pub(super) fn get(&self, id: &str) -> Option<&SessionState> {
        self.by_id.get(id)
    }

    pub(super) fn has_due(&self, now_ms: u64) -> bool {
        self.due.first().is_some_and(|(at_ms, _)| *at_ms <= now_ms)
    }

    pub(super) fn contains(&self, id: &str) -> bool {
        self.by_id.contains_key(id)
    }

    pub(super) fn rows(&self, vhost: &str) -> impl Iterator<Item = Row> {
        let subscriptions = self
            .subscriptions
            .iter()
            .map(|((id, filter), options)| subscription_row(vhost, id, filter, *options));
        self.by_id.iter().map(|(id, state)| session_row(vhost, id, state)).chain(subscriptions)
    }
}

fn session_row(vhost: &str, id: &str, state: &SessionState) -> Row {
    Row::MqttSession { vhost: vhost.to_owned(), client_id: id.to_owned(), state: state.clone() }
}

fn subscription_row(vhost: &str, id: &str, filter: &Filter, options: SubscriptionOptions) -> Row {
    let subscription = Subscription { filter: filter.clone(), options };
    Row::MqttSubscription { vhost: vhost.to_owned(), client_id: id.to_owned(), subscription }
}

/// Returns the error for a connection whose client ID belongs to a newer one.
#[must_use]
pub fn taken_over() -> AmqpError {
    AmqpError::connection(
        ReplyCode::ConnectionForced,
        "another connection has taken over this MQTT client ID",
    )
    .with_cause(Cause::TakenOver)
}

pub(super) fn change_session(
    topology: &mut Topology,
    node: RequestingNode,
    command: &SessionCommand,
) -> Result<Outcome, AmqpError> {
    // A command has many steps, and must change nothing if one of them fails.
    let (mut draft, token) = (topology.clone(), topology.last_fencing_token + 1);
    let mut outcome = draft.change_objects(&command.vhost, |vhost, queues| {
        let mut edit = Edit { vhost, queues, id: &command.client_id, outcome: Outcome::default() };
        edit.execute(node, command, token).map(|()| edit.outcome)
    })?;
    if draft.mqtt_session(&command.vhost, &command.client_id).is_some_and(|it| it.fence.token == token) {
        draft.last_fencing_token = token;
        outcome.changes.push(Change::Put(Row::FencingToken(token)));
    }
    *topology = draft;
    Ok(outcome)
}

/// Takes the client IDs from the connections of a node that has stopped. The connections of a single node have
/// the number 0, and are left over if it has joined a cluster since.
pub(super) fn release_sessions_of(topology: &mut Topology, node: NodeId, mut outcome: Outcome) -> Outcome {
    let is_lost = |connection| [0, node].contains(&node_of(connection));
    for name in topology.vhosts() {
        let sessions =
            topology.vhosts.get(&name).map(|vhost| vhost.sessions.by_id.clone()).unwrap_or_default();
        for (id, state) in &sessions {
            if let Presence::HeldBy(connection) = state.presence
                && is_lost(connection)
                && let Some(vhost) = topology.vhosts.get_mut(&name)
            {
                outcome.fenced_connections.push(connection);
                let mut edit = Edit { vhost, queues: &mut topology.queues, id, outcome };
                edit.release(state.clone(), Presence::Lost);
                outcome = edit.outcome;
                vhost.raise_version(&mut topology.version);
            }
        }
    }
    outcome
}

/// A queue without a session has come from a backup or from RabbitMQ. Its bindings are then the subscriptions.
pub(super) fn resumed_subscriptions(vhost: &Vhost, id: &str, exchange: &str) -> Vec<Subscription> {
    let queue = vhost.queues.get(&*session_queue(id, 1)).filter(|_| !vhost.sessions.contains(id));
    let Some(queue) = queue else { return vhost.sessions.subscriptions_of(id).collect() };
    let (source, options) =
        (vhost.exchanges.find(exchange), SubscriptionOptions { qos: 1, ..Default::default() });
    let bindings =
        vhost.bindings_to(Hop::Queue(queue.target())).into_iter().filter(|it| Some(it.source) == source);
    bindings.map(|it| Subscription { filter: Filter { group: None, key: it.key.into() }, options }).collect()
}

pub(super) fn end_due_sessions(vhost: &mut Vhost, now_ms: u64, queues: &mut Queues) -> Outcome {
    let (before, mut outcome) = (vhost.sessions.clone(), Outcome::default());
    for (_, id) in before.due.iter().take(ENDED_AT_ONCE_MAX).take_while(|(at_ms, _)| *at_ms <= now_ms) {
        let mut edit = Edit { vhost, queues, id, outcome };
        match before.by_id.get(id) {
            Some(state) if state.presence == Presence::Lost => {
                edit.release(state.clone(), ends_after(state, now_ms));
            }
            _ => edit.end(),
        }
        outcome = edit.outcome;
    }
    outcome
}

/// Sets or removes the state of a session. Returns the change of its row.
pub(super) fn set_session(vhost: &mut Vhost, id: &str, state: Option<SessionState>) -> Option<Change> {
    let (key, sessions) = (Arc::<str>::from(id), &mut vhost.sessions);
    let old = sessions.by_id.get(id).cloned();
    let due = |state: &Option<SessionState>| Some((state.as_ref()?.presence.due_at_ms()?, Arc::clone(&key)));
    due(&old).iter().for_each(|entry| _ = sessions.due.remove_mut(entry));
    due(&state).into_iter().for_each(|entry| sessions.due.insert_mut(entry));
    let [before, after] =
        [&old, &state].map(|it| it.as_ref().map(|state| session_row(&vhost.name, id, state)));
    match state {
        Some(state) => sessions.by_id.insert_mut(key, state),
        None => _ = sessions.by_id.remove_mut(id),
    }
    Change::between(before, after)
}

/// Sets or removes the entry of a subscription, without touching its binding. Returns the change of its row.
pub(super) fn set_subscription(
    vhost: &mut Vhost,
    id: &str,
    filter: &Filter,
    options: Option<SubscriptionOptions>,
) -> Option<Change> {
    let (key, sessions) = ((Arc::from(id), filter.clone()), &mut vhost.sessions);
    let old = sessions.subscriptions.get(&key).copied();
    match options {
        _ if options == old => return None,
        Some(options) => sessions.subscriptions.insert_mut(key, options),
        None => _ = sessions.subscriptions.remove_mut(&key),
    }
    vhost.object_bytes += ENTRY_BYTES * usize::from(options.is_some());
    vhost.object_bytes -= ENTRY_BYTES * usize::from(old.is_some());
    if filter.group.is_some() {
        let members = sessions.members.get(filter).copied().unwrap_or(0);
        match members + u32::from(options.is_some()) - u32::from(old.is_some()) {
            0 => _ = sessions.members.remove_mut(filter),
            members => sessions.members.insert_mut(filter.clone(), members),
        }
    }
    let [before, after] = [old, options].map(|it| it.map(|it| subscription_row(&vhost.name, id, filter, it)));
    Change::between(before, after)
}

fn ends_after(state: &SessionState, ended_ms: u64) -> Presence {
    Presence::EndsAt(ended_ms.saturating_add(u64::from(state.fence.expiry_s) * 1000))
}

fn expires_ms(expiry_s: u32) -> i64 {
    EXPIRES_MS_MAX.min(i64::from(expiry_s) * 1000 + EXPIRES_MARGIN_MS)
}

pub(super) fn binding(exchange: &str, queue: String, filter: &Filter, owner: ConnectionId) -> BindingRequest {
    let (source, routing_key) = (exchange.to_owned(), filter.key.clone());
    BindingRequest {
        source,
        destination: Destination::Queue(queue),
        routing_key,
        arguments: FieldTable::default(),
        owner,
    }
}

/// Changes one session and its queues, and collects the outcome.
struct Edit<'a> {
    vhost: &'a mut Vhost,
    queues: &'a mut Queues,
    id: &'a str,
    outcome: Outcome,
}

impl Edit<'_> {
    fn execute(
        &mut self,
        node: RequestingNode,
        command: &SessionCommand,
        token: u64,
    ) -> Result<(), AmqpError> {
        let state = self.vhost.sessions.by_id.get(self.id).cloned();
        let own = state.clone().filter(|it| it.presence == Presence::HeldBy(command.connection));
        match (&command.action, own) {
            // A claim is repeated if its answer was lost.
            (SessionAction::Claim(_), Some(_)) | (SessionAction::Release { .. }, None) => {}
            (SessionAction::Claim(claim), None) => self.claim(node, command, claim, state, token)?,
            (_, None) => return Err(taken_over()),
            (SessionAction::Release { ended_ms, lacks_retained }, Some(own)) => {
                let (presence, lacks_retained) =
                    (ends_after(&own, *ended_ms), lacks_retained.unwrap_or(own.lacks_retained));
                self.release(SessionState { lacks_retained, ..own }, presence);
            }
            (SessionAction::SetExpiry(expiry_s), Some(own)) => {
                self.store(SessionState { fence: Fence { expiry_s: *expiry_s, ..own.fence }, ..own })?;
            }
            (SessionAction::Subscribe(subscriptions), Some(own)) => {
                subscriptions
                    .iter()
                    .try_for_each(|it| self.subscribe(node, command, it, own.fence.expiry_s))?;
            }
            (SessionAction::Unsubscribe(filters), Some(_)) => {
                for filter in filters {
                    self.unbind_old(command, filter, None)?;
                    self.remove_subscription(filter);
                }
            }
        }
        Ok(())
    }

    fn claim(
        &mut self,
        node: RequestingNode,
        command: &SessionCommand,
        claim: &Claim,
        old: Option<SessionState>,
        token: u64,
    ) -> Result<(), AmqpError> {
        if old.as_ref().is_some_and(|old| old.fence.token > claim.seen_token) {
            let text =
                format!("another connection is claiming the MQTT client ID '{}'; try again later", self.id);
            return Err(AmqpError::temporary(text));
        }
        if let Some(Presence::HeldBy(connection)) = old.as_ref().map(|old| old.presence) {
            self.outcome.fenced_connections.push(connection);
        }
        let has_ended = |old: &SessionState| {
            old.fence.expiry_s == 0
                || matches!(old.presence, Presence::EndsAt(at_ms) if at_ms <= claim.now_ms)
        };
        let is_exclusive =
            self.vhost.queues.get(&*session_queue(self.id, 1)).is_some_and(|it| it.exclusive.is_some());
        let mut session = old.as_ref().map_or(token, |old| old.fence.session);
        if claim.is_clean || is_exclusive || old.as_ref().is_some_and(has_ended) {
            self.end();
            session = token;
        }
        self.remove_queue(&session_queue(self.id, 0));
        for Subscription { filter, options } in resumed_subscriptions(self.vhost, self.id, &command.exchange)
        {
            self.outcome.changes.extend(set_subscription(self.vhost, self.id, &filter, Some(options)));
        }
        self.outcome.add(self.vhost.own_queues.create(QueueRole::Retained, node.node, self.queues));
        self.store(SessionState {
            fence: Fence { token, session, expiry_s: claim.expiry_s },
            user: claim.user.clone(),
            connected_ms: claim.connected_ms,
            presence: Presence::HeldBy(command.connection),
            lacks_retained: session != token && old.is_some_and(|old| old.lacks_retained),
        })
    }

    /// Stores the state of a held session, and lets its durable queues outlast it.
    fn store(&mut self, state: SessionState) -> Result<(), AmqpError> {
        let sessions = self.vhost.sessions.clone();
        for name in sessions
            .subscriptions_of(self.id)
            .filter_map(|it| it.filter.shared_queue())
            .chain([session_queue(self.id, 1)])
        {
            self.extend_queue(&name, state.fence.expiry_s)?;
        }
        self.outcome.changes.extend(set_session(self.vhost, self.id, Some(state)));
        Ok(())
    }

    fn extend_queue(&mut self, name: &str, expiry_s: u32) -> Result<(), AmqpError> {
        let expires_ms = expires_ms(expiry_s);
        let Some(queue) = self.vhost.queues.get(name).filter(|queue| queue.durable) else { return Ok(()) };
        if queue.arguments.inner().get("x-expires").and_then(AMQPValue::as_long_long_int) < Some(expires_ms) {
            self.outcome.add(self.vhost.set_queue_expiry(name, expires_ms, self.queues)?);
        }
        Ok(())
    }

    fn release(&mut self, state: SessionState, presence: Presence) {
        if state.fence.expiry_s == 0 {
            return self.end();
        }
        self.remove_queue(&session_queue(self.id, 0));
        self.outcome.changes.extend(set_session(
            self.vhost,
            self.id,
            Some(SessionState { presence, ..state }),
        ));
    }

    fn end(&mut self) {
        for qos in [0, 1] {
            self.remove_queue(&session_queue(self.id, qos));
        }
        for subscription in self.vhost.sessions.clone().subscriptions_of(self.id) {
            self.remove_subscription(&subscription.filter);
        }
        self.outcome.changes.extend(set_session(self.vhost, self.id, None));
    }

    fn subscribe(
        &mut self,
        node: RequestingNode,
        command: &SessionCommand,
        subscription: &Subscription,
        expiry_s: u32,
    ) -> Result<(), AmqpError> {
        let (name, Subscription { filter, options }) = (subscription.queue(self.id), subscription);
        if !self.vhost.queues.contains_key(&*name) {
            let declaration = declaration(subscription, command.connection, expiry_s);
            self.outcome.add(self.vhost.declare_queue(&name, declaration, node, self.queues)?);
        }
        self.extend_queue(&name, expiry_s)?;
        self.outcome
            .add(self.vhost.bind(binding(&command.exchange, name, filter, command.connection), self.queues)?);
        self.unbind_old(command, filter, Some(options.qos))?;
        self.outcome.changes.extend(set_subscription(self.vhost, self.id, filter, Some(*options)));
        Ok(())
    }

    /// Removes the bindings of a filter to the session's own queues, except that for the QoS which it has now.
    fn unbind_old(
        &mut self,
        command: &SessionCommand,
        filter: &Filter,
        kept_qos: Option<u8>,
    ) -> Result<(), AmqpError> {
        for qos in [0, 1].into_iter().filter(|qos| filter.group.is_none() && Some(*qos) != kept_qos) {
            let request = binding(&command.exchange, session_queue(self.id, qos), filter, command.connection);
            self.outcome.add(self.vhost.unbind(request, self.queues)?);
        }
        Ok(())
    }

    fn remove_subscription(&mut self, filter: &Filter) {
        let Some(change) = set_subscription(self.vhost, self.id, filter, None) else { return };
        self.outcome.changes.push(change);
        if let Some(name) =
            filter.shared_queue().filter(|_| !self.vhost.sessions.members.contains_key(filter))
        {
            self.remove_queue(&name);
        }
    }

    fn remove_queue(&mut self, name: &str) {
        if let Some(queue) = self.vhost.queues.get(name).cloned() {
            self.vhost.remove_queue(&queue, self.queues, &mut self.outcome);
        }
    }
}

fn declaration(subscription: &Subscription, connection: ConnectionId, expiry_s: u32) -> QueueDeclaration {
    let (mut arguments, qos) = (FieldTable::default(), subscription.options.qos);
    let durable = subscription.filter.group.is_some() || qos > 0 && expiry_s > 0;
    if durable {
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        // Devices lose their connections all the time, which must not cost them acknowledged messages.
        arguments.insert("x-delivery-limit".into(), AMQPValue::LongLongInt(-1));
        arguments.insert("x-expires".into(), AMQPValue::LongLongInt(expires_ms(expiry_s)));
    } else if qos == 0 {
        arguments.insert("x-max-length".into(), AMQPValue::LongLongInt(AT_MOST_ONCE_MESSAGES_MAX));
        arguments.insert("x-max-length-bytes".into(), AMQPValue::LongLongInt(AT_MOST_ONCE_BYTES_MAX));
    }
    let exclusive = (!durable).then_some(connection);
    QueueDeclaration {
        generated: false,
        durable,
        exclusive,
        auto_delete: false,
        arguments,
        restored_below: 0,
        is_relaxed: false,
    }
}
