//! Global parameters: named JSON values for users and tools (RabbitMQ: Runtime Parameters). The broker stores
//! them and does not interpret them.

use crate::protocol::error::AmqpError;
use crate::protocol::reply_code::ReplyCode;

use super::{Change, Outcome, Row, Topology};

impl Topology {
    /// Sets a parameter to a JSON value; `None` deletes it.
    pub(super) fn put_parameter(
        &mut self,
        name: String,
        value: Option<String>,
    ) -> Result<Outcome, AmqpError> {
        let Some(value) = value else {
            let value = self.parameters.remove(&name).ok_or_else(|| no_parameter(&name))?;
            let changes = vec![Change::delete(&Row::Parameter { name, value })];
            return Ok(Outcome { changes, ..Outcome::default() });
        };
        let created = self.parameters.insert(name.clone(), value.clone()).is_none();
        let changes = vec![Change::Put(Row::Parameter { name, value })];
        Ok(Outcome { created, changes, ..Outcome::default() })
    }

    /// Returns the JSON value of a global parameter.
    #[must_use]
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(String::as_str)
    }

    /// Returns all global parameters with their JSON values, sorted by name.
    pub fn parameters(&self) -> impl Iterator<Item = (&str, &str)> {
        self.parameters.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

fn no_parameter(name: &str) -> AmqpError {
    AmqpError::channel(ReplyCode::NotFound, format!("no global parameter '{name}'"))
}
