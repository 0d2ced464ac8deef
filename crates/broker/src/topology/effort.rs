//! Tells the commands that are always quick from those whose work can grow with the size of a vhost.

use super::bindings::Binding;
use super::{Command, Destination, SessionAction, SessionCommand, Topology};
use crate::exchange::ExchangeKind;
use crate::ids::QueueId;
use crate::policy::PolicyScope;

/// A command is quick if it touches at most this many queues, bindings of a queue, or policies.
const QUICK_OBJECTS_MAX: usize = 32;

impl Topology {
    /// Whether a command is sure to touch only a few objects. This covers the life of a temporary queue.
    #[must_use]
    pub fn is_quick(&self, command: &Command) -> bool {
        match command {
            Command::CheckQueue { .. } => true,
            Command::DeclareQueue { vhost, .. } => self.vhosts.get(vhost.as_str()).is_none_or(|vhost| {
                let scopes = [PolicyScope::User, PolicyScope::Operator].map(|it| vhost.policies.in_scope(it));
                scopes.iter().all(|policies| policies.iter().nth(QUICK_OBJECTS_MAX).is_none())
            }),
            Command::Bind { vhost, source, .. } => {
                self.exchange(vhost, source).is_none_or(|it| is_plain(it.kind))
            }
            Command::MqttSession(command) => {
                let SessionCommand { vhost, client_id, action, .. } = &**command;
                let count = match action {
                    SessionAction::Subscribe(subscriptions) => subscriptions.len(),
                    SessionAction::Unsubscribe(filters) => filters.len(),
                    _ => self.vhosts.get(vhost.as_str()).map_or(0, |vhost| {
                        vhost.sessions.subscriptions_of(client_id).take(QUICK_OBJECTS_MAX + 1).count()
                    }),
                };
                count <= QUICK_OBJECTS_MAX
            }
            Command::DeleteQueueById { id } => self.is_quickly_deleted(*id),
            Command::DeleteExclusiveQueues { owner } => {
                let mut queues = self.queues.exclusive_queues_of(*owner).enumerate();
                queues.all(|(index, id)| index < QUICK_OBJECTS_MAX && self.is_quickly_deleted(id))
            }
            _ => false,
        }
    }

    /// Whether a queue has only a few bindings, and its deletion cannot delete an exchange too.
    #[must_use]
    pub fn is_quickly_deleted(&self, id: QueueId) -> bool {
        let Some(queue) = self.queue_by_id(id) else { return true };
        let Some(vhost) = self.vhosts.get(&queue.vhost) else { return true };
        let Ok((hop, _)) = vhost.destination(&Destination::Queue(queue.name.to_string())) else {
            return false;
        };
        let bindings = vhost.bindings.range(Binding::first_to(hop)..).take_while(|it| it.destination == hop);
        let mut sources = bindings.map(|binding| vhost.exchanges.get(binding.source)).enumerate();
        sources
            .all(|(index, source)| index < QUICK_OBJECTS_MAX && is_plain(source.kind) && !source.auto_delete)
    }
}

/// Whether a binding of such an exchange is added and removed without touching the others.
fn is_plain(kind: ExchangeKind) -> bool {
    matches!(kind, ExchangeKind::Direct | ExchangeKind::Fanout | ExchangeKind::Topic)
}
