//! Provides build information for `warren --version`. The commit is taken from WARREN_COMMIT and not from
//! git, because cargo would not rerun this script after every commit. Also lets the program find a prebuilt RocksDB.
#![expect(clippy::disallowed_methods, reason = "cargo passes its settings in environment variables")]

use std::env::var;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-env-changed=WARREN_COMMIT");
    record_rocksdb_folder();
    let variable = |name: &str| var(name).ok().filter(|text| !text.is_empty());
    let unknown = || "unknown".to_owned();
    let rustc =
        Command::new(variable("RUSTC").unwrap_or_else(|| "rustc".to_owned())).arg("--version").output();
    let rustc = rustc.ok().and_then(|output| String::from_utf8(output.stdout).ok());
    println!("cargo:rustc-env=WARREN_BUILD_COMMIT={}", variable("WARREN_COMMIT").unwrap_or_else(unknown));
    println!("cargo:rustc-env=WARREN_BUILD_TARGET={}", variable("TARGET").unwrap_or_else(unknown));
    // The variable PROFILE is "release" for `dist` too. The folder is PROFILE/build/PACKAGE/HASH/out, where `dev` is "debug".
    let profile = variable("OUT_DIR").and_then(|folder| Some(folder.rsplit('/').nth(4)?.to_owned()));
    println!("cargo:rustc-env=WARREN_BUILD_PROFILE={}", profile.unwrap_or_else(unknown));
    println!(
        "cargo:rustc-env=WARREN_BUILD_RUSTC={}",
        rustc.map_or_else(unknown, |output| output.trim().to_owned())
    );
}

/// Records the folder of a prebuilt RocksDB in the program, which would otherwise start only with `LD_LIBRARY_PATH`.
fn record_rocksdb_folder() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo::rerun-if-env-changed=ROCKSDB_COMPILE");
    let is_compiled = var("ROCKSDB_COMPILE").is_ok_and(|on| on == "1" || on.eq_ignore_ascii_case("true"));
    let Some(folder) = std::env::var_os("ROCKSDB_LIB_DIR").filter(|_| !is_compiled) else { return };
    // The first place is where scripts/install copies the libraries, so that its program outlives the cache.
    println!("cargo::rustc-link-arg=-Wl,-rpath,$ORIGIN/../lib/warren");
    println!("cargo::rustc-link-arg=-Wl,-rpath,{}", folder.display());
}
