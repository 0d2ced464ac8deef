//! The shovels of all vhosts.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Change, Outcome, Row};
use crate::broker::maps::PersistentSortedMap;
use crate::broker::shovel::{DeleteAfter, Shovel, ShovelSpec};
use crate::protocol::error::{AmqpError, not_found, precondition_failed};

/// Shovels by vhost and name.
#[derive(Clone, Debug, Default)]
pub(super) struct Shovels(PersistentSortedMap<(String, String), Arc<Shovel>>);

impl Shovels {
    pub(super) fn get(&self, vhost: &str, name: &str) -> Option<&Arc<Shovel>> {
        self.0.get(&(vhost.to_owned(), name.to_owned()))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Shovel>> {
        self.0.values()
    }

    /// Applies [`Command::PutShovel`](super::Command::PutShovel).
    pub(super) fn put(
        &mut self,
        vhost: &str,
        name: &str,
        spec: Option<ShovelSpec>,
        expected: Option<&ShovelSpec>,
    ) -> Result<Outcome, AmqpError> {
        let missing = || not_found(format!("no shovel '{name}' in vhost '{vhost}'"));
        let key = (vhost.to_owned(), name.to_owned());
        let previous = self.0.get(&key).map(Arc::as_ref);
        if expected.is_some() && previous.map(Shovel::spec) != expected {
            return Err(missing());
        }
        let Some(spec) = spec else {
            let deleted = self.0.get(&key).cloned().ok_or_else(missing)?;
            self.0.remove_mut(&key);
            return Ok(Outcome::of_deleted([row(&deleted)]));
        };
        let shovel = Arc::new(Shovel::new(vhost, name, spec, previous).map_err(precondition_failed)?);
        self.refuse_circle(&shovel)?;
        let outcome = Outcome::of_put(row(&shovel), previous.is_none());
        self.0.insert_mut(key, shovel);
        Ok(outcome)
    }

    /// Refuses a shovel that would close a circle of queues, in which messages would move at full speed without end.
    fn refuse_circle(&self, new: &Shovel) -> Result<(), AmqpError> {
        let Some((source, destination)) = endless_link(new) else { return Ok(()) };
        let others = self.iter().filter(|other| (other.vhost(), other.name()) != (new.vhost(), new.name()));
        let links: BTreeSet<_> = others.filter_map(|other| endless_link(other)).collect();
        let (mut reached, mut open) = (BTreeSet::from([destination]), vec![destination]);
        while let Some(queue) = open.pop() {
            let onward = links.range((queue, ("", ""))..).take_while(|(from, _)| *from == queue);
            open.extend(onward.map(|(_, to)| *to).filter(|to| reached.insert(*to)));
        }
        if !reached.contains(&source) {
            return Ok(());
        }
        Err(precondition_failed(format!(
            "shovel '{}' would move the messages of queue '{}' in a circle without end: choose another \
             destination, delete a shovel that leads back, or set src-delete-after",
            new.name(),
            source.1
        )))
    }

    /// Deletes the shovels of a vhost.
    pub(super) fn remove_vhost(&mut self, vhost: &str) -> Vec<Change> {
        let before = self.0.clone();
        let deleted = before.iter().filter(|((of, _), _)| of == vhost);
        let delete = |(key, shovel)| {
            self.0.remove_mut(key);
            Change::delete(row(shovel))
        };
        deleted.map(delete).collect()
    }
}

type VhostAndName<'a> = (&'a str, &'a str);

/// Returns the two queues of a shovel that never ends, if both are on this broker.
fn endless_link(shovel: &Shovel) -> Option<(VhostAndName<'_>, VhostAndName<'_>)> {
    let settings = shovel.settings();
    let ends = settings.source.local_queue().zip(settings.destination.local_queue());
    ends.filter(|_| settings.delete_after == DeleteAfter::Never)
}

pub(super) fn row(shovel: &Arc<Shovel>) -> Row {
    Row::Shovel {
        vhost: shovel.vhost().to_owned(),
        name: shovel.name().to_owned(),
        spec: shovel.spec().clone(),
    }
}
