//! Permission checks for searches and jobs.

use warren_core::broker::rights::Right;

use super::{ControlError, Messages};
use crate::admin::message_jobs::filter::MessageFilter;
use crate::admin::message_jobs::job_request::{
    JobAction, JobSpec, MessageSource, QueueName, TransferDestination,
};
use crate::clients::auth::{ObjectKind, Requester, VhostAccess};

/// Users with this tag can grant themselves all permissions, so they pass the stricter checks.
const ADMINISTRATOR_TAG: &str = "administrator";

impl Messages {
    /// Checks a right for the queue or exchange that has the messages. Undeliverable messages are checked one by one,
    /// see [`Self::restrict`].
    pub(super) fn check_source(&self, name: &QueueName, right: Right) -> Result<(), ControlError> {
        if name.source.is_undeliverable() {
            return Ok(());
        }
        let kind = if name.source == MessageSource::Queue { ObjectKind::Queue } else { ObjectKind::Exchange };
        self.control.authorize(right, kind, &name.vhost, &name.queue)
    }

    /// Limits a filter for undeliverable messages to those that this user may read.
    pub(super) fn restrict(&self, name: &QueueName, filter: &mut MessageFilter) {
        filter.requester = name.source.is_undeliverable().then(|| Requester::of(&self.identity));
    }

    /// Checks that the user may read the job's queue and publish to its destination.
    pub(super) fn check_job(&self, spec: &JobSpec) -> Result<(), ControlError> {
        let vhost = &spec.name.vhost;
        match spec.name.source {
            MessageSource::Queue | MessageSource::Undeliverable | MessageSource::AtLeastOnce => {
                self.check_source(&spec.name, Right::Read)?;
            }
            MessageSource::Delayed | MessageSource::Transactions => {
                self.check_source(&spec.name, Right::Write)?;
            }
        }
        match &spec.action {
            // Each message of a retry has its own destination, which the job checks.
            JobAction::Delete | JobAction::Release | JobAction::Retry | JobAction::AutomaticRetry => Ok(()),
            JobAction::Move(destination) | JobAction::Copy(destination) => {
                // The user could read the messages at their destination.
                self.check_source(&spec.name, Right::Read)?;
                self.check_publish(vhost, destination)
            }
        }
    }

    fn check_publish(&self, vhost: &str, destination: &TransferDestination) -> Result<(), ControlError> {
        let may_write =
            |exchange| self.control.authorize(Right::Write, ObjectKind::Exchange, vhost, exchange);
        match destination {
            // Published through the default exchange.
            TransferDestination::Queue(_) | TransferDestination::FirstDeathQueue => may_write(""),
            TransferDestination::Exchange(exchange, Some(key)) => {
                may_write(exchange)?;
                self.control.authorize_key(Right::Write, vhost, exchange, key)
            }
            TransferDestination::Exchange(exchange, None) | TransferDestination::DelayOver(exchange) => {
                may_write(exchange)?;
                self.check_write_all_keys(vhost, exchange)
            }
            TransferDestination::FirstDeathExchange => self.check_write_all_exchanges(vhost),
        }
    }

    /// Requires access to all routing keys, because the messages keep theirs and these are not checked one by
    /// one.
    fn check_write_all_keys(&self, vhost: &str, exchange: &str) -> Result<(), ControlError> {
        let topology = self.shared.topology();
        let access = VhostAccess::of(&self.identity, vhost, &topology);
        if access.allows_every_key(&topology, vhost, exchange) || self.identity.has_tag(ADMINISTRATOR_TAG) {
            return Ok(());
        }
        Err(ControlError::Invalid(format!(
            "write access to all topics in exchange '{exchange}' in vhost '{vhost}' refused for user '{}': \
             set routing_key to replace the messages' keys",
            self.identity.name
        )))
    }

    /// Requires access to all exchanges, because the message headers name the destination and clients can
    /// forge them.
    fn check_write_all_exchanges(&self, vhost: &str) -> Result<(), ControlError> {
        let access = VhostAccess::of(&self.identity, vhost, &self.shared.topology());
        if access.allows_every_exchange() || self.identity.has_tag(ADMINISTRATOR_TAG) {
            return Ok(());
        }
        Err(ControlError::Invalid(format!(
            "write access to all exchanges in vhost '{vhost}' refused for user '{}': return the messages to \
             their queue instead (\"to\": \"queue\")",
            self.identity.name
        )))
    }
}
