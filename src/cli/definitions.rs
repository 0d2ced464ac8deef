//! `warren export` and `warren import`: definitions as a file in RabbitMQ's format.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use serde_json::Value;
use warren_broker::arguments::{SETTINGS, Setting};
use warren_management::definitions::Boundary;
use warren_protocol::uri::HIDDEN_PASSWORD;
use warren_server::rabbitmq_hash;

use super::access::{Access, Output};
use super::error::CliError;
use super::http::{ApiClient, encode_segment, reason};
use super::output::{cell_text, field_text, items, print_cells, print_json, print_line, print_warning};
use super::private_file::PrivateFile;

/// Value of `hashing_algorithm` for password hashes created by Warren.
const WARREN_HASHES: &str = "argon2";

/// The algorithm of RabbitMQ's password hashes: base64 of a salt, and of the SHA-256 digest of salt and password.
const RABBITMQ_HASHES: &str = "rabbit_password_hashing_sha256";
/// RabbitMQ's plugins that add exchange types.
const EXCHANGE_PLUGINS: [(&str, &str); 5] = [
    ("x-consistent-hash", "rabbitmq_consistent_hash_exchange"),
    ("x-delayed-message", "rabbitmq_delayed_message_exchange"),
    ("x-federation-upstream", "rabbitmq_federation"),
    ("x-modulus-hash", "rabbitmq_sharding"),
    ("x-random", "rabbitmq_random_exchange"),
];

#[derive(Args, Debug)]
pub(crate) struct Export {
    /// Output file, or - for standard output (the default)
    file: Option<PathBuf>,
    /// Export only this virtual host
    #[arg(long, short = 'V', value_name = "VHOST")]
    vhost: Option<String>,
    /// Target broker: adapt password hashes to it, and warn about objects that it cannot import
    #[arg(long = "for", value_enum, value_name = "BROKER")]
    importer: Option<Importer>,
    #[command(flatten)]
    access: Access,
}

/// A broker for which definitions are exported.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Importer {
    Rabbitmq,
}

#[derive(Args, Debug)]
pub(crate) struct Import {
    /// Input file, or - for standard input
    file: PathBuf,
    /// Import into this virtual host, and leave out definitions that affect anything outside it
    #[arg(long, short = 'V', value_name = "VHOST")]
    vhost: Option<String>,
    /// List users, permissions, shovels and problems without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Alter the existing queues whose arguments differ from the file
    #[arg(long)]
    update: bool,
    /// Alter queues even if that discards messages instead of dead-lettering them
    #[arg(long, requires = "update")]
    discard_messages: bool,
    /// List all objects, not only those that were skipped, adapted or failed
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    access: Access,
}

pub(crate) fn export(export: &Export) -> Result<(), CliError> {
    let node = export.access.client()?;
    let mut file = node.get(&definitions_path(export.vhost.as_deref()))?;
    let mut warnings = Vec::new();
    if let Some(Importer::Rabbitmq) = export.importer {
        if let Some((user, password)) = node.login() {
            replace_hash(&mut file, user, password)?;
        }
        warnings = refused_by_rabbitmq(&file);
    }
    warnings.extend(export_warnings(&file));
    warnings.iter().for_each(|warning| print_warning(warning));
    let Some(to) = export.file.as_ref().filter(|path| path.as_os_str() != "-") else {
        print_json(&file);
        return Ok(());
    };
    PrivateFile::write(to, format!("{file:#}\n").as_bytes()).map_err(|error| CliError::file(to, error))?;
    let sections = file.as_object().into_iter().flatten();
    let counts = sections.filter_map(|(name, value)| Some(format!("{} {name}", value.as_array()?.len())));
    print_line(&format!("{}: {}", to.display(), counts.collect::<Vec<_>>().join(", ")));
    Ok(())
}

/// Returns warnings about the passwords in exported definitions that another broker cannot use.
pub(super) fn export_warnings(file: &Value) -> impl Iterator<Item = String> {
    hash_warning(file).into_iter().chain(shovel_warning(file))
}

/// Returns a warning about users with Warren's password hashes. RabbitMQ imports them without an error, but
/// cannot check the hashes, so these users could not log in.
fn hash_warning(file: &Value) -> Option<String> {
    let users = items(&file["users"]).iter();
    let ours = users.filter(|user| user["hashing_algorithm"] == WARREN_HASHES);
    let names: Vec<_> = ours.map(|user| field_text(user, "name")).collect();
    (!names.is_empty()).then(|| {
        format!(
            "for RabbitMQ, these users need new passwords after the import (rabbitmqctl change_password USER), because it \
             cannot check {WARREN_HASHES} hashes: {}",
            names.join(", ")
        )
    })
}

/// Returns a warning about shovels and upstreams that another broker cannot run, because their passwords are hidden.
pub(super) fn shovel_warning(file: &Value) -> Option<String> {
    let parameters = items(&file["parameters"]).iter();
    let hidden =
        parameters.filter(|parameter| parameter.to_string().contains(&format!(":{HIDDEN_PASSWORD}@")));
    let names = hidden.map(|shovel| field_text(shovel, "name")).collect::<Vec<_>>().join(", ");
    (!names.is_empty()).then(|| {
        format!("for another broker, replace {HIDDEN_PASSWORD} by the passwords of these shovels and upstreams: {names}")
    })
}

/// Replaces the hash of the user who exports, whose password is known, by one that RabbitMQ can check.
fn replace_hash(file: &mut Value, name: &str, password: &str) -> Result<(), CliError> {
    let users = file.get_mut("users").and_then(Value::as_array_mut).into_iter().flatten();
    let mut ours = users.filter(|user| user["hashing_algorithm"] == WARREN_HASHES);
    if let Some(user) = ours.find(|user| user["name"] == name) {
        let no_salt = |error| CliError::usage(format!("cannot generate random numbers: {error}"));
        user["password_hash"] = rabbitmq_hash(password).map_err(no_salt)?.into();
        user["hashing_algorithm"] = RABBITMQ_HASHES.into();
    }
    Ok(())
}

/// Returns warnings about objects that RabbitMQ refuses or only partly supports. Its import stops at refused ones.
fn refused_by_rabbitmq(file: &Value) -> Vec<String> {
    let objects = |section: &str, is_refused: &dyn Fn(&Value) -> bool| {
        let all = items(&file[section]).iter();
        let name = |object: &Value| {
            let vhost = object.get("vhost").map(|vhost| format!(" in vhost '{}'", cell_text(vhost)));
            format!("'{}'{}", field_text(object, "name"), vhost.unwrap_or_default())
        };
        all.filter(|object| is_refused(object)).map(name).collect::<Vec<_>>().join(", ")
    };
    let plugins = EXCHANGE_PLUGINS.iter().map(|(kind, plugin)| {
        let exchanges = objects("exchanges", &|exchange| exchange["type"] == *kind);
        (format!("exchanges of the type {kind} only with the plugin {plugin}"), exchanges)
    });
    let has = |object: &Value, section: &str, prefix: &str| {
        object[section].as_object().is_some_and(|map| map.keys().any(|name| name.starts_with(prefix)))
    };
    let has_limit = |queue: &Value| queue["type"] == "classic" && has(queue, "arguments", "x-delivery-limit");
    let retries = |queue: &Value| has(queue, "arguments", "x-delayed-retry-");
    let sets_retries = |policy: &Value| has(policy, "definition", "delayed-retry-");
    // Operator policies are exported as parameters.
    let bounds_retries = |parameter: &Value| sets_retries(&parameter["value"]);
    let has_own = |object: &Value| {
        let own = SETTINGS.iter().filter(|setting| setting.is_own_argument && setting.help.is_some());
        own.filter_map(Setting::argument).any(|name| object["arguments"].get(name).is_some())
    };
    let sets_own = |policy: &Value| {
        let own = SETTINGS.iter().filter(|setting| setting.is_own_policy_key);
        own.filter_map(Setting::policy_key).any(|key| policy["definition"].get(key).is_some())
    };
    let has_transactions = |exchange: &Value| has(exchange, "arguments", "x-transaction-");
    let others = [
        ("x-delivery-limit only on quorum queues", objects("queues", &has_limit)),
        ("x-delayed-retry-... only on quorum queues since version 4.3", objects("queues", &retries)),
        ("policies with delayed-retry-... only since version 4.3", objects("policies", &sets_retries)),
        (
            "operator policies with delayed-retry-... only since version 4.3",
            objects("parameters", &bounds_retries),
        ),
        ("these queues, but ignores the arguments of Warren's own features", objects("queues", &has_own)),
        (
            "these exchanges, but ignores x-transaction-... and delivers half messages at once",
            objects("exchanges", &has_transactions),
        ),
        ("no policies with keys that only Warren has", objects("policies", &sets_own)),
    ];
    let others = others.map(|(rule, names)| (rule.to_owned(), names));
    let refused = plugins.chain(others).filter(|(_, names)| !names.is_empty());
    refused.map(|(rule, names)| format!("RabbitMQ accepts {rule}: {names}")).collect()
}

/// Reads definitions from a file, or from standard input for `-`.
pub(super) fn read_file(path: &Path) -> Result<Value, CliError> {
    let text = if path.as_os_str() == "-" {
        std::io::read_to_string(std::io::stdin())
    } else {
        std::fs::read_to_string(path)
    };
    let text = text.map_err(|error| CliError::file(path, error))?;
    // Some editors start a file with a byte order mark.
    serde_json::from_str(text.strip_prefix('\u{feff}').unwrap_or(&text))
        .map_err(|error| CliError::file(path, error))
}

pub(crate) fn import(import: &Import) -> Result<(), CliError> {
    let file = read_file(&import.file)?;
    let node = import.access.client()?;
    let Import { dry_run, update, discard_messages, .. } = import;
    let options = format!("dry_run={dry_run}&update={update}&discard_messages={discard_messages}");
    let (report, result) =
        send_with_options(&node, &file, import.vhost.as_deref().map(Boundary::Into), &options)?;
    print_report(&report, import);
    result
}

/// Imports definitions. Returns the node's report, together with an error if some objects have failed.
pub(super) fn send_import(
    node: &ApiClient,
    file: &Value,
    only: Option<Boundary<'_>>,
    dry_run: bool,
) -> Result<(Value, Result<(), CliError>), CliError> {
    send_with_options(node, file, only, &format!("dry_run={dry_run}"))
}

fn send_with_options(
    node: &ApiClient,
    file: &Value,
    only: Option<Boundary<'_>>,
    options: &str,
) -> Result<(Value, Result<(), CliError>), CliError> {
    let query = format!("report=true&{options}");
    let path = match only {
        None => format!("definitions?{query}"),
        Some(Boundary::Into(vhost)) => format!("{}?{query}", definitions_path(Some(vhost))),
        Some(Boundary::Within(vhost)) => format!("definitions?{query}&within={}", encode_segment(vhost)),
    };
    let response = node.request("POST", &path, Some(file))?;
    let report = match response.body.get("report") {
        Some(report) => report.clone(),
        None if response.status.is_success() => response.body.clone(),
        None => return Err(node.rejection("POST", &path, &response)),
    };
    if response.status.is_success() {
        return Ok((report, Ok(())));
    }
    Ok((report, Err(CliError::new(CliError::INCOMPLETE, reason(&response.body)))))
}

fn definitions_path(vhost: Option<&str>) -> String {
    vhost.map_or_else(|| "definitions".to_owned(), |vhost| format!("definitions/{}", encode_segment(vhost)))
}

/// Names an object of an import's report, with the reason for its outcome if there is one.
pub(super) fn describe_object(object: &Value) -> String {
    let [kind, vhost, name, details, reason] =
        ["kind", "vhost", "name", "details", "reason"].map(|part| field_text(object, part));
    let vhost_text = if vhost.is_empty() { String::new() } else { format!(" in vhost '{vhost}'") };
    let reason_text = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    let details_text = if details.is_empty() { String::new() } else { format!(" ({details})") };
    format!("{kind} '{name}'{vhost_text}{details_text}{reason_text}")
}

fn print_report(report: &Value, import: &Import) {
    if import.access.output == Output::Json {
        print_json(report);
        return;
    }
    let objects = items(&report["objects"]);
    let is_notable = |it: &Value| it.get("reason").is_some() || import.dry_run && it.get("details").is_some();
    for object in objects.iter().filter(|object| import.all || is_notable(object)) {
        if import.access.output == Output::Tsv {
            let parts = ["outcome", "kind", "vhost", "name", "reason", "details"]
                .map(|part| field_text(object, part));
            print_cells(&parts);
        } else {
            print_line(&format!("{:9}  {}", field_text(object, "outcome"), describe_object(object)));
        }
    }
    if import.access.output == Output::Text {
        let counts = report["counts"].as_object().into_iter().flatten();
        let counts: Vec<_> = counts.map(|(name, count)| format!("{count} {name}")).collect();
        let prefix = if import.dry_run { "dry run, nothing was changed: " } else { "" };
        print_line(&format!("{prefix}{}", counts.join(", ")));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn policies_with_keys_that_only_warren_has_are_reported() {
        let warnings =
            |key: &str| refused_by_rabbitmq(&json!({"policies": [{"name": "p", "definition": {key: 1}}]}));
        for key in [
            "delivery-rate",
            "delivery-rate-period",
            "delivery-burst",
            "max-unacked",
            "keep-undeliverable",
            "tenant-header",
            "max-producers",
            "transaction-timeout",
            "trace",
        ] {
            assert_eq!(
                warnings(key),
                ["RabbitMQ accepts no policies with keys that only Warren has: 'p'"],
                "{key}"
            );
        }
        for key in ["max-length", "delivery-limit", "member-placement-tag"] {
            assert!(warnings(key).is_empty(), "{key}");
        }
    }

    #[test]
    fn operator_policies_with_delayed_retries_are_reported() {
        let value = json!({"definition": {"delayed-retry-min": 1000}});
        let file = json!({"parameters": [{"component": "operator_policy", "name": "cap", "value": value}]});
        let expected =
            "RabbitMQ accepts operator policies with delayed-retry-... only since version 4.3: 'cap'";
        assert_eq!(refused_by_rabbitmq(&file), [expected]);
    }

    #[test]
    fn queues_with_arguments_that_only_warren_has_are_reported() {
        let queue = |name: &str, argument: &str| json!({"name": name, "arguments": {argument: 1}});
        let without_effect = queue("tagged", "x-member-placement-tag");
        let file = json!({"queues": [queue("limited", "x-max-length"), queue("slow", "x-delivery-rate"), without_effect]});
        let expected =
            "RabbitMQ accepts these queues, but ignores the arguments of Warren's own features: 'slow'";
        assert_eq!(refused_by_rabbitmq(&file), [expected]);
    }
}
