//! The jobs that write the files of a step. The first grant of each is the root that it writes to.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::path::Path;

use gantry_dockerfile::{Chmod, InlineFile};
use gantry_helper::{Job, Session};
use gantry_model::ApiError;
use serde::{Deserialize, Serialize};

use super::reply;
use super::source::{TreeSpec, fetch};
use crate::add::archive;
use crate::copy::{Copier, CopyOptions, Owner, ensure_dir};
use crate::error::{BuildError, Result};
use crate::overlay::View;
use crate::tree::{ExcludeRules, Node, NodeKind, SourceMatch, Tree, pick, resolve_existing};

/// Mode of a download, as in Docker.
const DOWNLOAD_MODE: u32 = 0o600;

/// Resolves `user[:group]` with the account files of a root, which it only reads.
#[derive(Serialize, Deserialize)]
pub(crate) struct LookUpOwner(pub(crate) String);

impl Job for LookUpOwner {
    const NAME: &'static str = "look up owner";
    type Output = Owner;

    fn run(self, session: &mut Session) -> std::result::Result<Owner, ApiError> {
        reply(Owner::look_up(&View::from(session.next_grant()?), &self.0))
    }
}

/// Does a part of `COPY`, `ADD` or `WORKDIR`.
#[derive(Serialize, Deserialize)]
pub(crate) struct WriteFiles {
    pub(crate) content: Content,
    pub(crate) destination: String,
    pub(crate) owner: Option<Owner>,
    pub(crate) chmod: Option<Chmod>,
    pub(crate) exclude: Vec<String>,
}

/// What [`WriteFiles`] puts at its destination.
#[derive(Serialize, Deserialize)]
pub(crate) enum Content {
    /// The files that the patterns match.
    Matches {
        tree: TreeSpec,
        patterns: Vec<String>,
        /// Whether their parent directories are copied too.
        parents: bool,
        /// Whether a file that is an archive is extracted.
        unpacks: bool,
    },
    /// A download, which is the second grant.
    Download {
        /// Its URL without credentials, for messages.
        url: String,
        file_name: String,
        /// In seconds since the epoch.
        modified: i64,
        unpacks: bool,
    },
    /// Here-documents, with their time in seconds and nanoseconds since the epoch.
    Inline { files: Vec<InlineFile>, time: (i64, i64) },
    /// An empty directory, unless there is one.
    Directory,
}

impl Job for WriteFiles {
    const NAME: &'static str = "write files";
    type Output = ();

    fn run(self, session: &mut Session) -> std::result::Result<(), ApiError> {
        reply(self.write(session))
    }
}

impl WriteFiles {
    fn write(self, session: &mut Session) -> Result<()> {
        let root = View::from(session.next_grant()?);
        let options = CopyOptions {
            owner: self.owner,
            chmod: self.chmod,
            excluded: ExcludeRules::new(&self.exclude)?,
        };
        let mut target = Target {
            root: &root,
            destination: &self.destination,
            copier: Copier::new(&root, options.clone()),
            options,
        };
        match self.content {
            Content::Matches {
                tree,
                patterns,
                parents,
                unpacks,
            } => {
                let tree = tree.open(session)?;
                for source in pick_and_fetch(session, &*tree, &patterns)? {
                    if unpacks && target.unpack_match(&*tree, &source)? {
                        continue;
                    }
                    match parents {
                        true => target.copier.copy_with_parents(&*tree, &source, target.destination)?,
                        false => target.copier.copy(&*tree, &source, target.destination)?,
                    }
                }
                Ok(())
            }
            Content::Download {
                url,
                file_name,
                modified,
                unpacks,
            } => {
                let mut file = session.next_grant()?;
                match unpacks && target.unpack(&mut file, &url)? {
                    true => Ok(()),
                    false => target.write_download(file, &file_name, modified),
                }
            }
            Content::Inline { files, time } => files
                .iter()
                .try_for_each(|file| target.copier.inline(file, target.destination, time)),
            Content::Directory => ensure_dir(&root, Path::new(target.destination), self.owner).map(drop),
        }
    }
}

fn pick_and_fetch(session: &Session, tree: &dyn Tree, patterns: &[String]) -> Result<Vec<SourceMatch>> {
    let mut matches = Vec::new();
    for pattern in patterns {
        matches.extend(pick(tree, pattern)?);
    }
    fetch(session, tree, matches.iter().map(|source| source.path.as_path()))?;
    Ok(matches)
}

/// The destination of a [`WriteFiles`].
struct Target<'a> {
    root: &'a View,
    destination: &'a str,
    options: CopyOptions,
    copier: Copier<'a>,
}

impl Target<'_> {
    /// Extracts a matched file. Returns false if it is no archive.
    fn unpack_match(&self, tree: &dyn Tree, source: &SourceMatch) -> Result<bool> {
        if tree.node(&source.path)?.is_some_and(|node| node.is_dir()) {
            return Ok(false);
        }
        self.unpack(&mut tree.open(&source.path)?, &format!("{}", source.name.display()))
    }

    /// Extracts a file. Returns false, with the file rewound, if it is no archive.
    fn unpack(&self, file: &mut File, name: &str) -> Result<bool> {
        if !archive::is_archive(file).map_err(BuildError::io("read", name))? {
            return Ok(false);
        }
        archive::unpack(self.root, file, name, self.destination, self.options.owner)?;
        Ok(true)
    }

    fn write_download(&self, file: File, file_name: &str, modified: i64) -> Result<()> {
        let node = Node {
            kind: NodeKind::File { size: 0, digest: None },
            mode: DOWNLOAD_MODE,
            uid: 0,
            gid: 0,
            mtime: (modified, 0),
            link: None,
        };
        let destination = self.copier.file_destination(self.destination, OsStr::new(file_name))?;
        destination.write_file(file, &self.options.meta(&node, Vec::new()))
    }
}

/// Copies a part of a tree into an empty directory, for a mount. The output is the path of that part in the tree.
#[derive(Serialize, Deserialize)]
pub(crate) struct CopyPart {
    pub(crate) tree: TreeSpec,
    pub(crate) path: String,
    /// Whether the part keeps its path. Otherwise its content goes to the top of the directory.
    pub(crate) parents: bool,
}

impl CopyPart {
    fn copy(self, session: &mut Session) -> Result<OsString> {
        let root = View::from(session.next_grant()?);
        let tree = self.tree.open(session)?;
        let found = resolve_existing(&*tree, &self.path)?;
        fetch(session, &*tree, [found.as_path()])?;
        let source = SourceMatch {
            path: found.clone(),
            name: found.clone(),
            kept_from: 0,
        };
        let mut copier = Copier::new(&root, CopyOptions::default());
        match self.parents && !found.as_os_str().is_empty() {
            true => copier.copy_with_parents(&*tree, &source, "/")?,
            false => copier.copy(&*tree, &source, "/")?,
        }
        Ok(found.into_os_string())
    }
}

impl Job for CopyPart {
    const NAME: &'static str = "copy part";
    type Output = OsString;

    fn run(self, session: &mut Session) -> std::result::Result<OsString, ApiError> {
        reply(self.copy(session))
    }
}
