//! `rabbitmq-plugins` and the list of enabled plugins. Warren has no plugins: what it has built in is always on.

use super::commands::Arguments;
use super::{EXIT_FAILED, EXIT_USAGE, GUIDE};
use crate::cli::error::CliError;

/// The plugins whose function Warren has built in, and those that they depend on.
const BUILT_IN: [&str; 15] = [
    "amqp_client",
    "rabbitmq_auth_backend_oauth2",
    "rabbitmq_auth_mechanism_ssl",
    "rabbitmq_consistent_hash_exchange",
    "rabbitmq_delayed_message_exchange",
    "rabbitmq_event_exchange",
    "rabbitmq_management",
    "rabbitmq_management_agent",
    "rabbitmq_message_deduplication",
    "rabbitmq_prometheus",
    "rabbitmq_random_exchange",
    "rabbitmq_recent_history_exchange",
    "rabbitmq_shovel",
    "rabbitmq_shovel_management",
    "rabbitmq_web_dispatch",
];

pub(super) fn is_built_in(plugin: &str) -> bool {
    BUILT_IN.contains(&plugin)
}

/// Returns the names in a list such as `[rabbitmq_management,rabbitmq_mqtt].`, each once.
pub(super) fn names(list: &str) -> Vec<String> {
    let words = list.split(|c: char| !c.is_alphanumeric() && c != '_');
    let mut names: Vec<_> = words.filter(|word| !word.is_empty()).map(str::to_owned).collect();
    names.sort();
    names.dedup();
    names
}

/// Runs `rabbitmq-plugins`. It needs no node, because images are built with it.
pub(super) fn run(arguments: &Arguments) -> Result<(), CliError> {
    let words = arguments.words();
    let ["enable", plugins @ ..] = words.as_slice() else { return Err(usage()) };
    if plugins.is_empty() {
        return Err(usage());
    }
    let missing: Vec<_> = plugins.iter().copied().filter(|plugin| !is_built_in(plugin)).collect();
    if !missing.is_empty() {
        let text =
            format!("this is Warren, which does not have these plugins: {}. See {GUIDE}", missing.join(", "));
        return Err(CliError::new(EXIT_FAILED, text));
    }
    arguments.print(&format!("built into Warren and always enabled: {}", plugins.join(", ")));
    Ok(())
}

fn usage() -> CliError {
    let text = format!(
        "this is Warren, where rabbitmq-plugins only accepts `enable NAME...`. These are built in and always enabled: {}",
        BUILT_IN.join(", ")
    );
    CliError::new(EXIT_USAGE, text)
}
