//! Resolves build contexts to local directories and lists their contents.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use gantry_dialer::Dialer;
use gantry_dockerfile::{GitSource, IgnoreRules, redact_credentials};
use gantry_model::ApiError;
use gantry_model::build::{ContextEntry, MAIN_CONTEXT, cache_context};
use gantry_model::spec::{BuildCache, BuildSpec, ImageLayout};
use gantry_registry_client::Downloader;

use super::digests::DigestCache;
use super::dir::{self, FileIndex};
use super::repository;
use crate::failure::file_error;
use crate::temporary::TempDir;

/// Maximum size of a Dockerfile or archive read into memory from stdin.
const STDIN_BYTES_MAX: u64 = 4 << 30;

/// Prefixes of contexts that are resolved on the node.
const NODE_SCHEMES: &[&str] = &["docker-image://", "service:"];

/// The contexts of a build. Fetched contexts are removed on drop.
pub struct Contexts {
    /// Whether to keep `.git` in cloned repositories.
    keeps_git_dir: bool,
    /// `None` if stdin provided only a Dockerfile.
    main: Option<PathBuf>,
    additional: BTreeMap<String, PathBuf>,
    /// Image layouts by the name announced to the node: contexts, and caches, which may not exist yet.
    layouts: BTreeMap<String, PathBuf>,
    /// The Dockerfile read from stdin.
    pub piped: Option<String>,
    fetched: Vec<TempDir>,
}

/// The contents of all contexts.
pub struct ContextListing {
    /// Entries by context name.
    pub entries: Vec<(String, Vec<ContextEntry>)>,
    /// The locations of file contents.
    pub files: FileIndex,
}

impl Contexts {
    /// Resolves the contexts, cloning repositories and downloading archives.
    ///
    /// # Errors
    /// Fails if a context is missing or cannot be fetched.
    pub fn open(spec: &BuildSpec) -> Result<Self, ApiError> {
        let keeps = spec
            .args
            .get("BUILDKIT_CONTEXT_KEEP_GIT_DIR")
            .and_then(Option::as_deref);
        let mut contexts = Self {
            keeps_git_dir: keeps.is_some_and(|keeps| matches!(keeps, "1" | "true")),
            main: None,
            additional: BTreeMap::new(),
            layouts: caches(spec),
            piped: None,
            fetched: Vec::new(),
        };
        let dockerfile_is_piped = spec.dockerfile.as_deref() == Some("-");
        if spec.context == "-" {
            if dockerfile_is_piped {
                let error = ApiError::invalid("standard input", "cannot be both the context and the Dockerfile");
                return Err(error.hint("specify a path for one of them"));
            }
            contexts.load_piped(&read_stdin()?, "standard input")?;
        } else if let Some(bytes) = download_url(&spec.context)? {
            contexts.load_piped(&bytes, &spec.context)?;
        } else {
            contexts.main = Some(contexts.locate("context", &spec.context)?);
        }
        if dockerfile_is_piped {
            contexts.piped = Some(text_of(&read_stdin()?, "standard input")?);
        }
        for (name, value) in &spec.additional_contexts {
            if let Some(layout) = ImageLayout::parse(value) {
                let path = existing_dir(&format!("context {name}"), &layout.dir)?;
                contexts.layouts.insert(name.clone(), path);
            } else if !NODE_SCHEMES.iter().any(|scheme| value.starts_with(scheme)) {
                let path = contexts.locate(&format!("context {name}"), value)?;
                contexts.additional.insert(name.clone(), path);
            }
        }
        Ok(contexts)
    }

    /// Returns whether [`Self::open`] would read standard input, clone a repository or download an archive.
    pub fn are_fetched(spec: &BuildSpec) -> bool {
        let is_fetched = |value: &String| value == "-" || is_web(value) || GitSource::parse_context(value).is_some();
        let mut inputs = spec
            .additional_contexts
            .values()
            .chain([&spec.context])
            .chain(&spec.dockerfile);
        inputs.any(is_fetched)
    }

    /// Uses an archive as the context, and any other input as a Dockerfile with an empty context.
    fn load_piped(&mut self, bytes: &[u8], origin: &str) -> Result<(), ApiError> {
        if !repository::is_archive(bytes) {
            self.piped = Some(text_of(bytes, origin)?);
            return Ok(());
        }
        self.main = Some(self.unpacked(bytes, origin)?);
        Ok(())
    }

    /// Removes fetched contexts explicitly, because the thread that reads them may still hold a reference when the
    /// command exits.
    pub fn remove_fetched(&self) {
        self.fetched.iter().for_each(TempDir::remove);
    }

    fn unpacked(&mut self, bytes: &[u8], origin: &str) -> Result<PathBuf, ApiError> {
        let location = TempDir::new()?;
        let path = repository::unpack(bytes, &location, origin)?;
        self.fetched.push(location);
        Ok(path)
    }

    /// Resolves a context to a local directory, fetching it if necessary.
    fn locate(&mut self, what: &str, value: &str) -> Result<PathBuf, ApiError> {
        if let Some(source) = GitSource::parse_context(value).filter(|_| !Path::new(value).is_dir()) {
            let mut source = source.map_err(|error| ApiError::invalid(format!("{what} {value}"), error.to_string()))?;
            source.keep_git_dir |= self.keeps_git_dir;
            let location = TempDir::new()?;
            let path = repository::clone(&source, &location)?;
            self.fetched.push(location);
            return Ok(path);
        }
        if let Some(bytes) = download_url(value)? {
            if repository::is_archive(&bytes) {
                return self.unpacked(&bytes, value);
            }
            let error = ApiError::invalid(format!("{what} {value}"), "is not an archive");
            return Err(error.hint("use a tar archive, optionally gzip-compressed"));
        }
        if value.contains("://") {
            let error = ApiError::invalid(format!("{what} {value}"), "is not a directory, repository or archive");
            return Err(
                error.hint("use a path, https://…/archive.tar.gz, a Git URL, docker-image://NAME or oci-layout://DIR")
            );
        }
        existing_dir(what, value)
    }

    /// Checks a file before it is read on this machine.
    ///
    /// # Errors
    /// If it is in a downloaded or cloned context and resolves to a file outside.
    pub fn check_confined(&self, path: &Path) -> Result<(), ApiError> {
        let escapes = |location: &TempDir| {
            let root = location
                .path()
                .canonicalize()
                .unwrap_or_else(|_| location.path().to_path_buf());
            let is_fetched = path.starts_with(location.path()) || path.starts_with(&root);
            is_fetched && path.canonicalize().is_ok_and(|target| !target.starts_with(&root))
        };
        if !self.fetched.iter().any(escapes) {
            return Ok(());
        }
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Err(ApiError::invalid(name, "resolves outside the build context")
            .hint("replace the symlink with a file in the repository or archive"))
    }

    /// Returns the directory of the main context, if any.
    pub fn main(&self) -> Option<&Path> {
        self.main.as_deref()
    }

    /// Returns the names of the additional contexts sent from this machine.
    pub fn additional_names(&self) -> Vec<String> {
        self.additional.keys().cloned().collect()
    }

    /// Returns the digests cached for a directory by earlier builds. Fetched contexts are temporary and have no cache.
    fn digest_cache(&self, dir: &Path) -> DigestCache {
        let is_temporary = self.fetched.iter().any(|location| dir.starts_with(location.path()));
        if is_temporary {
            DigestCache::default()
        } else {
            DigestCache::load(dir)
        }
    }

    /// Lists the contents of all contexts, applying ignore files. `ignore` holds the rules of the main context.
    ///
    /// # Errors
    /// Fails if an entry cannot be read or is not allowed in a context.
    pub fn walk(&self, ignore: &IgnoreRules) -> Result<ContextListing, ApiError> {
        let mut listing = ContextListing {
            entries: Vec::new(),
            files: FileIndex::default(),
        };
        let main = match &self.main {
            Some(path) => dir::walk(path, ignore, self.digest_cache(path), &mut listing.files)?,
            None => Vec::new(),
        };
        listing.entries.push((MAIN_CONTEXT.to_string(), main));
        for (name, path) in &self.additional {
            let rules = ignore_of(path, self)?;
            let entries = dir::walk(path, &rules, self.digest_cache(path), &mut listing.files)?;
            listing.entries.push((name.clone(), entries));
        }
        for (name, path) in &self.layouts {
            let entries = if path.is_dir() {
                dir::walk(
                    path,
                    &IgnoreRules::default(),
                    DigestCache::for_layout(),
                    &mut listing.files,
                )?
            } else {
                Vec::new()
            };
            listing.entries.push((name.clone(), entries));
        }
        Ok(listing)
    }
}

/// Returns the local cache import directories. Invalid cache sources are reported when the request is built.
fn caches(spec: &BuildSpec) -> BTreeMap<String, PathBuf> {
    let sources = spec.cache_from.iter().filter_map(|location| location.parse().ok());
    let dirs = sources.filter_map(|location| match location {
        BuildCache::Local { dir, .. } => Some((cache_context(&dir), PathBuf::from(dir))),
        BuildCache::Registry { .. } | BuildCache::Inline => None,
    });
    dirs.collect()
}

fn existing_dir(what: &str, value: &str) -> Result<PathBuf, ApiError> {
    let path = PathBuf::from(value);
    match path.metadata() {
        Ok(metadata) if metadata.is_dir() => Ok(path),
        Ok(_) => Err(ApiError::invalid(format!("{what} {value}"), "is not a directory")
            .hint("specify the build context directory; use --file for the Dockerfile")),
        Err(error) => Err(file_error("be read", &path, &error)),
    }
}

/// Reads the `.dockerignore` rules of a directory.
///
/// # Errors
/// Fails if the file exists but cannot be read or parsed.
pub fn ignore_of(dir: &Path, contexts: &Contexts) -> Result<IgnoreRules, ApiError> {
    Ok(read_ignore(&dir.join(".dockerignore"), contexts)?.unwrap_or_default())
}

/// Reads the rules of an ignore file, if it exists.
///
/// # Errors
/// Fails if the file exists but cannot be read or parsed.
pub fn read_ignore(path: &Path, contexts: &Contexts) -> Result<Option<IgnoreRules>, ApiError> {
    contexts.check_confined(path)?;
    match std::fs::read_to_string(path) {
        Ok(text) => match IgnoreRules::parse(&text) {
            Ok(rules) => Ok(Some(rules)),
            Err(error) => Err(ApiError::invalid(path.display().to_string(), error.to_string()).hint("fix the pattern")),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error("be read", path, &error)),
    }
}

fn read_stdin() -> Result<Vec<u8>, ApiError> {
    let mut bytes = Vec::new();
    let read = io::stdin().lock().take(STDIN_BYTES_MAX).read_to_end(&mut bytes);
    read.map_err(|error| file_error("be read", Path::new("standard input"), &error))?;
    Ok(bytes)
}

fn text_of(bytes: &[u8], origin: &str) -> Result<String, ApiError> {
    std::str::from_utf8(bytes)
        .map(ToString::to_string)
        .map_err(|_| ApiError::invalid(origin, "is neither a tar archive nor a Dockerfile"))
}

/// Downloads an HTTP URL that is not a Git repository; returns `None` for any other value. Uses a separate thread,
/// because the caller's thread may not be allowed to block.
fn download_url(value: &str) -> Result<Option<Vec<u8>>, ApiError> {
    if !is_web(value) || GitSource::parse_context(value).is_some() {
        return Ok(None);
    }
    let fetch = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?
            .block_on(download(value))
    };
    let bytes = std::thread::scope(|scope| scope.spawn(fetch).join()).expect("a download does not panic");
    let failed = |error: io::Error| format!("download {}: {error}", redact_credentials(value));
    bytes
        .map(Some)
        .map_err(|error| ApiError::invalid("context", failed(error)))
}

fn is_web(value: &str) -> bool {
    value.starts_with("http://") || value.starts_with("https://")
}

async fn download(url: &str) -> io::Result<Vec<u8>> {
    let mut response = Downloader::new(Dialer::unrestricted()).get(url, &[], || false).await?;
    if response.status() != 200 {
        return Err(io::Error::other(format!("server returned {}", response.status())));
    }
    let mut bytes = Vec::new();
    while let Some(data) = Downloader::next_chunk(&mut response).await? {
        if (bytes.len() + data.len()) as u64 > STDIN_BYTES_MAX {
            return Err(io::Error::other(format!("response exceeds {STDIN_BYTES_MAX} bytes")));
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};

    use super::*;

    /// Starts a server that returns `body` for every request, and returns its URL.
    fn serve(body: Vec<u8>) -> String {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.expect("a connection");
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let _ = lines.take_while(|line| !line.is_empty()).count();
                let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", body.len());
                let written = stream.write_all(head.as_bytes());
                written
                    .and_then(|()| stream.write_all(&body))
                    .expect("response is written");
            }
        });
        format!("http://{address}/context")
    }

    fn open(context: String, additional: Option<String>) -> Result<Contexts, ApiError> {
        let mut spec = BuildSpec {
            context,
            ..BuildSpec::default()
        };
        spec.additional_contexts = additional.into_iter().map(|value| ("lib".to_string(), value)).collect();
        Contexts::open(&spec)
    }

    #[test]
    fn url_context_is_an_archive_or_a_dockerfile() {
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(1);
        header.set_mode(0o644);
        archive.append_data(&mut header, "a", &b"a"[..]).expect("packed");
        let archive = serve(archive.into_inner().expect("packed"));
        let text = serve(b"FROM scratch\n".to_vec());
        let contexts = open(archive.clone(), Some(archive.clone())).expect("fetched");
        assert!(contexts.main().is_some_and(|main| main.join("a").is_file()));
        assert!(contexts.additional["lib"].join("a").is_file() && contexts.piped.is_none());
        let contexts = open(text.clone(), None).expect("fetched");
        assert_eq!(
            (contexts.main(), contexts.piped.as_deref()),
            (None, Some("FROM scratch\n"))
        );
        let error_of = |result: Result<Contexts, ApiError>| result.err().expect("context is rejected").to_string();
        let message = error_of(open(archive, Some(text)));
        assert!(message.contains("is not an archive"), "{message}");
        let message = error_of(open("http://127.0.0.1:1/x.tar".to_string(), None));
        assert!(message.contains("127.0.0.1:1"), "{message}");
    }
}
