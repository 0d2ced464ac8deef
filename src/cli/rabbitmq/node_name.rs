//! The name of the node as RabbitMQ forms it, such as `rabbit@mq1`. Scripts search for it in the status, and pass it to `-n`.
//!
//! Unlike in RabbitMQ, the data of a single node does not depend on its name, so a container may get a new host name.

use super::env_file::EnvFile;

pub(super) const VARIABLE: &str = "RABBITMQ_NODENAME";

const DEFAULT_PREFIX: &str = "rabbit";
/// The longest value of `node.name`.
const NAME_BYTES_MAX: usize = 64;

/// Returns the name that `rabbitmq-server` has with the variables of this process.
pub(super) fn configured() -> String {
    let given = EnvFile::read().ok().and_then(|mut file| file.take(VARIABLE).ok()?);
    let (prefix, host) = split(given.as_deref().unwrap_or(DEFAULT_PREFIX));
    let machine = host_name();
    let host = host.unwrap_or_else(|| without_domain(&machine));
    // The domain of a pod in Kubernetes is often too long.
    let host = if prefix.len() + host.len() < NAME_BYTES_MAX { host } else { without_domain(host) };
    let name = format!("{prefix}@{host}");
    name.chars().filter(|c| c.is_ascii_alphanumeric() || "._-@".contains(*c)).take(NAME_BYTES_MAX).collect()
}

/// Returns whether `name` means the node on this machine whose name is `own`. A node whose name has no `@`, such as
/// `node1`, also counts as `rabbit@node1`, and as `rabbit`, which tools pass by default.
pub(super) fn means(name: &str, own: &str) -> bool {
    let (own_prefix, own_host) = own.split_once('@').unwrap_or((DEFAULT_PREFIX, own));
    let (prefix, host) = split(name);
    let is_here = |host: &str| {
        // One of the two may have the domain.
        let is_same =
            |other: &str| [host, without_domain(host)].contains(&other) || without_domain(other) == host;
        ["localhost", "127.0.0.1", own_host, &host_name()].into_iter().any(is_same)
    };
    name == own || prefix == own_prefix && host.is_none_or(is_here)
}

/// Returns the parts before and after the `@`. A name from an Erlang term has quotes.
fn split(name: &str) -> (&str, Option<&str>) {
    let name = name.trim_matches(['\'', '"']);
    name.split_once('@').map_or((name, None), |(prefix, host)| (prefix, Some(host)))
}

fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname");
    name.map_or_else(|_| "localhost".to_owned(), |name| name.trim().to_owned())
}

fn without_domain(host: &str) -> &str {
    host.split('.').next().unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_means_only_one_node() {
        for (own, same, others) in [
            (
                "rabbit@mq",
                ["rabbit", "'rabbit@mq.example'", "rabbit@localhost"],
                ["hare", "hare@mq", "rabbit@mq2"],
            ),
            (
                "hare@mq.example",
                ["hare", "hare@mq", "hare@127.0.0.1"],
                ["rabbit", "rabbit@mq", "hare@mq.other"],
            ),
            ("node1", ["node1", "rabbit", "rabbit@node1"], ["node3", "rabbit@node3", "hare"]),
        ] {
            assert_eq!(same.map(|name| means(name, own)), [true; 3], "{own}");
            assert_eq!(others.map(|name| means(name, own)), [false; 3], "{own}");
        }
    }
}
