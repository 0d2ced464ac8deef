//! Permission checks for searches and jobs. They run on the node that gets a request, and again on the node that leads
//! the queue before each page, so that a job ends when its user loses a permission.

use warren_broker::queue::Operation;
use warren_broker::rights::Right;
use warren_broker::topology::Topology;
use warren_node::clients::auth::{Identity, ObjectKind, Place, Reader, VhostAccess, access_refused};

use super::handle::control_error;
use super::requests::{JobAction, JobSpec, MessageSource, QueueName, TransferDestination};
use crate::admin::control::ControlError;

impl QueueName {
    /// Returns the place of all messages of this source together.
    pub(super) fn place(&self) -> Place<'_> {
        match self.source {
            MessageSource::Queue => Place::Queue(&self.queue),
            MessageSource::Delayed | MessageSource::Transactions => Place::Exchange(&self.queue, None),
            MessageSource::Undeliverable | MessageSource::AtLeastOnce | MessageSource::Retained => {
                Place::Anywhere
            }
        }
    }
}

impl JobSpec {
    /// Returns whether the job needs the permission to read its messages. Publishers may delete and release delayed messages
    /// without it, but not select them by their content: the counts of a dry run would answer any question about a body.
    pub(super) fn reads_messages(&self) -> bool {
        !matches!(self.name.source, MessageSource::Delayed | MessageSource::Transactions)
            || self.action.destination().is_some()
            || self.filter.examines_content()
    }
}

/// The permissions of a user, as of one topology.
pub(super) struct Permissions<'a> {
    identity: &'a Identity,
    topology: &'a Topology,
}

impl<'a> Permissions<'a> {
    pub(super) fn of(identity: &'a Identity, topology: &'a Topology) -> Self {
        Self { identity, topology }
    }

    /// Checks that the user may begin to read a source. In exchanges and among undeliverable messages, permissions differ
    /// from one message to the next, and [`super::selection::Selection`] checks each of them.
    pub(super) fn check_source(&self, name: &QueueName) -> Result<(), ControlError> {
        match name.source {
            MessageSource::Queue | MessageSource::Retained => {
                let reader = Reader::operator(self.identity);
                reader.check(self.topology, &name.vhost, name.place()).map_err(|error| control_error(&error))
            }
            MessageSource::Delayed | MessageSource::Transactions => self.check_right(Right::Read, name),
            MessageSource::Undeliverable | MessageSource::AtLeastOnce => Ok(()),
        }
    }

    /// The names of groups, tenants and producers are parts of messages. Those of a stream's consumers are not.
    pub(super) fn check_operation(
        &self,
        name: &QueueName,
        operation: &Operation,
    ) -> Result<(), ControlError> {
        match operation {
            Operation::Offsets => Ok(()),
            // Exchanges have only counts.
            Operation::Statistics if name.source != MessageSource::Queue => Ok(()),
            Operation::Statistics
            | Operation::Locate { .. }
            | Operation::SetOffset(..)
            | Operation::Groups(_)
            | Operation::Tenants(_)
            | Operation::Producers(_)
            | Operation::Producer(_)
            | Operation::ReleaseRetries(_) => self.check_source(name),
            Operation::ForgetProducer(_) | Operation::Forecast(_) => self.check_right(Right::Configure, name),
            Operation::Cancel(_)
            | Operation::Commit(_)
            | Operation::Rollback(_)
            | Operation::Reschedule(..)
            | Operation::PrepareMove(_)
            | Operation::Check(_) => self.check_right(Right::Write, name),
        }
    }

    /// Checks that the user may take the job's messages, and publish to its destination.
    pub(super) fn check_job(&self, spec: &JobSpec) -> Result<(), ControlError> {
        if matches!(spec.name.source, MessageSource::Delayed | MessageSource::Transactions) {
            self.check_right(Right::Write, &spec.name)?;
        }
        if spec.reads_messages() {
            self.check_source(&spec.name)?;
        }
        match &spec.action {
            // Each message of a retry has its own destination, which the job checks.
            JobAction::Delete | JobAction::Release | JobAction::Retry | JobAction::AutomaticRetry => Ok(()),
            JobAction::Move(to) | JobAction::Copy(to) => self.check_publish(&spec.name.vhost, to),
        }
    }

    fn access(&self, vhost: &str) -> VhostAccess {
        VhostAccess::of(self.identity, vhost, self.topology)
    }

    fn check_right(&self, right: Right, name: &QueueName) -> Result<(), ControlError> {
        let kind = if name.source == MessageSource::Queue { ObjectKind::Queue } else { ObjectKind::Exchange };
        self.check_name(right, kind, &name.vhost, &name.queue)
    }

    fn check_name(
        &self,
        right: Right,
        kind: ObjectKind,
        vhost: &str,
        name: &str,
    ) -> Result<(), ControlError> {
        if self.access(vhost).allows(right, name) {
            return Ok(());
        }
        Err(access_refused(right, kind, name, vhost, &self.identity.name).into())
    }

    fn check_publish(&self, vhost: &str, destination: &TransferDestination) -> Result<(), ControlError> {
        let may_write = |exchange| self.check_name(Right::Write, ObjectKind::Exchange, vhost, exchange);
        match destination {
            // Published through the default exchange.
            TransferDestination::Queue(_) | TransferDestination::FirstDeathQueue => may_write(""),
            TransferDestination::Exchange(exchange, Some(key)) => {
                may_write(exchange)?;
                let user = &self.identity.name;
                Ok(self.access(vhost).check_key(self.topology, Right::Write, vhost, exchange, key, user)?)
            }
            TransferDestination::Exchange(exchange, None) | TransferDestination::DelayOver(exchange) => {
                may_write(exchange)?;
                self.check_write_all_keys(vhost, exchange)
            }
            TransferDestination::FirstDeathExchange => self.check_write_all_exchanges(vhost),
        }
    }

    /// Requires access to all routing keys, because the messages keep theirs and these are not checked one by
    /// one. Administrators can grant themselves all permissions, so they pass this check and the next one.
    fn check_write_all_keys(&self, vhost: &str, exchange: &str) -> Result<(), ControlError> {
        if self.access(vhost).allows_every_key(self.topology, vhost, exchange)
            || self.identity.is_administrator(self.topology)
        {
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
        if self.access(vhost).allows_every_exchange() || self.identity.is_administrator(self.topology) {
            return Ok(());
        }
        Err(ControlError::Invalid(format!(
            "write access to all exchanges in vhost '{vhost}' refused for user '{}': return the messages to \
             their queue instead (\"to\": \"queue\")",
            self.identity.name
        )))
    }
}
