//! Imports the definitions file, or the folder of them, named in the configuration at each start.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tokio::task::JoinHandle;

use warren_config::Config;
use warren_management::definitions;
use warren_server::Node;

/// Reads the definitions before the node starts, so that an invalid file fails before a new node creates its
/// first user.
pub(crate) fn read(config: &Config) -> Result<Vec<Value>, String> {
    let files = match &config.load_definitions {
        Some(folder) if folder.is_dir() => {
            let files =
                files_in(folder).map_err(|error| format!("definitions in {}: {error}", folder.display()))?;
            // Docker creates a folder if the file of a mount is missing. Importing nothing would create `guest`
            // instead of the file's users.
            if files.is_empty() && folder.extension().is_some_and(|end| end == "json") {
                return Err(format!(
                    "definitions in {}: this is an empty directory; mount the file there",
                    folder.display()
                ));
            }
            files
        }
        file => Vec::from_iter(file.clone()),
    };
    let mut files = files.iter().map(|file| definitions::read(file)).collect::<Result<Vec<_>, _>>()?;
    if config.node.is_temporary {
        // Tests log in with the name and password that the broker prints, so no file may change them.
        for users in files.iter_mut().filter_map(|file| file.get_mut("users")?.as_array_mut()) {
            users.retain(|user| user["name"] != *config.security.default_user);
        }
    }
    Ok(files)
}

/// Returns the files of a folder in the order of their names. Hidden ones are left out: editors and Kubernetes create
/// such files beside the real ones.
pub(crate) fn files_in(folder: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        // A file that cannot be examined is included, so that reading it reports the reason.
        let is_file = entry
            .path()
            .metadata()
            .map_or_else(|error| error.kind() == ErrorKind::PermissionDenied, |found| found.is_file());
        if is_file && !entry.file_name().as_encoded_bytes().starts_with(b".") {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

/// Returns whether a new node gets only the users of the files. It then has no default user even if their import fails,
/// because a mistake in a file must not open a well-known login.
pub(crate) fn replace_default_user(config: &Config, files: &[Value]) -> bool {
    let mut users = files.iter().filter_map(|file| file.get("users")?.as_array());
    !config.node.is_temporary && users.any(|users| !users.is_empty())
}

/// Starts the import, and returns when the node may accept clients: with the task, if the import continues.
pub(crate) async fn load(node: &Node, config: &Config, files: Vec<Value>) -> Option<JoinHandle<()>> {
    if files.is_empty() {
        return None;
    }
    definitions::import_at_start(node.control(), files, config).await
}
