//! Data directories that earlier releases have written; see `docs/internals/formats.md`.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the archive of a `node` or a `cluster` with this cluster version.
pub(crate) fn archive(kind: &str, version: u16) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/data/{version}/{kind}.tar.gz"))
}

/// Returns whether a test must create this archive with the program under test.
pub(crate) fn is_requested(archive: &Path) -> bool {
    !archive.exists() && std::env::var_os("WARREN_WRITE_FIXTURES").is_some()
}

/// Packs the data directories in `dir`.
pub(crate) fn pack(dir: &Path, archive: &Path) {
    let script = "mkdir -p \"${0%/*}\" && tar --numeric-owner --exclude 'LOG*' -czf \"$0\" *data";
    run(script, dir, archive);
}

/// Replaces the data directories in `dir`.
pub(crate) fn unpack(archive: &Path, dir: &Path) {
    run("rm -rf *data && tar -xmzf \"$0\"", dir, archive);
}

fn run(script: &str, dir: &Path, archive: &Path) {
    let status = Command::new("sh").args(["-c", script]).arg(archive).current_dir(dir).status();
    assert!(status.expect("sh runs").success(), "{}: {script}", archive.display());
}
