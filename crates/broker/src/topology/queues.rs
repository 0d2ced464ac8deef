//! Queues: declaration, lookup and deletion.

use std::sync::Arc;

use amq_protocol::types::{AMQPValue, FieldTable};
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::translation::MqttQueue;

use super::alteration::{Alteration, hint_for};
use super::errors::without_line_breaks;
use super::group_load::GroupLoad;
use super::memory::queue_bytes;
use super::vhost::Vhost;
use super::{
    Change, Command, ExchangeEntry, MigrationState, Outcome, PreviousArguments, Row, Topology, errors,
};
use crate::arguments::{
    QueueSettings, QueueType, check_equivalence, compare_property, describe_object, relaxed_arguments,
};
use crate::exchange::Hop;
use crate::ids::{
    ConnectionId, FIRST_NODE, GroupId, Home, MailboxLayout, NodeId, QueueId, TargetQueue, group_of,
};
use crate::maps::{PersistentMap, PersistentSortedSet};
use crate::policy::{EffectivePolicy, ObjectKind};
use crate::role::QueueRole;
use crate::undeliverable::{ObjectName, SourceKind};

/// Number of queue IDs reserved by one row, so that declaring a transient queue seldom has to persist
/// anything.
const RESERVED_IDS: u64 = 1024;

const QUEUE_TYPE: &str = "x-queue-type";
/// Policy key that makes classic queues mirrored (RabbitMQ: Classic Queue Mirroring).
pub(super) const HA_MODE: &str = "ha-mode";

/// A declared queue. Its messages and consumers are kept by its shard.
#[derive(Clone, Debug, PartialEq)]
pub struct QueueEntry {
    /// The ID, which is never reused.
    pub id: QueueId,
    /// The node or Raft group that owns the queue.
    pub home: Home,
    /// The mailbox for this queue on the local node: the owning shard, or the path to the queue on another
    /// node.
    pub shard: u16,
    pub vhost: Arc<str>,
    /// The name, unique in its vhost.
    pub name: Arc<str>,
    /// Whether the queue was declared as durable, and is not exclusive. Storage follows [`Self::survives_restart`].
    pub durable: bool,
    /// The only connection that may use the queue.
    pub exclusive: Option<ConnectionId>,
    /// Whether the queue is deleted with its last consumer.
    pub auto_delete: bool,
    /// The arguments as declared, or as an operator has changed them since.
    pub arguments: FieldTable,
    /// Present while declarations may also have the arguments from before the last change.
    pub previous_arguments: Option<Arc<PreviousArguments>>,
    /// The parsed arguments, combined with the policies that apply.
    pub settings: QueueSettings,
    /// What the queue is for.
    pub role: QueueRole,
    /// The policies that apply to the queue.
    pub effective_policy: Option<Arc<EffectivePolicy>>,
    /// Whether an operator has paused deliveries. The queue still accepts messages.
    pub paused: bool,
    /// For a stream that a backup was restored to: only restored messages get lower offsets than this. Otherwise 0.
    ///
    /// It is part of the declaration, so that it holds from the first moment. A client that published before the restore has
    /// ended, or after it was interrupted, would otherwise get an offset that consumers have seen with another message.
    pub restored_below: u64,
    /// Set only in cluster version 1.
    pub migration: Option<MigrationState>,
}

impl QueueEntry {
    /// Returns the exchange whose delayed or half messages the queue stores.
    #[inline]
    #[must_use]
    pub fn exchange(&self) -> Option<&str> {
        self.role.serves_exchange().then_some(&self.name)
    }

    /// Returns the name under which an undeliverable message refers to this queue.
    #[must_use]
    pub fn object_name(&self) -> ObjectName {
        let kind = match self.exclusive {
            _ if self.role.serves_exchange() => SourceKind::Exchange,
            Some(_) => SourceKind::ExclusiveQueue,
            None => SourceKind::Queue,
        };
        ObjectName { kind, name: Arc::clone(&self.name) }
    }

    /// Whether the queue's changes are logged. A group replicates only its log, so this holds for every replicated queue,
    /// also for one that clients declare and see as not durable.
    #[must_use]
    pub fn survives_restart(&self) -> bool {
        self.durable || self.is_replicated()
    }

    /// Whether a Raft group has the queue. That is decided at its declaration, and never changes.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        matches!(self.home, Home::Group(_))
    }

    /// Whether the queue's type or its policy is one for replicated queues, wherever the queue is.
    #[must_use]
    pub fn asks_for_replicas(&self) -> bool {
        asks_for_replicas(&self.settings, self.exclusive, self.effective_policy.as_deref())
    }

    /// Whether clients can find the queue by its name. Internal queues have none.
    #[must_use]
    pub fn is_named(&self) -> bool {
        self.role == QueueRole::Declared
    }

    /// Returns whether the queue has deduplication or producer sequences.
    #[must_use]
    pub fn drops_duplicates(&self) -> bool {
        self.settings.deduplication.is_some() || self.settings.features().producers.is_some()
    }

    /// Returns the subscriptions of MQTT for which the queue exists, if any.
    #[must_use]
    pub fn mqtt_use(&self) -> Option<MqttQueue> {
        MqttQueue::of_name(&self.name).filter(|_| self.role == QueueRole::Declared)
    }

    /// Returns where to send messages for this queue.
    #[must_use]
    pub fn target(&self) -> TargetQueue {
        TargetQueue {
            id: self.id,
            shard: self.shard,
            durable: self.survives_restart(),
            drops_duplicates: self.settings.deduplication.is_some(),
            is_best_effort: self.exclusive.is_some() && self.mqtt_use() == Some(MqttQueue::AtMostOnce),
        }
    }

    /// Returns the row of the queue, if it has one.
    pub(super) fn row(&self, queues: &Queues) -> Option<Row> {
        queues.persists(self.durable).then(|| Row::Queue {
            id: self.id,
            vhost: self.vhost.to_string(),
            name: self.name.to_string(),
            durable: self.durable,
            exclusive: self.exclusive,
            auto_delete: self.auto_delete,
            arguments: self.arguments.clone(),
            previous_arguments: self.previous_arguments.as_deref().cloned(),
            home: queues.persisted_home(self.home),
            paused: self.paused,
            restored_below: self.restored_below,
            migration: self.migration,
        })
    }

    /// Checks that a method which removes messages can be used.
    ///
    /// # Errors
    /// 540 for a stream.
    pub fn check_not_stream(&self, method: &str) -> Result<(), AmqpError> {
        if !self.settings.is_stream() {
            return Ok(());
        }
        let text = format!(
            "{method} not supported by stream queues {}",
            describe_object("queue", &self.name, &self.vhost)
        );
        Err(AmqpError::connection(ReplyCode::NotImplemented, text).about_queue(&self.name))
    }

    /// Fails if the queue is exclusive to another connection.
    pub(super) fn check_exclusive_access(&self, connection: ConnectionId) -> Result<(), AmqpError> {
        self.check_owner(Some(connection))
    }

    /// Checks that the queue is not exclusive to another connection. Operators have none.
    ///
    /// # Errors
    /// RabbitMQ's 405.
    pub fn check_owner(&self, connection: Option<ConnectionId>) -> Result<(), AmqpError> {
        match self.exclusive {
            Some(owner) if Some(owner) != connection => Err(errors::queue_is_locked(&self.name, &self.vhost)),
            _ => Ok(()),
        }
    }

    /// Returns this queue with other arguments, if they are valid. A row with invalid ones could not be restored.
    pub(super) fn with_arguments(&self, arguments: FieldTable) -> Result<Self, AmqpError> {
        let settings = QueueSettings::parse(&arguments, &self.name, &self.vhost)?;
        Ok(Self { arguments, settings, ..self.clone() }.with_policy(self.effective_policy.clone()))
    }

    /// Checks a declaration of this queue. Returns whether it matches only the previous arguments.
    fn check_redeclaration(self: &Arc<Self>, declaration: &QueueDeclaration) -> Result<bool, AmqpError> {
        if self.exclusive != declaration.exclusive {
            return Err(errors::queue_is_locked(&self.name, &self.vhost));
        }
        let object = describe_object("queue", &self.name, &self.vhost);
        let relax =
            |own| declaration.is_relaxed.then(|| relaxed_arguments(own, &declaration.arguments)).flatten();
        let relaxed = relax(&self.arguments);
        if relaxed.is_none() {
            compare_property("durable", self.durable, declaration.is_durable(), &object)
                .and_then(|()| {
                    compare_property("auto_delete", self.auto_delete, declaration.auto_delete, &object)
                })
                .map_err(|error| error.about_queue(&self.name))?;
        }
        let declared = relaxed.as_ref().unwrap_or(&declaration.arguments);
        let Err(error) = check_equivalence(&self.arguments, declared, &object) else { return Ok(false) };
        if let Some(PreviousArguments(previous)) = self.previous_arguments.as_deref()
            && check_equivalence(previous, relax(previous).as_ref().unwrap_or(declared), &object).is_ok()
        {
            return Ok(true);
        }
        Err(error.with_hint(hint_for(self, declared)).about_queue(&self.name))
    }
}

/// The difference between an existing queue and a declaration.
#[derive(Debug)]
pub struct QueueDifference {
    /// The change that makes the queue match, or why there is none.
    pub alteration: Result<Alteration, AmqpError>,
    /// The error for the declaration, as if the queue had no previous arguments. Some differences cause none.
    pub refusal: Option<AmqpError>,
}

impl QueueDifference {
    /// Compares a [`Command::DeclareQueue`] with the existing queue. Returns `None` if there is no queue or no difference.
    #[must_use]
    pub fn find(topology: &Topology, command: &Command) -> Option<Self> {
        let Command::DeclareQueue { vhost, name, generated, durable, auto_delete, arguments, .. } = command
        else {
            return None;
        };
        let queue = topology.queue(vhost, name)?;
        let (generated, durable, auto_delete) = (*generated, *durable, *auto_delete);
        let declaration = QueueDeclaration {
            generated,
            durable,
            auto_delete,
            arguments: arguments.clone(),
            ..Default::default()
        };
        let declaration =
            declaration.with_default_type(topology.vhost_settings(vhost)?.default_queue_type.as_deref());
        let refusal_by = |queue: &QueueEntry| {
            Arc::new(QueueEntry { previous_arguments: None, ..queue.clone() })
                .check_redeclaration(&declaration)
                .err()
        };
        let alteration = Alteration::to_match(queue, &declaration.arguments)
            .and_then(|alteration| refusal_by(&alteration.after).map_or(Ok(alteration), Err));
        let is_same = alteration.as_ref().is_ok_and(|it| it.after.arguments == queue.arguments);
        (!is_same).then(|| Self { alteration, refusal: refusal_by(queue) })
    }
}

/// Arguments of `queue.declare`.
#[derive(Default)]
pub(super) struct QueueDeclaration {
    pub(super) generated: bool,
    pub(super) durable: bool,
    pub(super) exclusive: Option<ConnectionId>,
    pub(super) auto_delete: bool,
    pub(super) arguments: FieldTable,
    pub(super) restored_below: u64,
    pub(super) is_relaxed: bool,
}

impl QueueDeclaration {
    /// An exclusive queue never survives its connection, whatever `durable` says.
    fn is_durable(&self) -> bool {
        self.durable && self.exclusive.is_none()
    }

    /// Removes line breaks from the declared name. Fails if it is reserved.
    pub(super) fn clean_name(&self, name: String) -> Result<String, AmqpError> {
        let name = without_line_breaks(name).into_owned();
        if !self.generated && errors::is_reserved(&name) {
            return Err(errors::reserved_name("queue", &name));
        }
        Ok(name)
    }

    /// Adds the vhost's default queue type if the declaration has none and the queue can be of that type
    /// (RabbitMQ: Virtual Hosts).
    fn with_default_type(mut self, default: Option<&str>) -> Self {
        let supports_default = self.is_durable() && !self.auto_delete && !self.generated;
        if let Some(name) = default.filter(|_| supports_default && !self.arguments.contains_key(QUEUE_TYPE)) {
            self.arguments.insert(QUEUE_TYPE.into(), AMQPValue::LongString(name.into()));
        }
        self
    }

    fn settings(&self, name: &str, vhost: &str) -> Result<QueueSettings, AmqpError> {
        let settings = QueueSettings::parse(&self.arguments, name, vhost)?;
        if self.generated && settings.queue_type != QueueType::Classic {
            let kind = settings.queue_type.name();
            return Err(precondition_failed(format!(
                "Cannot declare a server-named queue for type rabbit_{kind}_queue"
            )));
        }
        let exclusive = self.exclusive.is_some();
        settings.check_properties(name, vhost, self.is_durable(), exclusive, self.auto_delete)?;
        Ok(settings)
    }
}

/// The node whose client sent a command.
#[derive(Clone, Copy, Debug)]
pub struct RequestingNode {
    pub node: NodeId,
    /// Whether the node is leaving the cluster. In cluster version 1, it accepted no new queues that only it would have.
    pub is_leaving: bool,
}

impl From<NodeId> for RequestingNode {
    fn from(node: NodeId) -> Self {
        Self { node, is_leaving: false }
    }
}

impl Vhost {
    pub(super) fn declare_queue(
        &mut self,
        name: &str,
        declaration: QueueDeclaration,
        requesting_node: RequestingNode,
        queues: &mut Queues,
    ) -> Result<Outcome, AmqpError> {
        let declaration = declaration.with_default_type(self.settings.default_queue_type.as_deref());
        if let Some(existing) = self.queues.get(name) {
            let has_previous_arguments = existing.check_redeclaration(&declaration)?;
            if declaration.restored_below > existing.restored_below {
                let queue =
                    QueueEntry { restored_below: declaration.restored_below, ..QueueEntry::clone(existing) };
                return Ok(self.change_queue(queue, queues));
            }
            return Ok(Outcome {
                queue: Some(Arc::clone(existing)),
                has_previous_arguments,
                ..Outcome::default()
            });
        }
        let mut settings = declaration.settings(name, &self.name)?;
        self.check_queue_limit(name)?;
        let effective_policy = self.policies.effective(ObjectKind::Queue(settings.queue_type), name);
        if let Some(policy) = &effective_policy {
            settings = settings.with_policy(&declaration.arguments, &policy.definition);
        }
        let is_replicated = queues.replicates_durable && declaration.is_durable()
            || asks_for_replicas(&settings, declaration.exclusive, effective_policy.as_deref());
        if requesting_node.is_leaving && declaration.is_durable() && !is_replicated {
            return Err(errors::node_is_leaving(name, &self.name));
        }
        let mut changes = Vec::new();
        let avoided = if is_replicated { self.groups_of_other_partitions(name) } else { Vec::new() };
        let (id, home) = queues.place_apart_from(&avoided, is_replicated, requesting_node.node, &mut changes);
        let queue = Arc::new(QueueEntry {
            durable: declaration.is_durable(),
            exclusive: declaration.exclusive,
            auto_delete: declaration.auto_delete,
            restored_below: declaration.restored_below,
            arguments: declaration.arguments,
            settings,
            effective_policy,
            ..queues.plain_entry(id, home, &self.name, name)
        });
        changes.extend(queue.row(queues).map(Change::Put));
        self.add_queue(&queue, queues);
        Ok(Outcome::of_new_queue(queue, changes))
    }

    pub(super) fn add_queue(&mut self, queue: &Arc<QueueEntry>, queues: &mut Queues) {
        self.object_bytes += queue_bytes(queue);
        self.queues.insert_mut(Arc::clone(&queue.name), Arc::clone(queue));
        queues.insert(queue);
    }

    /// Replaces the queue with the same name. Its bindings follow to another ID or home.
    pub(super) fn replace_queue(&mut self, queue: &Arc<QueueEntry>) {
        let old = self.queues.get(&queue.name).cloned();
        self.queues.insert_mut(Arc::clone(&queue.name), Arc::clone(queue));
        if let Some(old) = old.filter(|old| (old.id, old.home) != (queue.id, queue.home)) {
            self.redirect_bindings(&old, queue);
        }
    }

    pub(super) fn queue(&self, name: &str) -> Result<&Arc<QueueEntry>, AmqpError> {
        self.queues.get(name).ok_or_else(|| errors::no_queue(name, &self.name))
    }

    pub(super) fn pause_queue(
        &mut self,
        name: &str,
        paused: bool,
        queues: &mut Queues,
    ) -> Result<Outcome, AmqpError> {
        let entry = self.queue(name)?;
        if entry.paused == paused {
            return Ok(Outcome { queue: Some(Arc::clone(entry)), ..Outcome::default() });
        }
        Ok(self.change_queue(QueueEntry { paused, ..QueueEntry::clone(entry) }, queues))
    }

    pub(super) fn set_queue_expiry(
        &mut self,
        name: &str,
        expires_ms: i64,
        queues: &mut Queues,
    ) -> Result<Outcome, AmqpError> {
        let old = self.queue(name)?;
        let mut arguments = old.arguments.clone();
        arguments.insert("x-expires".into(), AMQPValue::LongLongInt(expires_ms));
        Ok(self.change_queue(old.with_arguments(arguments)?, queues))
    }

    pub(super) fn change_queue(&mut self, queue: QueueEntry, queues: &mut Queues) -> Outcome {
        let queue = Arc::new(queue);
        let old_bytes = self.queues.get(&queue.name).map_or(0, |old| queue_bytes(old));
        self.object_bytes = self.object_bytes + queue_bytes(&queue) - old_bytes;
        self.replace_queue(&queue);
        queues.insert(&queue);
        let outcome = Outcome::of(queue.row(queues).map(Change::Put));
        Outcome { changed_queues: vec![Arc::clone(&queue)], queue: Some(queue), ..outcome }
    }

    /// Removes a queue, its bindings, and the auto-delete exchanges that lose their last binding.
    pub(super) fn remove_queue(
        &mut self,
        queue: &Arc<QueueEntry>,
        queues: &mut Queues,
        outcome: &mut Outcome,
    ) {
        let unused = self.delete_bindings_to(Hop::Queue(queue.target()), queues, outcome);
        outcome.changes.extend(queue.row(queues).map(Change::delete));
        self.queues.remove_mut(&queue.name);
        self.object_bytes -= queue_bytes(queue);
        queues.remove(queue);
        outcome.deleted_queues.push(Arc::clone(queue));
        self.remove_exchanges(None, unused, queues, outcome);
    }
}

/// Returns whether a queue is replicated in a cluster even if it is not durable.
pub(super) fn asks_for_replicas(
    settings: &QueueSettings,
    exclusive: Option<ConnectionId>,
    policy: Option<&EffectivePolicy>,
) -> bool {
    let is_mirrored = || policy.is_some_and(|policy| policy.definition.contains_key(HA_MODE));
    settings.queue_type != QueueType::Classic || (exclusive.is_none() && is_mirrored())
}

/// The queues of all vhosts by ID and by owner, and the next ID.
#[derive(Clone, Debug)]
pub(super) struct Queues {
    layout: MailboxLayout,
    by_id: PersistentMap<QueueId, Arc<QueueEntry>>,
    by_owner: PersistentSortedSet<(ConnectionId, QueueId)>,
    group_load: GroupLoad,
    /// False only in cluster version 1.
    pub(super) replicates_durable: bool,
    /// See [`Topology::avoiding_groups`].
    pub(super) unavailable_groups: Vec<GroupId>,
    next_id: u64,
    /// Ids below this number are reserved in the persisted counter.
    reserved_below: u64,
}

impl Queues {
    pub(super) fn new(layout: MailboxLayout) -> Self {
        Self {
            layout,
            by_id: PersistentMap::default(),
            by_owner: PersistentSortedSet::default(),
            group_load: GroupLoad::new(layout.groups),
            replicates_durable: false,
            unavailable_groups: Vec::new(),
            next_id: 1,
            reserved_below: 1,
        }
    }

    pub(super) fn node(&self) -> NodeId {
        self.layout.node
    }

    /// Returns whether a durable or transient queue has a row. In a cluster both have, because the other
    /// nodes keep transient queues while one node restarts, and it must come back with the same state.
    pub(super) fn persists(&self, durable: bool) -> bool {
        durable || self.is_clustered()
    }

    pub(super) fn is_clustered(&self) -> bool {
        self.layout.groups > 0
    }

    /// Returns the group that has a queue with this ID if it is replicated; `None` without a cluster.
    pub(super) fn group_of(&self, id: QueueId) -> Option<GroupId> {
        group_of(id, self.layout.groups)
    }

    /// Returns the home of a queue with this ID.
    fn assign_home(&self, id: QueueId, is_replicated: bool, requesting_node: NodeId) -> Home {
        let group = self.group_of(id).filter(|_| is_replicated);
        group.map_or(Home::Node(requesting_node), Home::Group)
    }

    /// Returns the home of a restored queue. Rows of a single node do not name it. If that node has become a
    /// cluster since, the queue is in its group.
    pub(super) fn restore_home(&self, id: QueueId, persisted: Option<Home>, is_replicated: bool) -> Home {
        match persisted {
            Some(home) if self.is_clustered() => home,
            _ if self.is_clustered() => self.assign_home(id, is_replicated, FIRST_NODE),
            _ => Home::Node(self.layout.node),
        }
    }

    /// Returns the home as stored in a row: only in a cluster.
    pub(super) fn persisted_home(&self, home: Home) -> Option<Home> {
        self.is_clustered().then_some(home)
    }

    /// Returns the row with the next unreserved ID.
    pub(super) fn counter_row(&self) -> Row {
        Row::Counter { next_queue: self.reserved_below }
    }

    /// Returns the lowest ID that the next declared queue can get.
    pub(super) fn peek_next_id(&self) -> QueueId {
        QueueId(self.next_id)
    }

    pub(super) fn group_load(&self) -> &GroupLoad {
        &self.group_load
    }

    pub(super) fn get(&self, id: QueueId) -> Option<&Arc<QueueEntry>> {
        self.by_id.get(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<QueueEntry>> {
        self.by_id.values()
    }

    /// Adds an entry, or replaces and returns the one with the same ID.
    pub(super) fn insert(&mut self, queue: &Arc<QueueEntry>) -> Option<Arc<QueueEntry>> {
        if let Some(owner) = queue.exclusive {
            self.by_owner.insert_mut((owner, queue.id));
        }
        self.group_load.add(queue);
        let old = self.by_id.get(&queue.id).cloned().inspect(|old| self.group_load.remove(old));
        self.by_id.insert_mut(queue.id, Arc::clone(queue));
        old
    }

    /// Returns the entry of a transient queue without arguments, as the base for others.
    pub(super) fn plain_entry(&self, id: QueueId, home: Home, vhost: &Arc<str>, name: &str) -> QueueEntry {
        QueueEntry {
            id,
            home,
            shard: self.shard_of(home, id),
            vhost: Arc::clone(vhost),
            name: name.into(),
            durable: false,
            exclusive: None,
            auto_delete: false,
            arguments: FieldTable::default(),
            previous_arguments: None,
            settings: QueueSettings::default(),
            effective_policy: None,
            role: QueueRole::Declared,
            paused: false,
            restored_below: 0,
            migration: None,
        }
    }

    /// Adds the internal queue for the delayed or half messages of an exchange. It is durable even if the exchange is
    /// not, because the broker itself has confirmed these messages, and their sources have forgotten them.
    pub(super) fn add_exchange_queue(
        &mut self,
        role: QueueRole,
        id: QueueId,
        home: Home,
        vhost: &Arc<str>,
        exchange: &ExchangeEntry,
    ) -> Arc<QueueEntry> {
        let entry = self.plain_entry(id, home, vhost, &exchange.name);
        let queue = Arc::new(QueueEntry { durable: true, role, ..entry });
        self.insert(&queue);
        // In case the counter row is missing. Otherwise this has no effect.
        if id.0 >= self.next_id {
            self.resume_ids_at(id.0 + 1);
        }
        queue
    }

    pub(super) fn remove(&mut self, queue: &QueueEntry) {
        if let Some(old) = self.by_id.get(&queue.id) {
            self.group_load.remove(old);
        }
        self.by_id.remove_mut(&queue.id);
        if let Some(owner) = queue.exclusive {
            self.by_owner.remove_mut(&(owner, queue.id));
        }
    }

    pub(super) fn shard_of(&self, home: Home, id: QueueId) -> u16 {
        self.layout.mailbox_of(home, id)
    }

    /// Continues with this ID; lower IDs are not used again.
    pub(super) fn resume_ids_at(&mut self, next_id: u64) {
        self.next_id = self.next_id.max(next_id);
        self.reserved_below = self.next_id;
    }

    pub(super) fn exclusive_queues_of(&self, owner: ConnectionId) -> impl Iterator<Item = QueueId> {
        self.by_owner.range((owner, QueueId(0))..=(owner, QueueId(u64::MAX))).map(|(_, id)| *id)
    }

    /// Returns ID and home of a new queue.
    pub(super) fn place_next(
        &mut self,
        is_replicated: bool,
        node: NodeId,
        changes: &mut Vec<Change>,
    ) -> (QueueId, Home) {
        self.place_apart_from(&[], is_replicated, node, changes)
    }

    fn place_apart_from(
        &mut self,
        avoided: &[GroupId],
        is_replicated: bool,
        node: NodeId,
        changes: &mut Vec<Change>,
    ) -> (QueueId, Home) {
        let choose = || self.group_load.choose_id(self.next_id, &self.unavailable_groups, avoided);
        let id = if is_replicated { choose() } else { self.next_id };
        self.next_id = id + 1;
        if id >= self.reserved_below {
            // In a cluster IDs are persisted one by one, so that a restarted node continues with the same ID
            // as the others.
            self.reserved_below = id + if self.is_clustered() { 1 } else { RESERVED_IDS };
            changes.push(Change::Put(Row::Counter { next_queue: self.reserved_below }));
        }
        (QueueId(id), self.assign_home(QueueId(id), is_replicated, node))
    }
}
