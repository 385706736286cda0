//! Links the libraries that a packaged RocksDB needs. `deploy/setup` puts their archives beside RocksDB's.

use std::path::PathBuf;

/// Under its usual name, Zstandard would be hidden by the archive of the crate zstd-sys, which lacks the dictionary builder.
const COMPRESSION_LIBRARIES: [&str; 4] = ["lz4", "snappy", "z", "zstd-full"];

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    let Some(dir) = std::env::var_os("ROCKSDB_LIB_DIR").map(PathBuf::from) else {
        return;
    };
    for library in COMPRESSION_LIBRARIES {
        if dir.join(format!("lib{library}.a")).exists() {
            println!("cargo::rustc-link-lib={library}");
        }
    }
}
