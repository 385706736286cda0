//! Compresses the files in `dist` and lists them for `src/lib.rs`. It never runs npm.
//!
//! **Invariant:** files that are older than their sources are not embedded.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;

/// Written by `deploy/build-console`.
const DIST: &str = "dist";

/// The paths of the sources relative to this directory, one per line. Its modification time is the start of the build.
const SOURCES: &str = "dist/.sources";

fn main() -> io::Result<()> {
    // Cargo reruns a script on every build if it names a missing path, so this names the parent of `dist`.
    println!("cargo::rerun-if-changed=.");
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR for build scripts"));
    let mut entries = String::new();
    match problem() {
        Some(reason) => {
            println!("cargo::warning=building without the web console, which {reason}; run deploy/build-console");
        }
        None => embed(Path::new(DIST), &out, &mut entries)?,
    }
    fs::write(out.join("files.rs"), format!("&[{entries}]"))
}

/// Returns why `dist` cannot be used.
fn problem() -> Option<String> {
    let (Ok(sources), Ok(built)) = (fs::read_to_string(SOURCES), modified(Path::new(SOURCES))) else {
        return Some("is not built".to_string());
    };
    let is_changed = |source: &&str| !modified(Path::new(source)).is_ok_and(|time| time <= built);
    if let Some(source) = sources.lines().find(is_changed) {
        return Some(format!("is older than {}", source.trim_start_matches("../")));
    }
    for source in sources.lines() {
        println!("cargo::rerun-if-changed={source}");
    }
    None
}

/// Returns the latest modification time of a file, or of a directory and its content.
fn modified(path: &Path) -> io::Result<SystemTime> {
    let mut latest = fs::metadata(path)?.modified()?;
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            latest = latest.max(modified(&entry?.path())?);
        }
    }
    Ok(latest)
}

/// Compresses the files below `dir` into `out`, in a reproducible order.
fn embed(dir: &Path, out: &Path, entries: &mut String) -> io::Result<()> {
    let paths = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    for path in paths.iter().filter(|path| path.as_path() != Path::new(SOURCES)) {
        if path.is_dir() {
            embed(path, out, entries)?;
            continue;
        }
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&fs::read(path)?)?;
        let compressed = out.join(format!("{}.gz", entries.lines().count()));
        fs::write(&compressed, encoder.finish()?)?;
        let name = path.strip_prefix(DIST).unwrap_or(path);
        entries.push_str(&format!("({name:?}, include_bytes!({compressed:?})),\n"));
    }
    Ok(())
}
