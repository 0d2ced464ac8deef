//! Tells an operator what a change of a queue's arguments would do, before it is made.

use serde::Serialize;
use warren_broker::exchange::Steps;
use warren_broker::queue::{BacklogLimits, Forecast};
use warren_broker::readable::{count, duration};
use warren_broker::topology::{Alteration, ArgumentChange, QueueEntry, Topology};

use super::{Control, ControlError};
use crate::admin::findings::FindingKind;

/// Limit for the search for a queue behind the dead-letter exchange.
const ROUTE_STEPS_MAX: usize = 100_000;

/// The effects of a change of a queue's arguments. `openapi.json` describes the fields.
#[derive(Clone, Debug, Serialize)]
pub struct AlterationPreview {
    pub changes: Vec<ArgumentChange>,
    /// The numbers are unknown if the queue does not respond.
    pub messages_expired: Option<u64>,
    pub messages_dropped: Option<u64>,
    pub notes: Vec<String>,
    pub loss: Option<String>,
}

impl AlterationPreview {
    /// Checks that the change discards no messages, or that the operator has confirmed the loss.
    ///
    /// # Errors
    /// Describes the loss, and how to confirm it.
    pub fn check_loss(&self, is_confirmed: bool) -> Result<(), ControlError> {
        let Some(loss) = self.loss.as_ref().filter(|_| !is_confirmed) else { return Ok(()) };
        let text = format!(
            "{loss} Nothing was changed. To accept the loss, add --discard-messages (in the HTTP API, discard_messages)."
        );
        Err(if self.messages_expired.is_some() {
            ControlError::Invalid(text)
        } else {
            ControlError::Unavailable(text)
        })
    }

    /// Adds a note about the clients that are refused once a queue forgets its previous arguments.
    pub async fn name_outdated_clients(&mut self, control: &Control, queue: &QueueEntry) {
        let findings = control.statistics().findings().await.into_iter().filter(|it| {
            it.kind == FindingKind::PreviousArguments
                && (it.object.vhost.as_deref(), &*it.object.name) == (Some(&*queue.vhost), &*queue.name)
        });
        let note =
            "These clients still declare the arguments from before the last change, and will be refused";
        self.notes.extend(findings.map(|finding| format!("{note}: {}", finding.evidence)));
    }

    /// Finds the effects of a change. `topology` has the routes of the queue's dead letters.
    pub async fn new(control: &Control, topology: &Topology, alteration: &Alteration) -> Self {
        let Alteration { before, after } = alteration;
        let (old, new) = (&before.settings, &after.settings);
        let limits = BacklogLimits::tightened(old, new);
        let is_stricter = limits != BacklogLimits::default();
        let obstacle = dead_letter_obstacle(topology, after);
        let loses_route = obstacle.is_some()
            && old.dead_letter_exchange.is_some()
            && (&old.dead_letter_exchange, &old.dead_letter_routing_key)
                != (&new.dead_letter_exchange, &new.dead_letter_routing_key);
        let expires_ms = new.expires_ms.filter(|ms| old.expires_ms.is_none_or(|old_ms| *ms < old_ms));
        let forecast = match is_stricter || loses_route || expires_ms.is_some() {
            true => control.messages().forecast(before, limits).await,
            false => Ok(Forecast::default()),
        };
        let mut notes = alteration.overriding_policies();
        let known = before.ineffective_settings();
        notes.extend(
            after.ineffective_settings().iter().filter(|it| !known.contains(it)).map(ToString::to_string),
        );
        // Without a route, the obstacle matters only if the change makes messages leave, or touches the route.
        let obstacle = obstacle
            .filter(|_| is_stricter || old.dead_letter_exchange != new.dead_letter_exchange || loses_route);
        notes.extend(obstacle.iter().map(|reason| {
            format!("Messages that expire or are dropped reach no other queue, because {reason}.")
        }));
        if obstacle.is_none()
            && new.dead_letter_routing_key.is_none()
            && forecast.as_ref().is_ok_and(|it| it.expired + it.dropped > 0)
        {
            let note = "These dead letters keep their routing keys. Check with `warren route` that the dead-letter exchange \
                        routes them to another queue; otherwise they become undeliverable.";
            notes.push(note.to_owned());
        }
        let loss = match (&forecast, &obstacle, expires_ms) {
            (Ok(it), Some(reason), _) if it.expired + it.dropped > 0 => Some(format!(
                "This change discards {} immediately, because {reason}.",
                count(it.expired + it.dropped, "message")
            )),
            (Ok(it), Some(reason), _) if it.endangered > 0 => Some(format!(
                "This change discards {} if consumers requeue their unacknowledged messages, because \
                 {reason}.",
                count(it.endangered, "message")
            )),
            (Ok(it), Some(reason), _) if loses_route && it.messages > 0 => Some(format!(
                "The queue has {}. After this change, those that expire or are rejected are no longer dead-lettered, \
                 because {reason}.",
                count(it.messages, "message")
            )),
            (Ok(it), _, Some(ms)) if !it.has_consumers && it.messages > 0 => Some(format!(
                "The queue has no consumers. After this change, it is deleted with its {} unless it is used within {}.",
                count(it.messages, "message"),
                duration(ms)
            )),
            (Err(error), ..) if obstacle.is_some() || expires_ms.is_some() => {
                Some(format!("This change may discard messages, and they cannot be counted now: {error}."))
            }
            _ => None,
        };
        let (messages_expired, messages_dropped) = forecast.ok().map(|it| (it.expired, it.dropped)).unzip();
        Self { changes: alteration.changes(), messages_expired, messages_dropped, notes, loss }
    }
}

/// Returns why the messages that a queue removes by itself reach no other queue.
fn dead_letter_obstacle(topology: &Topology, queue: &QueueEntry) -> Option<String> {
    let Some(exchange) = queue.settings.dead_letter_exchange.as_deref() else {
        let reason = if queue.settings.is_stream() {
            "a stream has no dead letters"
        } else {
            "the queue has no dead-letter exchange"
        };
        return Some(reason.to_owned());
    };
    let key = queue.settings.dead_letter_routing_key.as_deref();
    let targets = topology.reachable_queues(&queue.vhost, exchange, key, &Steps::new(ROUTE_STEPS_MAX))?;
    targets
        .iter()
        .all(|target| target.name == queue.name)
        .then(|| format!("the dead-letter exchange '{exchange}' has no route to another queue"))
}
