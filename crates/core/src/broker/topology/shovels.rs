//! The shovels of all vhosts.

use std::sync::Arc;

use super::errors::precondition_failed;
use super::{Change, Outcome, Row, Topology};
use crate::broker::shovel::{Shovel, ShovelSpec};
use crate::protocol::error::AmqpError;
use crate::protocol::reply_code::ReplyCode;

impl Topology {
    /// Applies [`Command::PutShovel`](super::Command::PutShovel).
    pub(super) fn put_shovel(
        &mut self,
        vhost: &str,
        name: &str,
        spec: Option<ShovelSpec>,
        expected: Option<&ShovelSpec>,
    ) -> Result<Outcome, AmqpError> {
        self.vhost(vhost)?;
        let missing =
            || AmqpError::channel(ReplyCode::NotFound, format!("no shovel '{name}' in vhost '{vhost}'"));
        let key = (vhost.to_owned(), name.to_owned());
        let previous = self.shovels.get(&key).map(Arc::as_ref);
        if expected.is_some() && previous.map(Shovel::spec) != expected {
            return Err(missing());
        }
        let Some(spec) = spec else {
            let deleted = self.shovels.remove(&key).ok_or_else(missing)?;
            return Ok(Outcome { changes: vec![Change::delete(&row(&deleted))], ..Outcome::default() });
        };
        let shovel = Arc::new(Shovel::new(vhost, name, spec, previous).map_err(precondition_failed)?);
        let changes = vec![Change::Put(row(&shovel))];
        Ok(Outcome { created: self.shovels.insert(key, shovel).is_none(), changes, ..Outcome::default() })
    }

    /// Deletes the shovels of a vhost.
    pub(super) fn remove_shovels(&mut self, vhost: &str) -> Vec<Change> {
        let deleted = self.shovels().filter(|shovel| shovel.vhost() == vhost);
        let changes = deleted.map(|shovel| Change::delete(&row(shovel))).collect();
        self.shovels.retain(|_, shovel| shovel.vhost() != vhost);
        changes
    }

    /// Returns a shovel. Each command creates a new allocation, even for an equal definition.
    #[must_use]
    pub fn shovel(&self, vhost: &str, name: &str) -> Option<&Arc<Shovel>> {
        self.shovels.get(&(vhost.to_owned(), name.to_owned()))
    }

    /// Returns all shovels, sorted by vhost and name.
    pub fn shovels(&self) -> impl Iterator<Item = &Arc<Shovel>> {
        self.shovels.values()
    }
}

pub(super) fn row(shovel: &Arc<Shovel>) -> Row {
    Row::Shovel {
        vhost: shovel.vhost().to_owned(),
        name: shovel.name().to_owned(),
        spec: shovel.spec().clone(),
    }
}
