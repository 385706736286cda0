//! `cargo xtask`: the project's build tools and lints.
//!
//! Depends only on the standard library, so that it builds in seconds from an empty cache.

mod architecture;
mod bindings;
mod commands;
mod cycles;
mod given_input;
mod headers;
mod kubernetes_paths;
mod kubernetes_schema;
mod layers;
mod lines;
mod messages;
mod package;
mod printing;
mod promises;
mod replica_specs;
mod rocksdb;
mod signing;
mod sources;
mod stability;
mod stored;
mod string_errors;
mod terms;
mod tokens;
mod writers;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

const USAGE: &str = "usage: cargo xtask COMMAND

commands:
  kubernetes-schema DIR
            Generate the table of Kubernetes types from the checkout of Kubernetes in DIR
  lines     Print the production and test lines of Rust per feature
  package   Build and sign a Debian package, a tarball and their checksums
              --architecture NAME  amd64 or arm64; default: that of this machine
              --profile NAME       Cargo profile; default: release
              --binary FILE        package this binary instead of building one
              --key NAME.key       minisign secret key, next to NAME.pub; default: ~/.minisign/gantry.key, created if missing
              --out DIR            default: package in the target directory
              --compression LEVEL  gzip level, or 0 for none; default: 9
  rocksdb DIR
            Compile RocksDB into DIR/librocksdb.a
  tidy      Check file headers, file lengths, terminology, variables, stored types, the CLI's printing, searches in
            messages, the daemons' file writes, programs, connections and lossy conversions, the tests of the security
            promises, error types, the Kubernetes kinds and fields, lookups of a replica's spec, the dependencies between crates and import cycles";

fn main() -> ExitCode {
    let command = std::env::args().nth(1);
    let outcome = match command.as_deref() {
        Some("kubernetes-schema") => kubernetes_schema::generate(&workspace_root(), std::env::args().nth(2)),
        Some("lines") => lines::report(&workspace_root()),
        Some("package") => package::build(&workspace_root(), std::env::args().skip(2)),
        Some("rocksdb") => rocksdb::build_into(std::env::args().nth(2)),
        Some("tidy") => tidy(),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("xtask: {message}");
            ExitCode::FAILURE
        }
    }
}

/// Runs every lint and reports all findings at once.
fn tidy() -> Result<(), String> {
    let sources = sources::read_all(&workspace_root())?;
    let mut findings: Vec<_> = sources.iter().flat_map(headers::check).collect();
    findings.extend(sources.iter().flat_map(terms::check));
    findings.extend(sources.iter().flat_map(bindings::check));
    findings.extend(sources.iter().flat_map(stored::check));
    findings.extend(sources.iter().flat_map(stability::check));
    findings.extend(sources.iter().flat_map(printing::check));
    findings.extend(sources.iter().flat_map(commands::check));
    findings.extend(sources.iter().flat_map(messages::check));
    findings.extend(string_errors::check(&sources));
    findings.extend(sources.iter().flat_map(replica_specs::check));
    findings.extend(promises::check(&sources));
    findings.extend(writers::check(&sources));
    findings.extend(given_input::check(&sources));
    findings.extend(kubernetes_paths::check(&sources));
    findings.extend(kubernetes_paths::check_kinds(&sources));
    findings.extend(layers::check(&sources));
    findings.extend(cycles::check(&sources));
    if findings.is_empty() {
        println!("tidy: no findings");
        return Ok(());
    }
    for finding in &findings {
        eprintln!("{finding}");
    }
    Err(format!("{} findings", findings.len()))
}

/// Returns the workspace directory. It is read at run time because several checkouts may share one target directory.
fn workspace_root() -> PathBuf {
    let manifest_dir = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    let manifest_dir = Path::new(&manifest_dir);
    manifest_dir.ancestors().nth(3).unwrap_or(manifest_dir).to_path_buf()
}
