//! Selects and changes the objects of an export for a backup or a restore.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use warren_broker::shovel::Component;
use warren_broker::topology::CLUSTER_NAME;
use warren_server::BackupSource;

use super::Selection;
use crate::cli::output::items;

/// The sections whose objects an import would overwrite. Other objects stay as they are if they exist.
const OVERWRITTEN: [&str; 7] =
    ["vhosts", "users", "permissions", "topic_permissions", "parameters", "global_parameters", "policies"];

/// Keeps the objects for which `keeps` returns true. It gets the name of the section too.
fn retain(definitions: &mut Value, mut keeps: impl FnMut(&str, &Value) -> bool) {
    for (section, objects) in definitions.as_object_mut().into_iter().flatten() {
        objects
            .as_array_mut()
            .into_iter()
            .for_each(|objects| objects.retain(|object| keeps(section, object)));
    }
}

fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}

/// Returns whether an object starts to move messages by itself: a shovel, or the upstream of federation links.
pub(super) fn is_shovel_or_upstream(section: &str, object: &Value) -> bool {
    section == "parameters" && Component::of_json(object).is_some()
}

pub(super) fn vhosts(definitions: &Value) -> Vec<String> {
    items(&definitions["vhosts"]).iter().map(|vhost| text(vhost, "name").to_owned()).collect()
}

/// Removes transient queues, and everything that the options do not select.
pub(super) fn select(definitions: &mut Value, selection: &Selection) {
    let is_selected = |queue: &&Value| queue["durable"] == true && selection.has_name(text(queue, "name"));
    let key = |object: &Value, field| (text(object, "vhost").to_owned(), text(object, field).to_owned());
    let queues: BTreeSet<_> =
        items(&definitions["queues"]).iter().filter(is_selected).map(|queue| key(queue, "name")).collect();
    retain(definitions, |section, object| match section {
        "users" | "global_parameters" => selection.vhost.is_none(),
        "vhosts" => selection.has_vhost(text(object, "name")),
        _ if !selection.has_vhost(text(object, "vhost")) => false,
        "queues" => queues.contains(&key(object, "name")),
        "bindings" if object["destination_type"] == "queue" => queues.contains(&key(object, "destination")),
        // A shovel would declare its queues, with other arguments than they had.
        _ => selection.queues.is_none() || !is_shovel_or_upstream(section, object),
    });
}

/// Moves all objects to another vhost. They must belong to one.
pub(super) fn rename_vhost(definitions: &mut Value, vhost: &str) {
    retain(definitions, |section, _| !["users", "global_parameters"].contains(&section));
    for (section, objects) in definitions.as_object_mut().into_iter().flatten() {
        let field = if section == "vhosts" { "name" } else { "vhost" };
        let objects = objects.as_array_mut().into_iter().flatten();
        objects.filter_map(|object| object.get_mut(field)).for_each(|name| *name = json!(vhost));
    }
}

/// Returns the values by which an import finds the object that it overwrites. Other fields must not count, or a file
/// could add one to pass its object off as a new one.
fn identity(section: &str, object: &Value) -> Vec<String> {
    let (section, fields): (_, &[&str]) = match section {
        "permissions" => (section, &["vhost", "user"]),
        "topic_permissions" => (section, &["vhost", "user", "exchange"]),
        "parameters" if object["component"] != "policy" => (section, &["vhost", "name", "component"]),
        "parameters" | "policies" => ("policies", &["vhost", "name"]),
        _ => (section, &["name"]),
    };
    [section].into_iter().chain(fields.iter().map(|field| text(object, field))).map(str::to_owned).collect()
}

/// Removes the objects that would overwrite those of the broker, and the permissions of users that would not exist.
/// Restoring one queue must not reset passwords and policies to those of last week.
pub(super) fn keep_missing(definitions: &mut Value, existing: &Value) {
    let keys_of =
        |section: &'static str| items(&existing[section]).iter().map(move |object| identity(section, object));
    let keys: BTreeSet<_> = OVERWRITTEN.into_iter().flat_map(keys_of).collect();
    let users = items(&existing["users"]).iter().chain(items(&definitions["users"]));
    let users: BTreeSet<_> = users.map(|user| text(user, "name").to_owned()).collect();
    retain(definitions, |section, object| {
        !keys.contains(&identity(section, object))
            && (!section.ends_with("permissions") || users.contains(text(object, "user")))
    });
}

/// Removes and returns the objects for which `is_taken` returns true.
pub(super) fn take(definitions: &mut Value, is_taken: impl Fn(&str, &Value) -> bool) -> Value {
    let mut taken = definitions.clone();
    retain(&mut taken, &is_taken);
    retain(definitions, |section, object| !is_taken(section, object));
    taken
}

/// Returns the name of the cluster that was backed up, and removes the parameter with which an import would set that name.
pub(super) fn take_cluster_name(definitions: &mut Value) -> Option<String> {
    let taken =
        take(definitions, |section, object| section == "global_parameters" && object["name"] == CLUSTER_NAME);
    let parameter = taken["global_parameters"][0]["value"].as_str();
    parameter.or_else(|| definitions["original_cluster_name"].as_str()).map(str::to_owned)
}

pub(super) fn set_cluster_name(definitions: &mut Value, name: &str) {
    let parameters = definitions.get_mut("global_parameters").and_then(Value::as_array_mut);
    parameters.into_iter().for_each(|all| all.push(json!({"name": CLUSTER_NAME, "value": name})));
}

/// Marks the streams among these sources as restored, so that no new message gets an offset of their originals.
pub(super) fn reserve_offsets<'s>(
    definitions: &mut Value,
    existing: &Value,
    sources: impl Iterator<Item = &'s BackupSource>,
) {
    let streams = sources.filter(|source| source.is_stream);
    let streams: BTreeMap<_, _> =
        streams.map(|it| ((&*it.name.vhost, &*it.name.queue), it.next_offset)).collect();
    let existing: BTreeMap<_, _> = items(&existing["queues"])
        .iter()
        .map(|queue| ((text(queue, "vhost"), text(queue, "name")), queue))
        .collect();
    for queue in definitions.get_mut("queues").and_then(Value::as_array_mut).into_iter().flatten() {
        let key = (text(queue, "vhost"), text(queue, "name"));
        let (Some(&next_offset), existing) =
            (streams.get(&key), existing.get(&key).map(|it| Value::clone(it)))
        else {
            continue;
        };
        // The import would skip a stream that exists with other arguments, and its mark with it.
        *queue = existing.unwrap_or_else(|| queue.take());
        // The original may have given the next offset away after the backup.
        queue["restored_below"] = json!(next_offset.saturating_add(1));
    }
}

/// Removes the bindings to the streams among these sources, and returns them by vhost.
pub(super) fn take_stream_bindings<'s>(
    definitions: &mut Value,
    sources: impl Iterator<Item = &'s BackupSource>,
) -> BTreeMap<String, Vec<Value>> {
    let streams = sources.filter(|source| source.is_stream);
    let streams: BTreeSet<_> = streams.map(|source| (&*source.name.vhost, &*source.name.queue)).collect();
    let mut taken = BTreeMap::<_, Vec<_>>::new();
    retain(definitions, |section, object| {
        let (vhost, destination) = (text(object, "vhost"), text(object, "destination"));
        let is_taken = section == "bindings"
            && object["destination_type"] == "queue"
            && streams.contains(&(vhost, destination));
        if is_taken {
            taken.entry(vhost.to_owned()).or_default().push(object.clone());
        }
        !is_taken
    });
    taken
}

/// Whether an object is the password or a permission of this user.
pub(super) fn is_of_user(section: &str, object: &Value, user: &str) -> bool {
    section == "users" && object["name"] == user || section.ends_with("permissions") && object["user"] == user
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_fields_do_not_make_an_existing_object_new() {
        let existing = json!({
            "users": [{"name": "u"}],
            "vhosts": [{"name": "t"}],
            "permissions": [{"vhost": "t", "user": "u"}],
            "policies": [{"vhost": "t", "name": "p"}],
        });
        let mut file = json!({
            "vhosts": [{"name": "t", "user": "x"}],
            "permissions": [{"vhost": "t", "user": "u", "name": "x"}],
            "parameters": [{"vhost": "t", "name": "p", "component": "policy"}],
        });
        keep_missing(&mut file, &existing);
        assert_eq!(file, json!({"vhosts": [], "permissions": [], "parameters": []}));
    }
}
