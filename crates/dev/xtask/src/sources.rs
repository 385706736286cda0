//! The text files of the repository, as input for the lints.

use std::fs;
use std::path::Path;

/// Directories with build output, dependencies or test fixtures.
const SKIPPED_DIRS: &[&str] = &[
    "target",
    "__pycache__",
    "cases",
    "corpus",
    "seeds",
    "node_modules",
    "dist",
    "gen",
    "test-results",
    "playwright-report",
];

/// A UTF-8 file.
pub struct Source {
    /// Path relative to the workspace root.
    pub path: String,
    pub text: String,
}

/// Reads all UTF-8 files below `root`, sorted by path. Skips hidden files, symbolic links and [`SKIPPED_DIRS`].
pub fn read_all(root: &Path) -> Result<Vec<Source>, String> {
    let mut sources = Vec::new();
    let mut pending = vec![root.to_path_buf()];
    while let Some(dir) = pending.pop() {
        let failed = |error| format!("failed to read {}: {error}", dir.display());
        for entry in fs::read_dir(&dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let path = entry.path();
            let kind = entry.file_type().map_err(failed)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with('.') {
                continue;
            }
            if kind.is_dir() && !SKIPPED_DIRS.contains(&name.as_str()) {
                pending.push(path);
            } else if kind.is_file() {
                let bytes = fs::read(&path).map_err(|error| format!("failed to read {}: {error}", path.display()))?;
                let path = path.strip_prefix(root).unwrap_or(&path).display().to_string();
                sources.extend(String::from_utf8(bytes).ok().map(|text| Source { path, text }));
            }
        }
    }
    sources.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(sources)
}
