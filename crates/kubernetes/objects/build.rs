//! Extracts the descriptions of the built-in types from the sources of `k8s-openapi`, and compresses them for `src/openapi`.
//!
//! That crate is an optional dependency which nothing enables: it is locked and downloaded, but compiling it takes long.

use std::collections::BTreeSet;
use std::error::Error;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;

const TABLE: &str = "src/schema/table.txt";

/// The directory of the API version in that crate.
const VERSION: &str = "src/v1_36";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={TABLE}");
    let table = fs::read_to_string(TABLE)?;
    let types: BTreeSet<&str> = table
        .split("\n\n")
        .filter_map(|block| block.split_whitespace().next())
        .collect();
    let mut lines = Vec::new();
    visit(&sources()?.join(VERSION), &types, &mut lines)?;
    lines.sort();
    let out = PathBuf::from(env::var("OUT_DIR")?).join("descriptions.gz");
    let mut encoder = GzEncoder::new(fs::File::create(out)?, Compression::default());
    encoder.write_all(lines.concat().as_bytes())?;
    encoder.finish()?;
    Ok(())
}

/// Returns the directory of the locked `k8s-openapi`. Cargo downloads it unless `cargo fetch` has.
fn sources() -> Result<PathBuf, Box<dyn Error>> {
    let output = Command::new(env::var("CARGO")?)
        .args([
            "metadata",
            "--format-version=1",
            "--locked",
            "--features=k8s-openapi",
            "--filter-platform",
        ])
        .arg(env::var("TARGET")?)
        .output()?;
    let metadata = String::from_utf8_lossy(&output.stdout);
    let mut manifests = metadata
        .split("\"manifest_path\":\"")
        .filter_map(|rest| rest.split('"').next());
    let found = manifests
        .find(|path| path.contains("/k8s-openapi"))
        .and_then(|path| Path::new(path).parent());
    let errors = String::from_utf8_lossy(&output.stderr).replace('\n', " ");
    Ok(found
        .ok_or(format!("failed to locate k8s-openapi: {errors}"))?
        .to_path_buf())
}

fn visit(directory: &Path, types: &BTreeSet<&str>, lines: &mut Vec<String>) -> Result<(), Box<dyn Error>> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            visit(&path, types, lines)?;
        } else {
            extract(&fs::read_to_string(path)?, types, lines);
        }
    }
    Ok(())
}

/// Adds a line for the struct of a file and for each of its fields: `TYPE FIELD TEXT`. The field is empty for the struct, and otherwise has
/// only its letters and digits. Tabs stand for line breaks.
fn extract(source: &str, types: &BTreeSet<&str>, lines: &mut Vec<String>) {
    let definition = source.lines().next().unwrap_or_default();
    let labels: Vec<&str> = definition.split('.').collect();
    let name = labels[labels.len().saturating_sub(3)..].join(".");
    if !types.contains(name.as_str()) {
        return;
    }
    let mut paragraphs = Vec::new();
    for line in source.lines().take_while(|line| *line != "}").map(str::trim_start) {
        if let Some(text) = line.strip_prefix("///") {
            paragraphs.push(text.strip_prefix(' ').unwrap_or(text).replace('\t', " "));
        } else if let Some(item) = line.strip_prefix("pub ") {
            let field = item.split_once(':').map_or("", |(field, _)| field).replace('_', "");
            let escaped = std::mem::take(&mut paragraphs).join("\t");
            let text = ["<", ">", "[", "]", "\\"]
                .iter()
                .fold(escaped, |text, symbol| text.replace(&format!("\\{symbol}"), symbol));
            lines.push(format!("{name} {field} {text}\n"));
        }
    }
}
