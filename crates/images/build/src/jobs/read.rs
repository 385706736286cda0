//! The jobs that only read a tree.

use std::ffi::OsString;
use std::io::{BufWriter, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use gantry_archive::{Entry, Kind, Resolve, TarWriter};
use gantry_helper::{Job, Session};
use gantry_model::{ApiError, Digest};
use nix::fcntl::OFlag;
use serde::{Deserialize, Serialize};

use super::reply;
use super::source::{TreeSpec, fetch};
use crate::error::{BuildError, Result};
use crate::overlay::View;
use crate::tree::{ExcludeRules, NodeKind, Tree, Visit, Walk, digest_matches, digest_subtree, pick, resolve_existing};

/// How much of an archive is written at a time.
const BUFFER_BYTES: usize = 128 << 10;

/// Digests the files that a source of `COPY` or `ADD` matches.
#[derive(Serialize, Deserialize)]
pub(crate) struct DigestFiles {
    pub(crate) tree: TreeSpec,
    pub(crate) pattern: String,
    pub(crate) exclude: Vec<String>,
    pub(crate) parents: bool,
}

impl DigestFiles {
    fn digest(self, session: &mut Session) -> Result<Digest> {
        let excluded = ExcludeRules::new(&self.exclude)?;
        let tree = self.tree.open(session)?;
        digest_matches(&*tree, &pick(&*tree, &self.pattern)?, &excluded, self.parents)
    }
}

impl Job for DigestFiles {
    const NAME: &'static str = "digest files";
    type Output = Digest;

    fn run(self, session: &mut Session) -> std::result::Result<Digest, ApiError> {
        reply(self.digest(session))
    }
}

/// Digests the source of a mount.
#[derive(Serialize, Deserialize)]
pub(crate) struct DigestTree {
    pub(crate) tree: TreeSpec,
    pub(crate) path: String,
}

impl Job for DigestTree {
    const NAME: &'static str = "digest tree";
    type Output = Digest;

    fn run(self, session: &mut Session) -> std::result::Result<Digest, ApiError> {
        let tree = reply(self.tree.open(session))?;
        let found = reply(resolve_existing(&*tree, &self.path))?;
        reply(digest_subtree(&*tree, &found))
    }
}

/// Resolves the symlinks in a path. Pass the output to [`checked_path`].
#[derive(Serialize, Deserialize)]
pub(crate) struct ResolvePath {
    pub(crate) tree: TreeSpec,
    pub(crate) path: String,
}

impl Job for ResolvePath {
    const NAME: &'static str = "resolve path";
    type Output = OsString;

    fn run(self, session: &mut Session) -> std::result::Result<OsString, ApiError> {
        let tree = reply(self.tree.open(session))?;
        reply(resolve_existing(&*tree, &self.path)).map(PathBuf::into_os_string)
    }
}

/// Returns the path on the node of what a helper has found in `root`. The agent mounts it, so it must not lead elsewhere.
pub(crate) fn checked_path(root: &Path, found: OsString) -> Result<PathBuf> {
    let found = PathBuf::from(found);
    if !found.components().all(|part| matches!(part, Component::Normal(_))) {
        return Err(BuildError::errno("mount", found)(nix::Error::EXDEV));
    }
    let opened = Resolve::NoSymlinks.open(View::dir(root)?, &found, OFlag::O_PATH);
    opened.map_err(BuildError::errno("mount", &found))?;
    Ok(root.join(found))
}

/// Makes sure that the node has a file of a context. The output is its verified digest, or `None` if the context has no such file.
#[derive(Serialize, Deserialize)]
pub(crate) struct FetchFile {
    pub(crate) tree: TreeSpec,
    pub(crate) path: String,
}

impl Job for FetchFile {
    const NAME: &'static str = "fetch file";
    type Output = Option<Digest>;

    fn run(self, session: &mut Session) -> std::result::Result<Option<Digest>, ApiError> {
        let tree = reply(self.tree.open(session))?;
        let path = Path::new(&self.path);
        let Some(NodeKind::File { digest, .. }) = reply(tree.node(path))?.map(|node| node.kind) else {
            return Ok(None);
        };
        reply(fetch(session, &*tree, [path]))?;
        Ok(digest)
    }
}

/// Writes all files of a tree as a tar archive. Its own grant is the stream.
#[derive(Serialize, Deserialize)]
pub(crate) struct PackTree {
    pub(crate) tree: TreeSpec,
}

impl Job for PackTree {
    const NAME: &'static str = "pack tree";
    type Output = ();

    fn run(self, session: &mut Session) -> std::result::Result<(), ApiError> {
        let mut archive = TarWriter::new(BufWriter::with_capacity(BUFFER_BYTES, session.next_grant()?));
        let tree = reply(self.tree.open(session))?;
        reply(append(&*tree, &mut archive))?;
        let finished = archive.finish().and_then(|mut stream| stream.flush());
        reply(finished.map_err(BuildError::io("send", "the files")))
    }
}

fn append(tree: &dyn Tree, archive: &mut TarWriter<impl Write>) -> Result<()> {
    let mut walk = Walk::new(tree, Path::new(""))?;
    while let Some(visit) = walk.step()? {
        let Visit::Entry(entry) = visit else { continue };
        let path = entry.path.as_path();
        let node = &entry.node;
        let mut name = path.as_os_str().as_bytes().to_vec();
        if matches!(node.kind, NodeKind::Dir) {
            name.push(b'/');
        }
        let member = |kind| Entry {
            uid: node.uid,
            gid: node.gid,
            mtime: node.mtime.0.max(0),
            ..Entry::plain(&name, kind, node.mode)
        };
        let written = match &node.kind {
            NodeKind::Dir => {
                walk.enter(&entry)?;
                archive.begin(&member(Kind::Directory))
            }
            NodeKind::File { size, .. } => archive.append(
                &Entry {
                    size: *size,
                    ..member(Kind::File)
                },
                tree.open(path)?,
            ),
            NodeKind::Link(target) => {
                let link = target.as_os_str().as_bytes();
                archive.begin(&Entry {
                    link,
                    ..member(Kind::Symlink)
                })
            }
            NodeKind::Special { format, device } => {
                Kind::of_file(*format, *device).map_or(Ok(()), |kind| archive.begin(&member(kind)))
            }
            NodeKind::Socket => Ok(()),
        };
        written.map_err(BuildError::io("send", path))?;
    }
    Ok(())
}
