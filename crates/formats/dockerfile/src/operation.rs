//! Build operations: the instructions of a stage with all variables expanded.

use std::collections::BTreeMap;

use gantry_model::{ByteSize, Digest, ImageReference};
use serde::{Deserialize, Serialize};

use crate::diagnostic::Span;
use crate::key::{Key, KeyBuilder};

/// The 0-based index of a stage in the file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StageId(pub u32);

/// One instruction of a stage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Source location; for an `ONBUILD` trigger, that of `FROM`.
    pub span: Span,
    /// Progress title, such as `[build 2/5] RUN make`. Configuration-only instructions are not numbered.
    pub title: String,
    /// Whether the step is an `ONBUILD` trigger of the base image.
    pub on_build: bool,
    /// The operation to execute.
    pub operation: Operation,
    /// The step's image history entry.
    pub history: History,
}

/// An image history entry, without its timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct History {
    /// As BuildKit writes it: `RUN /bin/sh -c make # buildkit`.
    pub created_by: String,
    /// Whether the step produces no layer.
    pub empty_layer: bool,
}

impl History {
    /// The `comment` of every entry.
    pub const COMMENT: &'static str = "buildkit.dockerfile.v0";
}

/// The operation for one instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// `RUN`.
    Run(Box<Run>),
    /// `COPY`.
    Copy(Copy),
    /// `ADD`.
    Add(Add),
    /// `WORKDIR`.
    CreateDir(CreateDir),
    /// Any other instruction. It changes only the configuration, which [`ResolvedStage::config`](crate::ResolvedStage)
    /// already reflects.
    Config,
}

/// Runs a command in the stage's current root filesystem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// Program and arguments; shell and options come first for the shell form.
    pub args: Vec<String>,
    /// A here-document with a shebang line, executed by `args`.
    pub script: Option<Script>,
    /// The image's variables and the arguments in scope, in order.
    pub env: Vec<(String, String)>,
    /// Proxy variables such as `HTTP_PROXY` from `--build-arg`. Passed to the process but excluded from the cache key
    /// and history.
    pub proxy: BTreeMap<String, String>,
    /// Absolute working directory.
    pub working_dir: String,
    /// `user[:group]`; empty is root.
    pub user: String,
    /// Mounts, in the order given.
    pub mounts: Vec<Mount>,
    /// Network mode.
    pub network: Network,
    /// Security mode.
    pub security: Security,
    /// Hostname; the builder chooses one if `None`.
    pub hostname: Option<String>,
}

/// A here-document executed as a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Script {
    /// Absolute path in the container (read-only, mode 0755), such as `/dev/pipes/EOF`.
    pub path: String,
    /// The script, starting with `#!`.
    pub content: String,
}

/// `RUN --network`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Network {
    /// The build's default network.
    #[default]
    Default,
    /// Loopback only.
    None,
    /// The host network; requires an entitlement.
    Host,
}

/// `RUN --security`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Security {
    /// The default container sandbox.
    #[default]
    Sandbox,
    /// All capabilities; requires an entitlement.
    Insecure,
}

/// `RUN --mount`. Targets are absolute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mount {
    /// A bind mount of part of a source tree.
    Bind {
        /// Absolute path in the container.
        target: String,
        /// The source tree.
        from: Source,
        /// Absolute path in that tree.
        source: String,
        /// If false, writes are allowed but discarded.
        read_only: bool,
    },
    /// A directory that persists between builds. Its content is not part of the cache key, so results must not depend
    /// on it.
    Cache {
        /// Absolute path in the container.
        target: String,
        /// Cache ID.
        id: String,
        /// Sharing mode for concurrent use.
        sharing: Sharing,
        /// Source of the initial content; empty if `None`.
        from: Option<Source>,
        /// Absolute path in that tree.
        source: String,
        /// Whether the mount is read-only.
        read_only: bool,
        /// Mode of a new cache directory; 0755 by default.
        mode: Option<u32>,
        /// Owner of a new cache directory.
        uid: u32,
        /// Group of a new cache directory.
        gid: u32,
    },
    /// A tmpfs mount.
    Tmpfs {
        /// Absolute path in the container.
        target: String,
        /// Size limit.
        size: Option<ByteSize>,
    },
    /// A secret, as a file, a variable or both.
    Secret {
        /// Secret ID.
        id: String,
        /// Absolute path of the file, if any.
        target: Option<String>,
        /// Environment variable to set, if any.
        variable: Option<String>,
        /// Whether the build fails if the secret is missing.
        required: bool,
        /// File mode; 0400 by default.
        mode: Option<u32>,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
    },
    /// A socket forwarded to the user's SSH agent, exposed as `SSH_AUTH_SOCK`.
    Ssh {
        /// Agent ID, such as `default`.
        id: String,
        /// Absolute path of the socket; defaults to `/run/buildkit/ssh_agent.N`, with N starting at 0.
        target: String,
        /// Whether the build fails if the agent is missing.
        required: bool,
        /// Socket mode; 0600 by default.
        mode: Option<u32>,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
    },
}

/// `sharing=` of a cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Sharing {
    /// Used concurrently by all builds.
    #[default]
    Shared,
    /// Each concurrent build gets its own instance.
    Private,
    /// Used by one build at a time.
    Locked,
}

/// A file tree that an operation reads from.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The build's context.
    Context,
    /// The final tree of a stage.
    Stage(StageId),
    /// The tree of an image.
    Image(ImageReference),
    /// `--build-context NAME=`.
    Named(String),
    /// An empty tree.
    Scratch,
}

/// Copies files into the tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Copy {
    /// The source tree.
    pub from: Source,
    /// Paths and patterns (`*`, `?`, `[…]`, `**`) relative to the tree's root; `.` is the whole tree. With `parents`,
    /// an inner `./` marks the start of the preserved path.
    pub sources: Vec<String>,
    /// Here-documents.
    pub files: Vec<InlineFile>,
    /// Absolute destination path. A trailing `/` is preserved and denotes a directory.
    pub destination: String,
    /// `user[:group]`, names or numbers; root when absent.
    pub chown: Option<String>,
    /// Mode of the copied files; preserved if `None`.
    pub chmod: Option<Chmod>,
    /// `--link`: build the layer on an empty tree, independently of lower layers.
    pub link: bool,
    /// Preserve the parent directories of each source.
    pub parents: bool,
    /// Patterns to exclude.
    pub exclude: Vec<String>,
}

/// A here-document that becomes a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InlineFile {
    /// File name.
    pub name: String,
    /// Content, with variables expanded and leading tabs stripped if requested.
    pub content: String,
}

/// Copies, downloads or unpacks into the tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Add {
    /// Sources, in order.
    pub sources: Vec<AddSource>,
    /// Here-documents.
    pub files: Vec<InlineFile>,
    /// As in [`struct@Copy`].
    pub destination: String,
    /// As in [`struct@Copy`].
    pub chown: Option<String>,
    /// As in [`struct@Copy`].
    pub chmod: Option<Chmod>,
    /// As in [`struct@Copy`].
    pub link: bool,
    /// As in [`struct@Copy`].
    pub exclude: Vec<String>,
    /// Whether to extract archives. By default, archives from the context are extracted and downloads are not.
    pub unpack: Option<bool>,
}

/// A source of `ADD`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddSource {
    /// A path in the context, as in [`Copy::sources`].
    Path(String),
    /// A download.
    Http {
        /// The URL.
        url: String,
        /// File name to use if the destination is a directory.
        file_name: String,
        /// Expected digest.
        checksum: Option<Digest>,
    },
    /// A repository's files.
    Git(GitSource),
}

/// A commit of a Git repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GitSource {
    /// The remote, as passed to `git fetch`.
    pub remote: String,
    /// Branch, tag or commit; the remote's default when absent.
    pub reference: Option<String>,
    /// Subdirectory; the whole tree if `None`.
    pub subdir: Option<String>,
    /// Whether to keep `.git`.
    pub keep_git_dir: bool,
    /// Expected commit.
    pub checksum: Option<String>,
    /// Whether to fetch submodules.
    pub submodules: bool,
}

/// Creates the `WORKDIR` directory and any missing parents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateDir {
    /// Absolute, not `/`.
    pub path: String,
    /// Owner of new directories as `user[:group]`; empty means root.
    pub user: String,
}

/// `--chmod`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Chmod {
    /// `0755`.
    Octal(u32),
    /// `u=rwX,go=rX`; evaluated by [`Chmod::apply`].
    Symbolic(String),
}

/// An input of an operation. The builder computes its digest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input<'o> {
    /// The files matched by a source, including paths and any preserved modes and owners. Symbolic links leading to the
    /// source are followed.
    Files {
        /// The source tree.
        from: &'o Source,
        /// As in [`Copy::sources`].
        pattern: &'o str,
        /// Patterns to exclude.
        exclude: &'o [String],
        /// Whether parent directories are preserved.
        parents: bool,
    },
    /// A mounted subtree.
    Tree {
        /// The source tree.
        from: &'o Source,
        /// Absolute path.
        path: &'o str,
    },
    /// A download, identified by its content digest.
    Http {
        /// The URL.
        url: &'o str,
        /// Expected digest, verified even if the step is cached.
        checksum: Option<Digest>,
    },
    /// A repository, identified by the commit that the reference currently resolves to.
    Git(&'o GitSource),
}

impl Operation {
    /// Returns the inputs to digest for [`Operation::key`], in order.
    #[must_use]
    pub fn inputs(&self) -> Vec<Input<'_>> {
        match self {
            Self::Run(run) => run.mounts.iter().filter_map(Mount::input).collect(),
            Self::Copy(copy) => copy.inputs().collect(),
            Self::Add(add) => add.inputs().collect(),
            Self::CreateDir(_) | Self::Config => Vec::new(),
        }
    }

    /// Returns the stages that this operation reads from.
    #[must_use]
    pub fn stages(&self) -> Vec<StageId> {
        let stage = |source: &Source| match source {
            Source::Stage(id) => Some(*id),
            Source::Context | Source::Image(_) | Source::Named(_) | Source::Scratch => None,
        };
        match self {
            Self::Run(run) => run.mounts.iter().filter_map(Mount::from).filter_map(stage).collect(),
            Self::Copy(copy) => stage(&copy.from).into_iter().collect(),
            Self::Add(_) | Self::CreateDir(_) | Self::Config => Vec::new(),
        }
    }

    /// Whether the layer is independent of its parent and can be reused on any tree (`--link`). False if `--chown` uses
    /// names, which are resolved in the parent tree.
    #[must_use]
    pub fn is_parent_independent(&self) -> bool {
        let (link, chown) = match self {
            Self::Copy(copy) => (copy.link, copy.chown.as_deref()),
            Self::Add(add) => (add.link, add.chown.as_deref()),
            Self::Run(_) | Self::CreateDir(_) | Self::Config => return false,
        };
        let is_number = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
        link && chown.is_none_or(|chown| chown.split(':').all(is_number))
    }

    /// Returns the key of the layer produced on `parent` from inputs with the given digests, or `None` if the operation
    /// produces no layer. The resulting tree has the key `parent.with_layer(key)`.
    #[must_use]
    pub fn key(&self, parent: Key, inputs: &[Digest]) -> Option<Key> {
        let key = match self {
            Self::Run(run) => run.describe(KeyBuilder::new("run").key(parent)),
            Self::Copy(copy) => copy.describe(KeyBuilder::new("copy"), parent),
            Self::Add(add) => add.describe(KeyBuilder::new("add"), parent),
            Self::CreateDir(dir) => KeyBuilder::new("mkdir").key(parent).text(&dir.path).text(&dir.user),
            Self::Config => return None,
        };
        let digests: Vec<String> = inputs.iter().map(ToString::to_string).collect();
        Some(key.texts(digests.iter().map(String::as_str)).finish())
    }
}

impl Run {
    fn describe(&self, key: KeyBuilder) -> KeyBuilder {
        let env: Vec<String> = self.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let key = key
            .texts(self.args.iter().map(String::as_str))
            .texts(env.iter().map(String::as_str))
            .text(&self.working_dir)
            .text(&self.user)
            .text(&format!("{:?} {:?}", self.network, self.security))
            .option(self.script.as_ref().map(|script| script.path.as_str()))
            .option(self.script.as_ref().map(|script| script.content.as_str()));
        // Hashed only if set, so that existing cache keys remain valid.
        let key = match &self.hostname {
            Some(hostname) => key.text(hostname),
            None => key,
        };
        let mounts: Vec<String> = self.mounts.iter().map(Mount::describe).collect();
        key.texts(mounts.iter().map(String::as_str))
    }
}

impl Mount {
    /// Returns the mount's source tree, if any.
    #[must_use]
    pub const fn from(&self) -> Option<&Source> {
        match self {
            Self::Bind { from, .. } => Some(from),
            Self::Cache { from, .. } => from.as_ref(),
            Self::Tmpfs { .. } | Self::Secret { .. } | Self::Ssh { .. } => None,
        }
    }

    fn input(&self) -> Option<Input<'_>> {
        match self {
            Self::Bind { from, source, .. } => Some(Input::Tree { from, path: source }),
            Self::Cache { .. } | Self::Tmpfs { .. } | Self::Secret { .. } | Self::Ssh { .. } => None,
        }
    }

    /// Describes the mount for the cache key. The source tree is omitted because it is hashed by content as an input.
    fn describe(&self) -> String {
        match self {
            Self::Bind { target, read_only, .. } => format!("bind {read_only} {target}"),
            Self::Cache { target, id, .. } => format!("cache {} {id} {target}", id.len()),
            Self::Tmpfs { target, size } => format!("tmpfs {size:?} {target}"),
            Self::Secret {
                id, target, variable, ..
            } => format!("secret {} {id} {target:?} {variable:?}", id.len()),
            Self::Ssh { id, target, .. } => format!("ssh {} {id} {target}", id.len()),
        }
    }
}

impl Copy {
    fn inputs(&self) -> impl Iterator<Item = Input<'_>> {
        self.sources.iter().map(|pattern| Input::Files {
            from: &self.from,
            pattern,
            exclude: &self.exclude,
            parents: self.parents,
        })
    }

    /// A linked layer does not depend on its parent. Source names are covered by the input digests where relevant; here
    /// they matter only because they determine destination names.
    fn describe(&self, key: KeyBuilder, parent: Key) -> KeyBuilder {
        let key = if self.link {
            key.flag(true)
        } else {
            key.flag(false).key(parent)
        };
        describe_placement(key.flag(self.parents), self)
    }
}

/// Hashes the destination and ownership options shared by `COPY` and `ADD`.
fn describe_placement(key: KeyBuilder, copy: &Copy) -> KeyBuilder {
    let chmod = copy.chmod.as_ref().map(|chmod| format!("{chmod:?}"));
    let files = copy
        .files
        .iter()
        .flat_map(|file| [file.name.as_str(), file.content.as_str()]);
    let files: Vec<&str> = files.collect();
    key.texts(copy.sources.iter().map(String::as_str))
        .texts(files.into_iter())
        .text(&copy.destination)
        .option(copy.chown.as_deref())
        .option(chmod.as_deref())
        .texts(copy.exclude.iter().map(String::as_str))
}

impl Add {
    fn inputs(&self) -> impl Iterator<Item = Input<'_>> {
        self.sources.iter().map(|source| match source {
            AddSource::Path(pattern) => Input::Files {
                from: &Source::Context,
                pattern,
                exclude: &self.exclude,
                parents: false,
            },
            AddSource::Http { url, checksum, .. } => Input::Http {
                url,
                checksum: *checksum,
            },
            AddSource::Git(git) => Input::Git(git),
        })
    }

    fn describe(&self, key: KeyBuilder, parent: Key) -> KeyBuilder {
        let sources = self.sources.iter().map(|source| match source {
            AddSource::Path(path) => format!("path {path}"),
            AddSource::Http { file_name, .. } => format!("http {file_name}"),
            AddSource::Git(git) => format!("git {:?} {} {}", git.subdir, git.keep_git_dir, git.submodules),
        });
        let placement = Copy {
            from: Source::Context,
            sources: sources.collect(),
            files: self.files.clone(),
            destination: self.destination.clone(),
            chown: self.chown.clone(),
            chmod: self.chmod.clone(),
            link: self.link,
            parents: false,
            exclude: self.exclude.clone(),
        };
        placement.describe(key.text(&format!("{:?}", self.unpack)), parent)
    }
}
