//! Lets the tests of this package find a prebuilt RocksDB. `crates/replication` uses this build script too.

mod rocksdb_path;

fn main() {
    rocksdb_path::record_in_programs();
}
