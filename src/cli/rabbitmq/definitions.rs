//! Stops the start if an object of the definitions cannot be imported, as RabbitMQ does. The broker would otherwise look
//! healthy without a shovel or a policy.
//!
//! The files are tried on an empty broker, and not on the stored data. Suppose that a node is down, or that a tenant has
//! used up the queue limit of a vhost. Importing a correct file then fails for some queues, and if that stopped the start,
//! no node could restart. Such failures are only logged.

use serde_json::{Value, json};
use warren_broker::ids::MailboxLayout;
use warren_broker::topology::Topology;
use warren_config::Config;
use warren_management::definitions::dry_run;

use super::REFERENCE;
use super::refusals::{is_waived, waiver};

/// The name under which the operator waives this check.
const WAIVED_NAME: &str = "failed_definitions";

/// Fails for the first object of the files that a new broker could not import.
pub(crate) async fn check(config: &Config, files: &[Value]) -> Result<(), String> {
    if files.is_empty() || is_waived(WAIVED_NAME) {
        return Ok(());
    }
    let defaults = json!({
        "vhosts": [{"name": config.security.default_vhost}],
        "users": [{"name": config.security.default_user, "password_hash": "", "tags": "administrator"}],
    });
    let empty = Topology::restore(MailboxLayout::single_node(1), std::iter::empty());
    let mut topology = empty.map_err(|error| error.to_string())?;
    for mut file in std::iter::once(defaults).chain(files.iter().cloned()) {
        if let Some(queue_type) = config.node.default_queue_type {
            set_default_queue_type(&mut file, queue_type);
        }
        let report = dry_run(&mut topology, &file, None).await?;
        // RabbitMQ ignores unknown sections too, so people use them for comments.
        if let Some(failure) = report.failed().find(|object| object.kind != "section") {
            return Err(format!(
                "the definitions cannot be imported completely: {failure}. Correct the definitions, or set {} to start \
                 without the objects that fail. See {REFERENCE}",
                waiver(&[WAIVED_NAME])
            ));
        }
    }
    Ok(())
}

/// Gives the configured queue type to each vhost that has none, as a running node does when it creates the vhost.
fn set_default_queue_type(file: &mut Value, queue_type: &str) {
    const KEY: &str = "default_queue_type";
    let has_type = |fields: &Value| fields[KEY].as_str().is_some_and(|name| name != "undefined");
    for vhost in file.get_mut("vhosts").and_then(Value::as_array_mut).into_iter().flatten() {
        if vhost.is_object() && !has_type(vhost) && !has_type(&vhost["metadata"]) {
            vhost[KEY] = queue_type.into();
        }
    }
}
