//! Kills a broker before one of its syncs. Each durable step ends with one, so a test can interrupt all steps in turn.

use tempfile::TempDir;

const LIBRARY: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdlib.h>

static atomic_int syncs;

static int count(const char *name, int file) {
    if (++syncs == atoi(getenv("KILL_AT_SYNC"))) raise(SIGKILL);
    return ((int (*)(int))dlsym(RTLD_NEXT, name))(file);
}
int fsync(int file) { return count("fsync", file); }
int fdatasync(int file) { return count("fdatasync", file); }
"#;

/// The compiled library.
pub(crate) struct KillAtSync(TempDir);

impl KillAtSync {
    pub(crate) fn compile() -> Self {
        Self(super::preload::compile(LIBRARY))
    }

    /// Returns the environment of a process that is killed before the sync with this number, counted from 1.
    pub(crate) fn at(&self, number: usize) -> [(&'static str, String); 2] {
        [super::preload::variable(&self.0), ("KILL_AT_SYNC", number.to_string())]
    }
}
