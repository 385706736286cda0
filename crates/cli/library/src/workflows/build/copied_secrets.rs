//! Finds the files of secrets that a Dockerfile copies from its context, as `COPY . .` does unless `.dockerignore` lists them.
//!
//! Every stage counts, because a later one may copy the file again. Out of scope: sources with variables, and additional contexts.

use std::collections::BTreeSet;
use std::path::Path;

use gantry_dockerfile::IgnoreRules;
use gantry_dockerfile::ast::{CopyArgs, Kind, Word};

use super::dockerfile::DockerfileSource;

/// Returns a warning for each of `files` that the Dockerfile copies from the directory `context`.
pub(super) fn warnings<'a>(
    text: &DockerfileSource,
    context: &Path,
    files: impl Iterator<Item = &'a String>,
) -> Vec<String> {
    let mut paths: BTreeSet<String> = files.filter_map(|file| path_in(context, file)).collect();
    paths.retain(|path| !text.ignore.is_ignored(path));
    let warning = |path: &String| {
        let line = copying_line(&text.content, path)?;
        Some(format!(
            "{}:{line} copies {path}, the file of a secret, so the image may contain it; list it in .dockerignore",
            text.name
        ))
    };
    paths.iter().filter_map(warning).collect()
}

/// Returns the path of an existing file relative to the context, if it is in there.
fn path_in(context: &Path, file: &str) -> Option<String> {
    let file = Path::new(file).canonicalize().ok()?;
    let relative = file.strip_prefix(context.canonicalize().ok()?).ok()?;
    relative.to_str().map(str::to_string)
}

/// Returns the line of the first instruction that copies this path of the context.
fn copying_line(content: &str, path: &str) -> Option<u32> {
    let dockerfile = gantry_dockerfile::parse(content).ok()?;
    let mut instructions = dockerfile.stages.iter().flat_map(|stage| &stage.instructions);
    let found = instructions
        .find(|instruction| matches!(&instruction.kind, Kind::Copy(args) | Kind::Add(args) if copies(args, path)));
    found.map(|instruction| instruction.span.line)
}

fn copies(args: &CopyArgs, path: &str) -> bool {
    args.from.is_none()
        && args.sources.iter().any(|source| covers(source, path))
        && !args.exclude.iter().any(|pattern| covers(pattern, path))
}

/// Returns whether a pattern matches the path or one of its directories.
fn covers(pattern: &Word, path: &str) -> bool {
    let pattern = pattern.text.trim_matches(['"', '\'']);
    pattern.split('/').all(|part| matches!(part, "" | "."))
        || IgnoreRules::from_patterns([pattern]).is_ok_and(|rules| rules.is_ignored(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_reported_only_if_it_is_copied_from_the_context() {
        let root = tempfile::tempdir().unwrap();
        let context = root.path().join("web");
        std::fs::create_dir_all(context.join("keys")).unwrap();
        let files = [context.join("keys/db.txt"), root.path().join("outside.txt")].map(|file| {
            std::fs::write(&file, "secret").unwrap();
            file.display().to_string()
        });
        for (instruction, ignored, count) in [
            ("COPY . .", "", 1),
            ("COPY ./ /app", "other", 1),
            ("ADD ./keys /keys", "", 1),
            ("COPY [\"keys/*.txt\", \"/keys/\"]", "", 1),
            ("COPY . .", "keys", 0),
            ("COPY src /app", "", 0),
            ("COPY --exclude=keys . .", "", 0),
            ("COPY --from=busybox . .", "", 0),
        ] {
            let text = DockerfileSource {
                name: "Dockerfile".to_string(),
                content: format!("FROM busybox\n{instruction}\n"),
                ignore: IgnoreRules::parse(ignored).unwrap(),
            };
            let found = warnings(&text, &context, files.iter());
            assert_eq!(found.len(), count, "{instruction}");
            assert!(
                found
                    .iter()
                    .all(|warning| warning.starts_with("Dockerfile:2 copies keys/db.txt,"))
            );
        }
    }
}
