//! Libraries that replace functions of the C library in a broker.

use std::process::Command;

use tempfile::TempDir;

/// Compiles a library with the C compiler that the build needs too. Returns its directory.
pub(crate) fn compile(source: &str) -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("library.c"), source).expect("a file");
    let arguments = ["-shared", "-fPIC", "-o", "library.so", "library.c", "-ldl"];
    let status = Command::new("cc").args(arguments).current_dir(dir.path()).status();
    assert!(status.expect("cc runs").success(), "the library does not compile");
    dir
}

/// Returns the environment variable with which a process uses the library.
pub(crate) fn variable(dir: &TempDir) -> (&'static str, String) {
    ("LD_PRELOAD", dir.path().join("library.so").display().to_string())
}
