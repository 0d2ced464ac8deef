//! Permission checks for operators. The rules are those of AMQP clients.

use warren_broker::rights::Right;
use warren_broker::topology::without_line_breaks;
use warren_node::clients::auth::{self, ObjectKind, Place, Reader, VhostAccess};

use super::{Control, ControlError};

impl Control {
    /// Checks this user's permission for a queue or an exchange, which need not exist. Access to messages is decided by
    /// [`Self::check_messages`] instead.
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

    /// Checks that this user may read the messages in a place, and their parts.
    ///
    /// # Errors
    /// Fails with the error that a client would get.
    pub fn check_messages(&self, vhost: &str, place: Place<'_>) -> Result<(), ControlError> {
        Ok(Reader::operator(&self.identity).check(&self.shared.topology(), vhost, place)?)
    }

    /// Returns whether [`Self::check_messages`] passes.
    #[must_use]
    pub fn may_read(&self, vhost: &str, place: Place<'_>) -> bool {
        self.check_messages(vhost, place).is_ok()
    }
}
