//! Settings of RabbitMQ that Warren does not have and must not ignore, because the broker would admit more clients than
//! the operator wanted, or because each node of a cluster would run alone with a part of the messages.

use super::GUIDE;
use super::conf::{Entries, Entry, is_below};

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
    let is_http = is("management") || is("prometheus");
    Some(match (entry.key(), entry.value()) {
        (_, "internal" | "rabbit_auth_backend_internal") if is("auth_backends") => return None,
        _ if is("auth_backends") => BACKENDS,
        _ if is("auth_oauth2") => OAUTH2,
        _ if is("cluster_formation") => CLUSTER,
        _ if is("auth_mechanisms") && !entries.below("auth_mechanisms").any(is_password) => {
            ("Warren always accepts passwords; to prevent their use, create users without one", USERS)
        }
        ("default_user_tags.administrator", "false") => PERMISSIONS,
        (_, pattern) if is("default_permissions") && ![".*", "^.*", "^.*$"].contains(&pattern) => PERMISSIONS,
        ("default_pass", password) if password.starts_with("encrypted:") => {
            ("Warren cannot decrypt the password; use security.default_password_file", GUIDE)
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
        (key, "true") if is_http && key.ends_with(".fail_if_no_peer_cert") => {
            ("Warren does not ask HTTP clients for certificates", USERS)
        }
        ("prometheus.authentication.enabled", "true") => ("Warren's metrics need no login", "SECURITY.md"),
        _ => return None,
    })
}

/// Fails if Erlang terms, which Warren does not interpret, mention a setting that must not be ignored. `source` names
/// their file or variable.
pub(super) fn check_erlang(source: &str, terms: &str) -> Result<(), String> {
    const MOVE: (&str, &str) =
        ("Warren does not read Erlang terms; write this setting into rabbitmq.conf", GUIDE);
    let mut rest = terms;
    let is_in_word = |c: char| c.is_alphanumeric() || c == '_';
    while let Some(start) = rest.find(is_in_word) {
        let word;
        rest = &rest[start..];
        (word, rest) = rest.split_at(rest.find(|c| !is_in_word(c)).unwrap_or(rest.len()));
        // The value up to the end of its list, without the signs that only enclose or separate texts.
        let list = || {
            rest.split(']')
                .next()
                .unwrap_or_default()
                .replace(|c: char| c.is_whitespace() || "[<>\"'\\,".contains(c), "")
        };
        let text = || rest.split(|c| !is_in_word(c)).find(|next| !next.is_empty());
        let reason = match word {
            "rabbit_auth_backend_internal" => continue,
            backend if backend.starts_with("rabbit_auth_backend_") => BACKENDS,
            "rabbitmq_auth_backend_oauth2" => OAUTH2,
            "cluster_formation" | "cluster_nodes" => CLUSTER,
            "default_permissions" if list() != ".*.*.*" => PERMISSIONS,
            "default_user" | "default_pass" if text() != Some("guest") => MOVE,
            "loopback_users" if !list().is_empty() && text() != Some("none") => MOVE,
            "auth_mechanisms" if !list().contains("PLAIN") => MOVE,
            "tcp_listeners" if !is_public(&list()) => MOVE,
            "ssl_options" => MOVE,
            _ => continue,
        };
        return Err(refusal(&format!("{word} ({source})"), reason));
    }
    Ok(())
}

/// Returns whether `tcp_listeners` opens a port on all addresses, as Warren does by default. Otherwise ignoring the
/// setting would open the broker to more machines. `listeners` has no quotes and commas: `[5672]` arrives as `5672`, and
/// `[{"0.0.0.0", 5672}]` as `{0.0.0.05672}`.
fn is_public(listeners: &str) -> bool {
    listeners.starts_with(|c: char| c.is_ascii_digit()) || listeners.contains("{0.0.0.0")
}

fn refusal(setting: &str, (reason, document): (&str, &str)) -> String {
    format!("the setting {setting} cannot be translated and must not be ignored: {reason}. See {document}")
}
