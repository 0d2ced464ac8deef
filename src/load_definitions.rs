//! Imports the definitions file, or the folder of them, named in the configuration at each start.

use std::path::{Path, PathBuf};

use serde_json::Value;
use tokio::task::JoinHandle;

use warren::config::Config;
use warren::management::definitions::{self, Mode};
use warren::node::{Control, Node};

/// Reads the definitions before the node starts, so that an invalid file fails before a new node creates its
/// first user.
pub(crate) fn read(config: &Config) -> Result<Vec<Value>, String> {
    let files = match &config.load_definitions {
        Some(folder) if folder.is_dir() => {
            files_in(folder).map_err(|error| format!("definitions in {}: {error}", folder.display()))?
        }
        file => Vec::from_iter(file.clone()),
    };
    files.iter().map(|file| definitions::read(file)).collect()
}

/// Returns the files of a folder in the order of their names. Hidden ones are left out: editors and Kubernetes create
/// such files beside the real ones.
pub(crate) fn files_in(folder: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if entry.path().is_file() && !entry.file_name().as_encoded_bytes().starts_with(b".") {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

/// Returns whether the files contain users. If they do not, a new node creates its default user before the
/// import, which may be interrupted.
pub(crate) fn has_users(files: &[Value]) -> bool {
    files.iter().filter_map(|file| file.get("users")?.as_array()).any(|users| !users.is_empty())
}

/// Imports the definitions. A single node finishes the import before it accepts clients. A cluster node may
/// have to wait for other nodes first, so it imports in the background, and that task is returned.
pub(crate) async fn load(
    node: &Node,
    config: &Config,
    files: Vec<Value>,
) -> Result<Option<JoinHandle<()>>, String> {
    if files.is_empty() {
        return Ok(None);
    }
    let (control, is_new) = (node.control(), node.is_new());
    if config.cluster.is_none() {
        return import_into(&control, &files, is_new).await.map(|()| None);
    }
    #[expect(
        clippy::disallowed_methods,
        reason = "the import waits for other nodes while this node already serves clients"
    )]
    let import = tokio::spawn(async move {
        control.cluster().wait_for_majority().await;
        if let Err(error) = import_into(&control, &files, is_new).await {
            tracing::error!(error, "importing the definitions failed");
        }
    });
    Ok(Some(import))
}

/// Imports the definitions. A new node creates its default user if no user of the files could be imported;
/// otherwise no user could log in.
async fn import_into(control: &Control, files: &[Value], is_new: bool) -> Result<(), String> {
    tracing::info!("importing the definitions of management.load_definitions");
    for file in files {
        let report = definitions::import(control, file, None, Mode::Import).await?;
        for object in report.with_reason() {
            tracing::warn!("{object}");
        }
        tracing::info!(counts = ?report.counts, "definitions imported");
    }
    if is_new {
        control.create_default_user().await.map_err(|error| error.to_string())?;
    }
    Ok(())
}
