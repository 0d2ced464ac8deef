//! Provides build information for `warren --version`. The commit is taken from WARREN_COMMIT and not from
//! git, because cargo would not rerun this script after every commit. Also lets the program find a prebuilt RocksDB.
#![expect(clippy::disallowed_methods, reason = "cargo passes its settings in environment variables")]

#[path = "crates/storage/rocksdb_path.rs"]
mod rocksdb_path;

use std::env::var;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // The compiler does not notice a new file in this folder.
    println!("cargo:rerun-if-changed=src/management/ui/assets");
    println!("cargo:rerun-if-env-changed=WARREN_COMMIT");
    rocksdb_path::record_in_programs();
    let variable = |name: &str| var(name).ok().filter(|text| !text.is_empty());
    let unknown = || "unknown".to_owned();
    let rustc =
        Command::new(variable("RUSTC").unwrap_or_else(|| "rustc".to_owned())).arg("--version").output();
    let rustc = rustc.ok().and_then(|output| String::from_utf8(output.stdout).ok());
    println!("cargo:rustc-env=WARREN_BUILD_COMMIT={}", variable("WARREN_COMMIT").unwrap_or_else(unknown));
    println!("cargo:rustc-env=WARREN_BUILD_TARGET={}", variable("TARGET").unwrap_or_else(unknown));
    println!("cargo:rustc-env=WARREN_BUILD_PROFILE={}", variable("PROFILE").unwrap_or_else(unknown));
    println!(
        "cargo:rustc-env=WARREN_BUILD_RUSTC={}",
        rustc.map_or_else(unknown, |output| output.trim().to_owned())
    );
}
