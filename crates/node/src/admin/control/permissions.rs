//! Permission checks for operators. The rules are those of AMQP clients.

use warren_core::broker::rights::Right;
use warren_core::broker::topology::without_line_breaks;

use super::{Control, ControlError};
use crate::clients::auth::{self, ObjectKind, VhostAccess};

impl Control {
    /// Checks this user's permission for a queue or an exchange, which need not exist.
    ///
    /// # Errors
    /// Fails with the error that a client would get.
    pub fn authorize(
        &self,
        right: Right,
        kind: ObjectKind,
        vhost: &str,
        name: &str,
    ) -> Result<(), ControlError> {
        let access = VhostAccess::of(&self.identity, vhost, &self.shared.topology());
        let name = &without_line_breaks(name);
        if access.allows(right, name) {
            return Ok(());
        }
        Err(ControlError::Refused(auth::access_refused(right, kind, name, vhost, &self.identity.name).text))
    }

    /// Checks this user's permission for a routing key of an exchange.
    ///
    /// # Errors
    /// Fails with the error that a client would get.
    pub fn authorize_key(
        &self,
        right: Right,
        vhost: &str,
        exchange: &str,
        key: &str,
    ) -> Result<(), ControlError> {
        let topology = self.shared.topology();
        let access = VhostAccess::of(&self.identity, vhost, &topology);
        let exchange = without_line_breaks(exchange);
        Ok(access.check_key(&topology, right, vhost, &exchange, key, &self.identity.name)?)
    }
}
