//! Fetches contexts that are not local directories: Git repositories and archives.

use std::io::{Cursor, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gantry_dockerfile::GitSource;
use gantry_model::ApiError;

use crate::platform::{self, Extraction, extract};
use crate::temporary::TempDir;

/// The gzip magic number (RFC 1952).
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// Offset of the magic number in a tar header (POSIX ustar).
const TAR_MAGIC_OFFSET: usize = 257;
const TAR_MAGIC: &[u8] = b"ustar";

/// Fetches the commit with git and returns the context directory within it.
///
/// # Errors
/// Fails if git is not installed, or if the repository, reference or subdirectory does not exist.
pub fn clone(source: &GitSource, into: &TempDir) -> Result<PathBuf, ApiError> {
    let dir = into.path().join("repository");
    let path = dir.display().to_string();
    let reference = source.reference.as_deref().unwrap_or("HEAD");
    if reference.starts_with('-') || source.remote.starts_with('-') {
        let error = ApiError::invalid(format!("repository {}", source.remote), "begins with '-'");
        return Err(error.hint("specify a branch, tag or commit after '#'"));
    }
    git(&source.remote, &["init", "--quiet", &path])?;
    git(
        &source.remote,
        &[
            "-C",
            &path,
            "fetch",
            "--quiet",
            "--depth=1",
            "--",
            &source.remote,
            reference,
        ],
    )
    // Some servers refuse to serve a commit by id, so fall back to a full fetch.
    .or_else(|_| {
        git(
            &source.remote,
            &["-C", &path, "fetch", "--quiet", "--tags", "--", &source.remote],
        )
    })?;
    let verified = git(
        &source.remote,
        &["-C", &path, "rev-parse", "--verify", "--quiet", reference],
    );
    let commit = if verified.is_ok() && reference != "HEAD" {
        reference
    } else {
        "FETCH_HEAD"
    };
    git(
        &source.remote,
        &["-C", &path, "checkout", "--quiet", "--detach", commit],
    )?;
    if source.submodules && dir.join(".gitmodules").exists() {
        git(
            &source.remote,
            &[
                "-C",
                &path,
                "submodule",
                "update",
                "--quiet",
                "--init",
                "--recursive",
                "--depth=1",
            ],
        )?;
    }
    if !source.keep_git_dir {
        let _ = platform::remove_all(dir.join(".git"));
    }
    subdirectory(&dir, source)
}

/// Returns the requested subdirectory, which must not resolve outside the repository.
fn subdirectory(dir: &Path, source: &GitSource) -> Result<PathBuf, ApiError> {
    let Some(inner) = &source.subdir else {
        return Ok(dir.to_path_buf());
    };
    let missing = || {
        ApiError::not_found(
            format!("{} directory {inner}", source.remote),
            "not found in the repository",
        )
    };
    let root = dir.canonicalize().map_err(|_| missing())?;
    let path = root
        .join(inner.trim_start_matches('/'))
        .canonicalize()
        .map_err(|_| missing())?;
    if path.starts_with(&root) && path.is_dir() {
        Ok(path)
    } else {
        Err(missing())
    }
}

fn git(remote: &str, arguments: &[&str]) -> Result<(), ApiError> {
    let mut command = Command::new("git");
    command
        .args(["-c", "protocol.file.allow=user", "-c", "advice.detachedHead=false"])
        .args(arguments);
    command
        .env("GIT_TERMINAL_PROMPT", "0")
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    let output = command.output().map_err(|error| {
        ApiError::unavailable("git", format!("failed to run: {error}")).hint("install git, or use a local directory")
    })?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let stderr = stderr.trim().lines().last().unwrap_or("git failed").to_string();
    Err(ApiError::unavailable(format!("repository {remote}"), stderr)
        .hint("check the URL, the reference after '#' and your credentials"))
}

/// Returns whether the input is an archive rather than a Dockerfile.
pub fn is_archive(bytes: &[u8]) -> bool {
    bytes.starts_with(&GZIP_MAGIC)
        || bytes
            .get(TAR_MAGIC_OFFSET..)
            .is_some_and(|rest| rest.starts_with(TAR_MAGIC))
}

/// Unpacks an archive. An entry that escapes the directory is an error.
///
/// # Errors
/// Fails if the archive is corrupt or cannot be written.
pub fn unpack(bytes: &[u8], into: &TempDir, origin_name: &str) -> Result<PathBuf, ApiError> {
    let dir = into.path().join("archive");
    let invalid = |error: std::io::Error| {
        ApiError::invalid(origin_name, format!("failed to unpack: {error}"))
            .hint("provide a tar archive, optionally gzip-compressed, for example: tar -c . | gantry build -")
    };
    let reader: Box<dyn Read + '_> = if bytes.starts_with(&GZIP_MAGIC) {
        Box::new(flate2::read::MultiGzDecoder::new(bytes))
    } else {
        Box::new(Cursor::new(bytes))
    };
    extract(reader, &dir, Extraction::Context, |_| Ok(())).map_err(invalid)?;
    Ok(dir)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn archives_are_distinguished_from_dockerfiles() {
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(6);
        header.set_mode(0o644);
        archive
            .append_data(&mut header, "Dockerfile", &b"FROM a"[..])
            .expect("packed");
        let bytes = archive.into_inner().expect("packed");
        assert!(is_archive(&bytes) && !is_archive(b"FROM a\nRUN x"));
        let temp = TempDir::new().expect("temporary directory");
        let dir = unpack(&bytes, &temp, "standard input").expect("unpacked");
        assert_eq!(fs::read(dir.join("Dockerfile")).expect("file exists"), b"FROM a");
        let path = temp.path().to_path_buf();
        drop(temp);
        assert!(!path.exists());
    }

    #[test]
    fn repository_is_cloned_into_a_directory() {
        let temp = TempDir::new().expect("temporary directory");
        let origin = temp.path().join("origin");
        let run = |arguments: &[&str]| {
            let status = Command::new("git")
                .arg("-C")
                .arg(&origin)
                .args(["-c", "user.name=t", "-c", "user.email=t@example.com"])
                .args(arguments)
                .status();
            status.is_ok_and(|status| status.success())
        };
        fs::create_dir_all(origin.join("sub")).expect("created");
        fs::write(origin.join("sub/Dockerfile"), "FROM a").expect("written");
        if !run(&["init", "--quiet"]) {
            eprintln!("SKIP: git is not installed");
            return;
        }
        assert!(run(&["add", "."]) && run(&["commit", "--quiet", "-m", "one"]) && run(&["tag", "v1"]));
        let mut source = GitSource::parse("https://example.com/x.git#v1:sub")
            .expect("a repository")
            .expect("valid");
        source.remote = format!("file://{}", origin.display());
        let dir = clone(&source, &temp).expect("cloned");
        assert_eq!(fs::read(dir.join("Dockerfile")).expect("file exists"), b"FROM a");
        source.subdir = Some("../../origin".into());
        let other = TempDir::new().expect("temporary directory");
        assert!(clone(&source, &other).is_err());
    }
}
