//! Lets the tests of a package find a prebuilt RocksDB. All libraries whose tests may link it use this build script.
//!
//! With `ROCKSDB_LIB_DIR`, the crate `librocksdb-sys` links a shared library from that folder instead of compiling its
//! bundled sources. It does not record the folder in the program, which would then start only with `LD_LIBRARY_PATH`.
//! Cargo does not pass arguments for the linker on to dependent packages, so each package must add them itself.

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if let Some(folder) = std::env::var_os("ROCKSDB_LIB_DIR") {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{}", folder.display());
    }
}
