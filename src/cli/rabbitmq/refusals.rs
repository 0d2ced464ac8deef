//! Stops the start for each setting of RabbitMQ that is neither translated nor [harmless](super::harmless). A broker that
//! ignored it might look healthy while messages go astray, or admit more clients than the operator wanted.

use super::conf::{Entries, Entry, is_below};
use super::harmless::is_harmless;
use super::{GUIDE, REFERENCE, env_file, node_name};
use crate::cli::access::variable;

/// The variable with the settings that the operator allows Warren to ignore, separated by commas.
const IGNORE_VARIABLE: &str = "WARREN_IGNORE_RABBITMQ_SETTINGS";

/// Keys for the number of replicas of a quorum queue. Up to Warren's default of 3, a queue gets at least that number.
const REPLICAS: [&str; 3] = [
    "quorum_queue.initial_cluster_size",
    "quorum_queue.continuous_membership_reconciliation.target_group_size",
    "quorum_cluster_size",
];
const NODES: &str = "cluster_formation.classic_config.nodes";
const USERS: &str = "docs/guides/operating.md";
const BACKENDS: (&str, &str) =
    ("Warren checks logins against its own users, or by tokens with [security.oauth2]", USERS);
const OAUTH2: (&str, &str) = ("Warren checks tokens with the settings of [security.oauth2]", USERS);
const CLUSTER: (&str, &str) =
    ("each node would run alone; Warren's nodes find each other by cluster.seeds", "docs/guides/clusters.md");
const PERMISSIONS: (&str, &str) = (
    "the default user is always an administrator with all permissions; define other users in a definitions file",
    GUIDE,
);

/// The variable that admits clients without a login.
const ANONYMOUS_VARIABLE: &str = "WARREN_SECURITY__ANONYMOUS_USER";

/// Whether the operator allows Warren to ignore a key that it would refuse.
pub(super) fn is_waived(key: &str) -> bool {
    let names = variable(IGNORE_VARIABLE).unwrap_or_default();
    names.split([',', ' ']).any(|name| is_below(key, name.trim_end_matches(".*")))
}

/// Fails for the first entry for which Warren has another way, unless it is waived. Removes and returns the waived ones, so
/// that they are not translated.
pub(super) fn check(entries: &mut Entries) -> Result<Vec<Entry>, String> {
    let mut waived = Vec::new();
    for (entry, (reason, document)) in
        entries.iter().filter_map(|entry| Some((entry, reason(entry, entries)?)))
    {
        if !is_waived(entry.key()) {
            let (setting, waiver) = (entry.describe(), waiver(&[family(entry)]));
            return Err(format!(
                "the setting {setting} cannot be translated: {reason}. Remove it, or set {waiver} to start without it. \
                 See {document}"
            ));
        }
        waived.push(entry.clone());
    }
    waived.iter().for_each(|entry| entries.remove_below(entry.key()));
    Ok(waived)
}

/// Fails unless all entries that the translation has left are harmless or waived.
pub(super) fn check_untranslated(entries: &Entries) -> Result<(), String> {
    let mut refused: Vec<_> =
        entries.iter().filter(|entry| !is_harmless(entry) && !is_waived(entry.key())).collect();
    refused.dedup_by_key(|entry| family(entry).to_owned());
    if refused.is_empty() {
        return Ok(());
    }
    Err(format!(
        "Warren cannot translate these settings, and messages or access may depend on them: {}. Remove them, or set {} \
         to start without them. See {REFERENCE}",
        refused.iter().map(|entry| entry.describe()).collect::<Vec<_>>().join(", "),
        waiver(&refused.into_iter().map(family).collect::<Vec<_>>())
    ))
}

/// Returns the first two parts of a key, because one shovel or one policy consists of many entries.
fn family(entry: &Entry) -> &str {
    let key = entry.key();
    key.match_indices('.').nth(1).map_or(key, |(end, _)| &key[..end])
}

/// Returns the assignment that waives these keys too.
pub(super) fn waiver(keys: &[&str]) -> String {
    let all: Vec<_> =
        variable(IGNORE_VARIABLE).into_iter().chain(keys.iter().map(ToString::to_string)).collect();
    format!("{IGNORE_VARIABLE}={}", all.join(","))
}

/// Returns why an entry is refused, and the document that explains Warren's way.
fn reason(entry: &Entry, entries: &Entries) -> Option<(&'static str, &'static str)> {
    let is = |prefix| is_below(entry.key(), prefix);
    let is_password = |entry: &Entry| ["PLAIN", "AMQPLAIN"].contains(&entry.value());
    let is_http = is("management") || is("prometheus") || is("web_stomp") || is("web_mqtt");
    Some(match (entry.key(), entry.value()) {
        (_, "internal" | "rabbit_auth_backend_internal") if is("auth_backends") => return None,
        _ if is("auth_backends") => BACKENDS,
        _ if is("auth_oauth2") => OAUTH2,
        // Whether other methods find other nodes is unknown, unless the size is given, as by the Kubernetes operator.
        ("cluster_formation.peer_discovery_backend", method)
            if !method.ends_with("classic_config")
                && entries
                    .get("cluster_formation.target_cluster_size_hint")
                    .is_none_or(|it| it.value() != "1") =>
        {
            CLUSTER
        }
        (_, node)
            if is(NODES)
                && (!node_name::means(node, &node_name::configured())
                    || entries.below(NODES).any(|other| other.value() != node)) =>
        {
            CLUSTER
        }
        _ if is("auth_mechanisms") && !entries.below("auth_mechanisms").any(is_password) => {
            ("Warren always accepts passwords; to prevent their use, create users without one", USERS)
        }
        (key, count) if REPLICAS.contains(&key) && !["1", "2", "3"].contains(&count) => (
            "queues may get only three replicas; in a cluster, set cluster.replicas instead",
            "docs/guides/clusters.md",
        ),
        ("-config", _) => ("Warren does not read this file; move its settings to advanced.config", REFERENCE),
        (env_file::NAME, _) => (
            "Warren does not run shell code, and reads the file only if all lines have the form NAME=VALUE",
            REFERENCE,
        ),
        ("log.exchange.formatter", "json")
            if entries.get("log.exchange").is_some_and(|it| it.value() == "true") =>
        {
            ("Warren publishes log lines in the format of its own log, which logging.format selects", USERS)
        }
        ("default_user_tags.administrator", "false") => PERMISSIONS,
        (_, pattern) if is("default_permissions") && ![".*", "^.*", "^.*$"].contains(&pattern) => PERMISSIONS,
        ("default_pass", password) if password.starts_with("encrypted:") => {
            ("Warren cannot decrypt the password; use security.default_password_file", GUIDE)
        }
        ("default_user" | "default_vhost" | "ssl_options.password", value)
            if value.starts_with("encrypted:") =>
        {
            ("Warren cannot decrypt the value; set it through a variable", GUIDE)
        }
        ("definitions.import_backend", backend)
            if !backend.ends_with("local_filesystem") && backend != "local" =>
        {
            (
                "Warren loads definitions only from files, and would create the default user instead of \
                 the users in the definitions",
                GUIDE,
            )
        }
        (key, check) if key.ends_with(".crl_check") && check != "false" && !is("log") && !is("syslog") => {
            ("Warren would accept revoked certificates", USERS)
        }
        (key, _) if key.ends_with("tcp_listen_options.ip") => {
            ("Warren would listen on other addresses too; add the address to the listener instead", REFERENCE)
        }
        _ if is("ssl_options.verify_fun")
            || is("ssl_options.sni_hosts")
            || is("ssl_options.partial_chain") =>
        {
            ("Warren cannot run this check of certificates", USERS)
        }
        (key, "true") if is_http && key.ends_with(".fail_if_no_peer_cert") => {
            ("Warren does not ask HTTP clients for certificates", USERS)
        }
        ("mqtt.ssl_cert_client_id_from", _) => {
            ("Warren does not compare the client ID with the certificate", "docs/guides/mqtt.md")
        }
        ("mqtt.allow_anonymous", "true")
        | ("anonymous_login_user" | "stomp.default_user" | "stomp.default_user.login", _)
            if entry.value() != "none" && variable(ANONYMOUS_VARIABLE).is_none() =>
        {
            (
                "clients without a login would be refused; admit them with WARREN_SECURITY__ANONYMOUS_USER=NAME",
                REFERENCE,
            )
        }
        ("mqtt.allow_anonymous", "false") | ("anonymous_login_user", "none")
            if variable(ANONYMOUS_VARIABLE).is_some() =>
        {
            ("WARREN_SECURITY__ANONYMOUS_USER admits clients without a login in all protocols", REFERENCE)
        }
        ("log.exchange", "true") if entries.get("default_vhost").is_some_and(|it| it.value() != "/") => {
            ("Warren publishes its log only in the vhost /, and not in the default vhost", USERS)
        }
        ("stomp.default_topic_exchange", name) if name != "amq.topic" => {
            ("Warren sends /topic/KEY to amq.topic; use /exchange/NAME/KEY", "docs/guides/stomp.md")
        }
        _ if is("rabbitmq_shovel.shovels") => {
            ("Warren runs only dynamic shovels; add this one to the definitions", "docs/guides/shovels.md")
        }
        (key, _) if key.ends_with("data_dir") || key == "mnesia.dir" => {
            ("Warren keeps all messages in one directory; set it with WARREN_NODE__DATA_DIR", GUIDE)
        }
        (key, "true") if key.ends_with("proxy_protocol") => {
            ("Warren accepts PROXY headers only from the addresses in proxy_protocol.trusted", USERS)
        }
        ("prometheus.authentication.enabled", "true") => ("Warren's metrics need no login", "SECURITY.md"),
        _ => return None,
    })
}
