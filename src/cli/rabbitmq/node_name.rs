//! Recognises RabbitMQ's name of the node on this machine, such as `rabbit@mq1`. Warren's nodes have names of their own.

use super::env_file::EnvFile;

/// Returns whether RabbitMQ could have this name here. A name without `@` is always on this machine.
pub(super) fn is_own_node(name: &str) -> bool {
    let name = name.trim_matches(['\'', '"']);
    let Some((_, host)) = name.split_once('@') else { return true };
    let own_host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    // One of the two may have the domain.
    let is_long_form = |long: &str, short: &str| long.split('.').next() == Some(short);
    let own_name = || EnvFile::read().ok()?.take("RABBITMQ_NODENAME").ok()?;
    ["localhost", "127.0.0.1", own_host.trim()].contains(&host)
        || is_long_form(host, own_host.trim())
        || is_long_form(own_host.trim(), host)
        || own_name().is_some_and(|own| own == name)
}
