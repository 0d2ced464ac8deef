//! Permission checks for exchanges and queues. The HTTP API uses the same permissions as AMQP.

use amq_protocol::types::{AMQPValue, FieldTable};
use warren_broker::arguments::CHECK_QUEUE;
use warren_broker::rights::Right;
use warren_broker::topology::{Destination, without_line_breaks};
use warren_server::{Control, ObjectKind, Place};

use crate::http::{ApiError, Caller};

/// Queue argument with the dead-letter exchange.
const DEAD_LETTER_EXCHANGE: &str = "x-dead-letter-exchange";
/// Exchange argument with the alternate exchange.
const ALTERNATE_EXCHANGE: &str = "alternate-exchange";

/// The permissions of one user in one virtual host.
pub(super) struct Rights<'a> {
    control: Control,
    vhost: &'a str,
}

impl<'a> Rights<'a> {
    pub(super) fn new(caller: &Caller, vhost: &'a str) -> Self {
        Self { control: caller.control.clone(), vhost }
    }

    fn check(&self, right: Right, kind: ObjectKind, name: &str) -> Result<(), ApiError> {
        Ok(self.control.authorize(right, kind, self.vhost, name)?)
    }

    /// Checks the permission to delete an exchange.
    pub(super) fn configure_exchange(&self, name: &str) -> Result<(), ApiError> {
        self.check(Right::Configure, ObjectKind::Exchange, name)
    }

    /// Checks the permission to declare an exchange. An alternate exchange also needs read access to the
    /// exchange and write access to the alternate exchange.
    pub(super) fn declare_exchange(
        &self,
        name: &str,
        kind: &str,
        arguments: &FieldTable,
    ) -> Result<(), ApiError> {
        self.configure_exchange(name)?;
        let cleaned = without_line_breaks(name);
        let check_messages =
            || self.control.check_messages(self.vhost, Place::new_exchange(&cleaned, kind, arguments));
        if arguments.contains_key(CHECK_QUEUE) {
            // Checks are copies of half messages, and are published through the default exchange.
            check_messages()?;
            self.check(Right::Write, ObjectKind::Exchange, "")?;
        }
        let Some(alternate) = text(arguments, ALTERNATE_EXCHANGE) else { return Ok(()) };
        check_messages()?;
        self.check(Right::Write, ObjectKind::Exchange, &alternate)
    }

    /// Checks the permission to delete a queue.
    pub(super) fn configure_queue(&self, name: &str) -> Result<(), ApiError> {
        self.check(Right::Configure, ObjectKind::Queue, name)
    }

    /// Checks the permission to declare a queue. A dead-letter exchange also needs read access to the queue
    /// and write access to the exchange.
    pub(super) fn declare_queue(&self, name: &str, arguments: &FieldTable) -> Result<(), ApiError> {
        self.configure_queue(name)?;
        let Some(exchange) = text(arguments, DEAD_LETTER_EXCHANGE) else { return Ok(()) };
        self.check(Right::Read, ObjectKind::Queue, name)?;
        self.check(Right::Write, ObjectKind::Exchange, &exchange)
    }

    /// Checks the permission to purge a queue.
    pub(super) fn read_queue(&self, name: &str) -> Result<(), ApiError> {
        Ok(self.control.check_messages(self.vhost, Place::Queue(name))?)
    }

    /// Checks the permission to create or delete a binding with this key.
    pub(super) fn bind(&self, source: &str, destination: &Destination, key: &str) -> Result<(), ApiError> {
        let kind = match destination {
            Destination::Queue(_) => ObjectKind::Queue,
            Destination::Exchange(_) => ObjectKind::Exchange,
        };
        self.check(Right::Write, kind, destination.name())?;
        Ok(self.control.check_messages(self.vhost, Place::Binding(&without_line_breaks(source), key))?)
    }
}

fn text(arguments: &FieldTable, name: &str) -> Option<String> {
    match arguments.inner().get(name)? {
        AMQPValue::LongString(text) => Some(String::from_utf8_lossy(text.as_bytes()).into_owned()),
        _ => None,
    }
}
