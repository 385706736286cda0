//! The steps that need no container: `COPY`, `ADD` and `WORKDIR`. Each prepares a writable layer, and has a helper fill it.

use std::iter::once;
use std::path::{Path, PathBuf};

use gantry_dockerfile::{Add, AddSource, Chmod, Copy, CreateDir, GitSource, InlineFile, Source, redact_credentials};
use gantry_helper::Grant;
use gantry_image_store::Workspace;

use crate::copy::Owner;
use crate::error::Result;
use crate::git;
use crate::jobs::{Content, LookUpOwner, SourceTree, WriteFiles};
use crate::overlay::{Layers, View, grant_dir};
use crate::work::{BuildJob, TopLayer};

/// The options of an instruction that apply to all of its sources.
struct Instruction<'a> {
    destination: &'a str,
    chown: Option<&'a str>,
    chmod: Option<&'a Chmod>,
    exclude: &'a [String],
    /// Whether the layer is built on an empty tree.
    is_linked: bool,
}

/// The layer of a step while it is written.
struct NewLayer<'a> {
    work: &'a BuildJob<'a>,
    workspace: &'a Workspace,
    instruction: Instruction<'a>,
    upper: PathBuf,
    /// The stage with `upper` on top; `None` for a linked layer.
    view: Option<View>,
    owner: Option<Owner>,
}

impl BuildJob<'_> {
    /// Runs `COPY`, and returns the directory with its changes.
    pub(crate) fn copy(&self, copy: &Copy, top: TopLayer, workspace: &Workspace) -> Result<PathBuf> {
        let instruction = Instruction {
            destination: &copy.destination,
            chown: copy.chown.as_deref(),
            chmod: copy.chmod.as_ref(),
            exclude: &copy.exclude,
            is_linked: copy.link,
        };
        let layer = NewLayer::open(self, instruction, top, workspace)?;
        if !copy.sources.is_empty() {
            let tree = self.tree(&copy.from, workspace)?.with_files()?;
            let content = Content::Matches {
                tree: tree.spec,
                patterns: copy.sources.clone(),
                parents: copy.parents,
                unpacks: false,
            };
            layer.write(content, tree.grants)?;
        }
        layer.write_inline(&copy.files)?;
        Ok(layer.upper)
    }

    /// Runs `ADD`, and returns the directory with its changes.
    pub(crate) fn add(&self, add: &Add, top: TopLayer, workspace: &Workspace) -> Result<PathBuf> {
        let instruction = Instruction {
            destination: &add.destination,
            chown: add.chown.as_deref(),
            chmod: add.chmod.as_ref(),
            exclude: &add.exclude,
            is_linked: add.link,
        };
        let layer = NewLayer::open(self, instruction, top, workspace)?;
        // Paths that follow each other are one job, which keeps the hard links between their files.
        let are_paths = |first: &AddSource, second: &AddSource| path_of(first).and(path_of(second)).is_some();
        for sources in add.sources.chunk_by(are_paths) {
            match &sources[0] {
                AddSource::Path(_) => {
                    let tree = self.tree(&Source::Context, workspace)?.with_files()?;
                    let content = Content::Matches {
                        tree: tree.spec,
                        patterns: sources.iter().filter_map(path_of).cloned().collect(),
                        parents: false,
                        unpacks: add.unpack != Some(false),
                    };
                    layer.write(content, tree.grants)?;
                }
                AddSource::Http {
                    url,
                    file_name,
                    checksum,
                } => {
                    let download = self.downloaded(url, *checksum)?;
                    let content = Content::Download {
                        url: redact_credentials(url),
                        file_name: file_name.clone(),
                        modified: download.modified,
                        unpacks: add.unpack == Some(true),
                    };
                    layer.write(content, vec![Grant::descriptor(download.open()?)])?;
                }
                AddSource::Git(source) => layer.write_repository(source)?,
            }
        }
        layer.write_inline(&add.files)?;
        Ok(layer.upper)
    }

    /// Runs `WORKDIR`, and returns the directory with its changes.
    pub(crate) fn create_workdir(&self, dir: &CreateDir, top: TopLayer, workspace: &Workspace) -> Result<PathBuf> {
        let instruction = Instruction {
            destination: &dir.path,
            chown: Some(&dir.user),
            chmod: None,
            exclude: &[],
            is_linked: false,
        };
        let layer = NewLayer::open(self, instruction, top, workspace)?;
        layer.write(Content::Directory, Vec::new())?;
        Ok(layer.upper)
    }
}

const fn path_of(source: &AddSource) -> Option<&String> {
    match source {
        AddSource::Path(pattern) => Some(pattern),
        AddSource::Http { .. } | AddSource::Git(_) => None,
    }
}

impl<'a> NewLayer<'a> {
    fn open(
        work: &'a BuildJob<'a>,
        instruction: Instruction<'a>,
        top: TopLayer,
        workspace: &'a Workspace,
    ) -> Result<Self> {
        let mut layer = Self {
            work,
            workspace,
            instruction,
            upper: workspace.create_subdir("layer")?,
            view: None,
            owner: None,
        };
        if !layer.instruction.is_linked {
            let layers = Layers {
                lower: work.dirs(top.0, workspace)?,
                writable: Some((layer.upper.clone(), workspace.create_subdir("work")?)),
            };
            layer.view = Some(View::open(&layers, &work.view_mount_point(workspace)?)?);
        }
        if let Some(chown) = layer.instruction.chown.filter(|chown| !chown.is_empty()) {
            let accounts = match &layer.view {
                Some(view) => view.grant()?,
                None => work.view(&work.dirs(top.0, workspace)?, workspace)?.grant()?,
            };
            layer.owner = Some(work.jobs().run(&LookUpOwner(chown.to_string()), [accounts])?);
        }
        Ok(layer)
    }

    fn write(&self, content: Content, grants: Vec<Grant>) -> Result<()> {
        self.write_as(self.owner, content, grants)
    }

    fn write_as(&self, owner: Option<Owner>, content: Content, grants: Vec<Grant>) -> Result<()> {
        let job = WriteFiles {
            content,
            destination: self.instruction.destination.to_string(),
            owner,
            chmod: self.instruction.chmod.cloned(),
            exclude: self.instruction.exclude.to_vec(),
        };
        let root = self.view.as_ref().map_or_else(|| grant_dir(&self.upper), View::grant)?;
        self.work.jobs().run(&job, once(root).chain(grants))
    }

    fn write_inline(&self, files: &[InlineFile]) -> Result<()> {
        if files.is_empty() {
            return Ok(());
        }
        let now = self.work.epoch().unwrap_or_else(|| self.work.builder.config.env.now());
        let ms = i64::try_from(now.0).unwrap_or(0);
        let content = Content::Inline {
            files: files.to_vec(),
            time: (ms / 1000, ms % 1000 * 1_000_000),
        };
        self.write(content, Vec::new())
    }

    fn write_repository(&self, source: &GitSource) -> Result<()> {
        let dir = self.workspace.create_subdir("repository")?;
        let commit = self.work.resolve_commit(source)?;
        let part = git::check_out(self.work, source, &commit, &dir)?;
        let tree = SourceTree::Root {
            root: grant_dir(&dir)?,
            description: format!("repository {}", redact_credentials(&source.remote)),
        };
        let tree = tree.with_files()?;
        let inside = part.strip_prefix(&dir).unwrap_or(Path::new(""));
        let content = Content::Matches {
            tree: tree.spec,
            patterns: vec![inside.to_string_lossy().into_owned()],
            parents: false,
            unpacks: false,
        };
        // Git has created the files as the user of its container.
        let owner = self.owner.unwrap_or(Owner { uid: 0, gid: 0 });
        self.write_as(Some(owner), content, tree.grants)
    }
}
