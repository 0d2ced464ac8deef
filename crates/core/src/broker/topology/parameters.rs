//! Global parameters: named JSON values for users and tools (RabbitMQ: Runtime Parameters). The broker stores
//! them and does not interpret them.

use std::collections::BTreeMap;

use crate::protocol::error::{AmqpError, not_found};

use super::{Change, Outcome, Row};

/// JSON values by name.
#[derive(Debug, Default)]
pub(super) struct Parameters(BTreeMap<String, String>);

impl Parameters {
    /// Sets a parameter; `None` deletes it.
    pub(super) fn put(&mut self, name: String, value: Option<String>) -> Result<Outcome, AmqpError> {
        let Some(value) = value else {
            let missing = || not_found(format!("no global parameter '{name}'"));
            let value = self.0.remove(&name).ok_or_else(missing)?;
            return Ok(Outcome::of([Change::delete(&Row::Parameter { name, value })]));
        };
        let created = self.0.insert(name.clone(), value.clone()).is_none();
        Ok(Outcome { created, ..Outcome::of([Change::Put(Row::Parameter { name, value })]) })
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}
