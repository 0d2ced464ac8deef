//! The shovels, federation upstreams and upstream sets of all vhosts.

use std::collections::BTreeSet;
use std::sync::Arc;

use warren_protocol::error::{AmqpError, not_found, precondition_failed};

use super::{Change, Outcome, Row};
use crate::maps::PersistentSortedMap;
use crate::shovel::{Component, DeleteAfter, ParameterSpec, Shovel, VhostParameter};

/// Parameters by component, vhost and name.
#[derive(Clone, Debug, Default)]
pub(super) struct VhostParameters(PersistentSortedMap<(Component, String, String), Arc<VhostParameter>>);

impl VhostParameters {
    pub(super) fn get(&self, component: Component, vhost: &str, name: &str) -> Option<&VhostParameter> {
        self.0.get(&(component, vhost.to_owned(), name.to_owned())).map(Arc::as_ref)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &VhostParameter> {
        self.0.values().map(Arc::as_ref)
    }

    pub(super) fn of_vhost<'a>(
        &'a self,
        component: Component,
        vhost: &'a str,
    ) -> impl Iterator<Item = &'a VhostParameter> {
        let following = self.0.range((component, vhost.to_owned(), String::new())..);
        following
            .map(|(_, parameter)| &**parameter)
            .take_while(move |it| (it.component(), it.vhost()) == (component, vhost))
    }

    pub(super) fn shovels(&self) -> impl Iterator<Item = &Arc<Shovel>> {
        self.iter().filter_map(VhostParameter::shovel)
    }

    /// Applies [`Command::PutVhostParameter`](super::Command::PutVhostParameter).
    pub(super) fn put(
        &mut self,
        component: Component,
        vhost: &str,
        name: &str,
        spec: Option<ParameterSpec>,
        expected: Option<&ParameterSpec>,
    ) -> Result<Outcome, AmqpError> {
        let missing = || not_found(format!("no {} '{name}' in vhost '{vhost}'", component.name()));
        let key = (component, vhost.to_owned(), name.to_owned());
        let previous = self.0.get(&key).map(Arc::as_ref);
        if expected.is_some() && previous.map(VhostParameter::spec) != expected {
            return Err(missing());
        }
        let Some(spec) = spec else {
            let deleted = row(previous.ok_or_else(missing)?);
            self.0.remove_mut(&key);
            return Ok(Outcome::of_deleted([deleted]));
        };
        let parameter =
            VhostParameter::new(component, vhost, name, spec, previous).map_err(precondition_failed)?;
        parameter.shovel().into_iter().try_for_each(|shovel| self.refuse_circle(shovel))?;
        let outcome = Outcome::of_put(row(&parameter), previous.is_none());
        self.0.insert_mut(key, Arc::new(parameter));
        Ok(outcome)
    }

    /// Refuses a shovel that would close a circle of queues, in which messages would move at full speed without end.
    fn refuse_circle(&self, new: &Shovel) -> Result<(), AmqpError> {
        let Some((source, destination)) = endless_link(new) else { return Ok(()) };
        let others = self.shovels().filter(|other| other.id() != new.id());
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
            "shovel '{}' would move the messages of queue '{}' in an endless loop: choose another \
             destination, delete a shovel that leads back, or set src-delete-after",
            new.name(),
            source.1
        )))
    }

    /// Deletes the parameters of a vhost.
    pub(super) fn remove_vhost(&mut self, vhost: &str) -> Vec<Change> {
        let before = self.0.clone();
        let deleted = before.iter().filter(|((_, of, _), _)| of == vhost);
        let delete = |(key, parameter): (_, &Arc<VhostParameter>)| {
            self.0.remove_mut(key);
            Change::delete(row(parameter))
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

pub(super) fn row(parameter: &VhostParameter) -> Row {
    Row::VhostParameter {
        component: parameter.component(),
        vhost: parameter.vhost().to_owned(),
        name: parameter.name().to_owned(),
        spec: parameter.spec().clone(),
    }
}
