//! Part of the build scripts of all packages whose programs or tests link RocksDB.
//!
//! With `ROCKSDB_LIB_DIR`, the crate `librocksdb-sys` links a shared library from that folder instead of compiling its
//! bundled sources. It does not record the folder in the program, which would then start only with `LD_LIBRARY_PATH`.
//! Cargo does not pass arguments for the linker on to dependent packages, so each package must add them itself.

use std::env::var_os;
use std::path::PathBuf;

/// Records the folder of a prebuilt RocksDB in the programs of the package, if one is used.
pub(crate) fn record_in_programs() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo::rerun-if-env-changed=ROCKSDB_COMPILE");
    let is_compiled =
        var_os("ROCKSDB_COMPILE").is_some_and(|on| on == "1" || on.eq_ignore_ascii_case("true"));
    let Some(folder) = var_os("ROCKSDB_LIB_DIR").filter(|_| !is_compiled).map(PathBuf::from) else { return };
    // The first place is where scripts/install copies the libraries, so that its program outlives the cache.
    println!("cargo::rustc-link-arg=-Wl,-rpath,$ORIGIN/../lib/warren");
    println!("cargo::rustc-link-arg=-Wl,-rpath,{}", folder.display());
}
