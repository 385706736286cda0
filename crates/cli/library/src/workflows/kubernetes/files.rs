//! Decides whether `--file` selects Kubernetes manifests, and reads them.

use std::path::{Path, PathBuf};

use gantry_apply::kubernetes::is_kubernetes;
use gantry_compose::limits::DOCUMENT_BYTES_MAX;
use gantry_compose::{Files as _, STDIN, Source};
use gantry_model::ApiError;

use crate::failure::file_error;
use crate::workflows::manifest::DiskFiles;

/// The files of a directory that kubectl reads.
const EXTENSIONS: [&str; 3] = ["json", "yaml", "yml"];

/// The files that make a directory the input of another tool, and the command that renders it.
const GENERATORS: [(&str, &str); 3] = [
    ("kustomization.yaml", "kustomize build"),
    ("kustomization.yml", "kustomize build"),
    ("Chart.yaml", "helm template"),
];

/// Returns the content of the files and directories if any of it is a Kubernetes manifest.
///
/// # Errors
/// Fails if one of them is, and another cannot be read. Otherwise the Compose loader reports unreadable files.
pub fn read(arguments: &[PathBuf]) -> Result<Option<Vec<Source>>, ApiError> {
    let mut paths = Vec::new();
    for argument in arguments {
        paths.extend(expand(argument)?);
    }
    let sources: Vec<_> = paths.iter().map(|path| read_file(path)).collect();
    if !sources.iter().flatten().any(|source| is_kubernetes(&source.text)) {
        return Ok(None);
    }
    sources.into_iter().collect::<Result<_, _>>().map(Some)
}

/// Returns the manifests of a directory in order of their names, or else the path itself.
fn expand(path: &Path) -> Result<Vec<PathBuf>, ApiError> {
    if path.as_os_str() == STDIN || !path.is_dir() {
        return Ok(vec![path.to_path_buf()]);
    }
    if let Some((file, command)) = GENERATORS.iter().find(|(file, _)| path.join(file).exists()) {
        let directory = path.display().to_string();
        let hint = format!("pass the output of `{command} {directory}` to `-f -`");
        let reason = format!("contains {file}, so it must be rendered first");
        return Err(ApiError::invalid(directory, reason).hint(hint));
    }
    let entries = std::fs::read_dir(path).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = entries.map_err(|error| file_error("be read", path, &error))?;
    paths.retain(|path| {
        path.is_file()
            && EXTENSIONS
                .iter()
                .any(|extension| path.extension() == Some(extension.as_ref()))
    });
    paths.sort();
    Ok(paths)
}

fn read_file(path: &Path) -> Result<Source, ApiError> {
    let is_stdin = path.as_os_str() == STDIN;
    let name = if is_stdin { Path::new("standard input") } else { path }
        .display()
        .to_string();
    let bytes = DiskFiles.read(&absolute(path));
    let bytes = bytes.map_err(|error| file_error("be read", path, &error))?;
    let invalid = |reason: String| ApiError::invalid(name.clone(), reason);
    if bytes.len() > DOCUMENT_BYTES_MAX {
        return Err(invalid(format!("is larger than {} MiB", DOCUMENT_BYTES_MAX >> 20)));
    }
    let text = String::from_utf8(bytes).map_err(|_| invalid("is not valid UTF-8".to_string()))?;
    Ok(Source { name, text })
}

/// Returns the path under which the Compose loader reads the same file.
fn absolute(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).ok().filter(|_| path.as_os_str() != STDIN);
    absolute.unwrap_or_else(|| path.to_path_buf())
}
