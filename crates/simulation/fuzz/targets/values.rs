//! Values that users choose. One that is accepted must survive being stored, restored and exported.

use std::collections::BTreeMap;

use amq_protocol::types::{AMQPValue, FieldTable};
use futures_util::FutureExt;
use warren_broker::arguments::QueueSettings;
use warren_broker::codec;
use warren_broker::ids::MailboxLayout;
use warren_broker::policy::{Pattern, Policy, PolicyScope, PolicySpec};
use warren_broker::shovel::{Component, Definition, ParameterSpec, ShovelSettings, hide_passwords};
use warren_broker::topology::{Change, Command, Row, Topology};
use warren_config::Config;
use warren_management::definitions::{dry_run, export_with_passwords};
use warren_protocol::properties::{self, Edit, Properties};
use warren_protocol::{json, table, uri};

/// The content header of a message. The broker's own headers must not make it invalid.
pub(super) fn properties(header: &[u8]) {
    let Ok(parsed) = Properties::parse(header) else { return };
    assert_eq!(Properties::parse(&properties::encode_header(0, &parsed)).unwrap(), parsed);
    let mut added = Vec::new();
    table::put_field(&mut added, b"x-added", &AMQPValue::Boolean(true));
    let changed = properties::replace_headers(header, |name| name.starts_with(b"x-"), &added).unwrap();
    assert!(table::find(Properties::parse(&changed).unwrap().headers.unwrap(), b"x-added").is_some());
    let edit = Edit { headers: None, drop_expiration: true, reply_to: Some(b"other") };
    let changed = properties::rewrite(header, &edit).unwrap();
    let expected = Properties { expiration: None, reply_to: Some(b"other"), ..parsed };
    assert_eq!(Properties::parse(&changed).unwrap(), expected);
    if let Ok(headers) = table::to_field_table(parsed.headers.unwrap_or_default()) {
        check_table(&headers);
        let _ = json::table_to_json(&headers);
    }
}

/// Compares bytes, because a table with a NaN is not equal to itself.
fn check_table(fields: &FieldTable) {
    let raw = table::from_field_table(fields);
    assert_eq!(table::from_field_table(&table::to_field_table(&raw).unwrap()), raw);
}

/// A JSON object as the arguments of a queue, as a policy, as an upstream, and as a shovel.
pub(super) fn json(input: &[u8]) {
    let Ok(value) = serde_json::from_slice(input) else { return };
    if let Ok(fields) = json::table_from_json(&value) {
        check_table(&fields);
        assert_eq!(json::table_from_json(&json::table_to_json(&fields)).unwrap(), fields);
        let _ = QueueSettings::parse(&fields, "q", "/");
        let spec = PolicySpec { definition: fields.clone(), ..PolicySpec::default() };
        if Policy::new("p", PolicyScope::Operator, spec).is_ok() {
            let _ = QueueSettings::from_arguments_and_policy(&FieldTable::default(), &fields);
        }
    }
    let spec = ParameterSpec { definition: value.to_string(), owner: None };
    for component in [Component::Upstream, Component::UpstreamSet] {
        drop(Definition::parse(component, "/", "u", &spec));
    }
    let Ok(shovel) = ShovelSettings::parse(&value) else { return };
    let _ = hide_passwords(&value.to_string());
    for address in shovel.source.uris.iter().chain(&shovel.destination.uris) {
        let _ = uri::with_vhost(&uri::hide_password(&address.to_string()), "v");
    }
}

/// A pattern of a policy in the first line, and a name in the second one.
pub(super) fn pattern(input: &[u8]) {
    let Some((text, name)) = str::from_utf8(input).ok().and_then(|lines| lines.split_once('\n')) else {
        return;
    };
    if let Ok(pattern) = Pattern::new(text.to_owned()) {
        let _ = pattern.try_match(name);
    }
}

/// Commands as the nodes exchange them. A restart must restore the topology from the rows that they have written.
pub(super) fn topology(mut input: &[u8]) {
    let layout = MailboxLayout::single_node(2);
    let (mut topology, mut stored) = (Topology::new(layout), BTreeMap::new());
    let commands = std::iter::from_fn(|| codec::decode_first::<Command>(1, &mut input).ok());
    for command in [Command::CreateVhost { name: "/".to_owned() }].into_iter().chain(commands) {
        let outcome = topology.check_request(&command, 1 << 20).and_then(|()| topology.apply(command));
        for change in outcome.map(|outcome| outcome.changes).unwrap_or_default() {
            match change {
                Change::Put(row) => stored.insert(row.key().0, row.value()),
                Change::Delete(key) => stored.remove(&key.0),
            };
        }
    }
    let rows = stored.iter().map(|(key, value)| Row::decode(key, value).unwrap());
    let restored = Topology::restore(layout, rows).unwrap();
    let encoded = |topology: &Topology| -> Vec<_> {
        topology.rows().iter().map(|row| (row.key().0, row.value())).collect()
    };
    assert!(encoded(&restored) == encoded(&topology), "{:?} became {:?}", topology.rows(), restored.rows());
}

/// A definitions file. Its export must be a file that gives the same definitions again.
pub(super) fn definitions(input: &[u8]) {
    let layout = MailboxLayout::single_node(2);
    let import = |file| {
        let mut topology = Topology::new(layout);
        topology.apply(Command::CreateVhost { name: "/".to_owned() }).unwrap();
        dry_run(&mut topology, &file, None).now_or_never().unwrap().ok()?;
        let stored = |row: &Row| Row::decode(&row.key().0, &row.value()).unwrap();
        Some(export_with_passwords(&Topology::restore(layout, topology.rows().iter().map(stored)).unwrap()))
    };
    let Some(exported) = serde_json::from_slice(input).ok().and_then(import) else { return };
    assert_eq!(import(exported.clone()), Some(exported));
}

/// A configuration file.
pub(super) fn configuration(input: &[u8]) {
    // Without a disk, the file takes no time.
    let file =
        tempfile::NamedTempFile::new_in("/dev/shm").or_else(|_| tempfile::NamedTempFile::new()).unwrap();
    std::fs::write(file.path(), input).unwrap();
    match Config::load_with_overlays(Some(file.path()), &[]) {
        Ok((_, effective)) => drop(effective.to_toml().parse::<toml::Table>().unwrap()),
        Err(error) => drop(error.to_string()),
    }
}
