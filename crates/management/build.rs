//! Builds the crate again when the web UI gets a new file, which the compiler would not notice. Also lets the tests find
//! a prebuilt RocksDB, as `crates/storage/build.rs` explains.

fn main() {
    println!("cargo::rerun-if-changed=src/ui/assets");
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if let Some(folder) = std::env::var_os("ROCKSDB_LIB_DIR") {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{}", folder.display());
    }
}
