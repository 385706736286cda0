//! Builds the shim as a small static executable that this crate embeds.
//!
//! A nested cargo builds the `gantry-shim` package with the profile `shim`, or `shim-dev` in a debug build. The
//! shim is static so that it runs on any node, and small because one runs per container.

use std::hash::{DefaultHasher, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// Variables that the outer cargo and rustc set for build scripts and that must not reach the nested build.
const INHERITED: &[&str] = &[
    "RUSTFLAGS",
    "RUSTC_WORKSPACE_WRAPPER",
    "RUSTC_WRAPPER",
    "CLIPPY_ARGS",
    "CLIPPY_CONF_DIR",
    "MAKEFLAGS",
    "CARGO_MAKEFLAGS",
    "CARGO_TARGET_DIR",
    "CARGO_BUILD_TARGET",
    "CARGO_BUILD_TARGET_DIR",
    "CARGO_BUILD_RUSTFLAGS",
    "NUM_JOBS",
    "DEBUG",
    "OPT_LEVEL",
    "PROFILE",
];

fn main() {
    // Read at run time, because another checkout that shares the target directory may have compiled this build script.
    let workspace = PathBuf::from(variable("CARGO_MANIFEST_DIR")).join("../../..");
    for source in [
        "crates/node/shim/src",
        "crates/node/shim/Cargo.toml",
        "crates/node/sys/src",
        "crates/node/sys/Cargo.toml",
    ] {
        println!("cargo::rerun-if-changed={}", workspace.join(source).display());
    }
    println!("cargo::rerun-if-changed=build.rs");
    let target = variable("TARGET");
    let profile = if variable("PROFILE") == "release" {
        "shim"
    } else {
        "shim-dev"
    };
    // OUT_DIR is PROFILE/build/PACKAGE-HASH/out. Clippy has another hash than the compiler, but needs the same shim.
    let out = PathBuf::from(variable("OUT_DIR"));
    let dir = out.ancestors().nth(3).unwrap_or(&out).join("shim");
    let pinned = build(
        &workspace,
        &dir,
        &target,
        &["--profile", profile, "--locked", "--offline"],
    );
    if !pinned && !build(&workspace, &dir, &target, &["--profile", profile]) {
        panic!("failed to build the shim: run `cargo build -p gantry-shim --profile {profile}` for details");
    }
    let content = fs::read(dir.join(&target).join(profile).join("gantry-shim")).expect("the shim was just built");
    let program = out.join("gantry-shim");
    fs::write(&program, &content).expect("the output directory is writable");
    println!("cargo::rustc-env=GANTRY_SHIM_PROGRAM={}", program.display());
    let mut hasher = DefaultHasher::new();
    hasher.write(&content);
    println!("cargo::rustc-env=GANTRY_SHIM_BUILD={:016x}", hasher.finish());
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| panic!("cargo sets {name} for build scripts"))
}

fn build(workspace: &Path, dir: &Path, target: &str, options: &[&str]) -> bool {
    let mut cargo = Command::new(variable("CARGO"));
    cargo
        .current_dir(workspace)
        .args(["build", "--quiet", "--package", "gantry-shim", "--bin", "gantry-shim"])
        .args(["--target", target, "--target-dir"])
        .arg(dir)
        .args(options);
    let is_inherited = |name: &str| {
        INHERITED.contains(&name)
            || name.starts_with("CARGO_PKG_")
            || name.starts_with("CARGO_CFG_")
            || name.starts_with("CARGO_FEATURE_")
            || name.starts_with("CARGO_PROFILE_")
            || name.starts_with("CARGO_ENCODED_")
            || name.starts_with("CARGO_MANIFEST_")
            || name.starts_with("DEP_")
    };
    for (name, _) in env::vars_os() {
        if name.to_str().is_some_and(is_inherited) {
            cargo.env_remove(name);
        }
    }
    cargo.env("RUSTFLAGS", "-C target-feature=+crt-static");
    cargo.status().is_ok_and(|status| status.success())
}
