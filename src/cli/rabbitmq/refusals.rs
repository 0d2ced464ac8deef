//! Settings of RabbitMQ that Warren does not have and must not ignore, because the broker would admit more clients than
//! the operator wanted, or because each node of a cluster would run alone with a part of the messages.

use super::GUIDE;
use super::conf::{Entries, Entry, is_below};
use super::node_name;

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

/// Fails for the first entry that must not be ignored.
pub(super) fn check(entries: &Entries) -> Result<(), String> {
    let found = entries.iter().find_map(|entry| Some((entry, reason(entry, entries)?)));
    found.map_or(Ok(()), |(entry, reason)| Err(refusal(&entry.describe(), reason)))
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
        // Only the list of nodes in the file can be known to have no other node.
        ("cluster_formation.peer_discovery_backend", method) if !method.ends_with("classic_config") => {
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
                "Warren loads definitions only from files, and would create the default user instead of theirs",
                GUIDE,
            )
        }
        ("ssl_options.crl_check", check) if check != "false" => {
            ("Warren would accept revoked certificates", USERS)
        }
        _ if is("ssl_options.verify_fun") => ("Warren cannot run this check of certificates", USERS),
        (key, "true") if is_http && key.ends_with(".fail_if_no_peer_cert") => {
            ("Warren does not ask HTTP clients for certificates", USERS)
        }
        ("mqtt.ssl_cert_client_id_from", _) => {
            ("Warren does not compare the client ID with the certificate", "docs/reference/mqtt.md")
        }
        ("stomp.default_topic_exchange", name) if name != "amq.topic" => {
            ("Warren sends /topic/KEY to amq.topic; use /exchange/NAME/KEY", "docs/reference/stomp.md")
        }
        ("prometheus.authentication.enabled", "true") => ("Warren's metrics need no login", "SECURITY.md"),
        _ => return None,
    })
}

fn refusal(setting: &str, (reason, document): (&str, &str)) -> String {
    format!("the setting {setting} cannot be translated and must not be ignored: {reason}. See {document}")
}
