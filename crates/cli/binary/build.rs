//! Links the C++ standard library statically if the compiler provides the archive. This saves resolving 5,000 symbols
//! on every invocation.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

const CPP_LIBRARY: &str = "libstdc++.a";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if env_var("CARGO_CFG_TARGET_OS") != "linux" {
        return;
    }
    if env_var("PROFILE") == "release" && std::env::var_os("CARGO_FEATURE_JEMALLOC").is_none() {
        println!("cargo::warning=servers are slower and use more memory without jemalloc: add `--features jemalloc`");
    }
    // A packaged RocksDB comes with the version of the library that it was compiled for.
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if std::env::var_os("ROCKSDB_LIB_DIR").is_some_and(|dir| Path::new(&dir).join(CPP_LIBRARY).exists()) {
        return;
    }
    let dir = PathBuf::from(env_var("OUT_DIR")).join("static");
    // The linker uses the first match on its search path, so this directory contains only that library.
    if link_into(&dir, CPP_LIBRARY) {
        println!("cargo::rustc-link-search=native={}", dir.display());
    }
}

fn env_var(name: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| panic!("cargo sets {name} for build scripts"))
}

/// Symlinks one of the compiler's libraries into the directory. Returns false if the compiler does not have it.
fn link_into(dir: &Path, library: &str) -> bool {
    // Cargo sets RUSTC_LINKER if a linker is configured for the target, as in a cross-build.
    let compiler = std::env::var_os("RUSTC_LINKER").or_else(|| std::env::var_os("CC"));
    let compiler = compiler.unwrap_or_else(|| "cc".into());
    let mut command = Command::new(compiler);
    command.arg(format!("-print-file-name={library}"));
    let output = command
        .output()
        .ok()
        .and_then(|output| String::from_utf8(output.stdout).ok());
    // The compiler prints the bare name if it does not have the library.
    let found = output.map(|text| PathBuf::from(text.trim()));
    let Some(found) = found.filter(|path| path.is_absolute()) else {
        return false;
    };
    let link = dir.join(library);
    // Remove any link left by an earlier run, which may have used a different compiler.
    let _ = std::fs::remove_file(&link);
    std::fs::create_dir_all(dir).is_ok() && symlink(&found, &link).is_ok()
}
