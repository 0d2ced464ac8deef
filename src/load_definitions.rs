//! Imports the definitions file named in the configuration at each start.

use serde_json::Value;

use warren::config::Config;
use warren::management::definitions::{self, Mode};
use warren::node::{Control, Node};

/// Reads the definitions before the node starts, so that an invalid file fails before a new node creates its
/// first user.
pub(crate) fn read(config: &Config) -> Result<Option<Value>, String> {
    config.load_definitions.as_deref().map(definitions::read).transpose()
}

/// Returns whether the file contains users. If it does not, a new node creates its default user before the
/// import, which may be interrupted.
pub(crate) fn has_users(file: Option<&Value>) -> bool {
    let users = file.and_then(|file| file.get("users")?.as_array());
    users.is_some_and(|users| !users.is_empty())
}

/// Imports the definitions. A single node finishes the import before it accepts clients. A cluster node may
/// have to wait for other nodes first, so it imports in the background.
pub(crate) async fn load(node: &Node, config: &Config, file: Option<Value>) -> Result<(), String> {
    let Some(file) = file else { return Ok(()) };
    let (control, is_new) = (node.control(), node.is_new());
    if config.cluster.is_none() {
        return import_into(&control, &file, is_new).await;
    }
    #[expect(
        clippy::disallowed_methods,
        reason = "the import waits for other nodes while this node already serves clients"
    )]
    tokio::spawn(async move {
        control.cluster().wait_for_majority().await;
        if let Err(error) = import_into(&control, &file, is_new).await {
            tracing::error!(error, "importing the definitions failed");
        }
    });
    Ok(())
}

/// Imports the definitions. A new node creates its default user if no user of the file could be imported;
/// otherwise no user could log in.
async fn import_into(control: &Control, file: &Value, is_new: bool) -> Result<(), String> {
    tracing::info!("importing the definitions of management.load_definitions");
    let report = definitions::import(control, file, None, Mode::Import).await?;
    for object in report.with_reason() {
        tracing::warn!("{object}");
    }
    tracing::info!(counts = ?report.counts, "definitions imported");
    if is_new {
        control.create_default_user().await.map_err(|error| error.to_string())?;
    }
    Ok(())
}
