//! Executes one step: computes its key, then reuses the cached layer or builds a new one.

use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};

use gantry_dockerfile::{GitSource, Input, Key, Operation, Platform, Source, Stage, Step, redact_credentials};
use gantry_image_store::{GcNode, UpperLayer, Workspace};
use gantry_model::{Digest, Timestamp};

use crate::add::download;
use crate::built::BuiltStep;
use crate::cache::{CacheRecord, description_of};
use crate::emulation;
use crate::error::{BuildError, Result};
use crate::git;
use crate::jobs::{DigestFiles, DigestTree};
use crate::run;
use crate::work::{BuildJob, TopLayer};

/// The result of a step.
#[derive(Debug, Clone)]
pub(crate) struct StepOutcome {
    pub(crate) step: BuiltStep,
    pub(crate) cached: bool,
}

impl StepOutcome {
    pub(crate) fn top(&self) -> TopLayer {
        TopLayer(Some(self.step.record.chain))
    }
}

impl BuildJob<'_> {
    /// Builds a step's layer or takes it from the cache. `id` is the step's progress ID.
    pub(crate) fn step(&self, id: u32, (stage, step): (&Stage, &Step), top: TopLayer) -> Result<StepOutcome> {
        for stage in step.operation.stages() {
            self.wait_for(stage)?;
        }
        self.cancel.check()?;
        self.started(id);
        let workspace = self.store.workspace();
        let inputs = step.operation.inputs();
        let digests = inputs
            .iter()
            .map(|input| self.digest_input(input, &workspace))
            .collect::<Result<Vec<_>>>()?;
        let Some(own) = step.operation.key(top.key(), &digests) else {
            return Err(BuildError::rejected("cannot execute a step that produces no layer", ""));
        };
        // The epoch affects file timestamps.
        let own = match self.epoch() {
            Some(epoch) => own.with_layer(Key(Digest::from_bytes(sha256(
                format!("epoch {}", epoch.millis()).as_bytes(),
            )))),
            None => own,
        };
        // A shared layer could be poisoned through cache and secret mounts, whose content is not part of the key, and could be read by
        // anyone who knows the digests of its inputs.
        let own = match self.request.namespace() {
            Some(namespace) => own.with_layer(Key(Digest::from_bytes(sha256(
                format!("namespace {namespace}").as_bytes(),
            )))),
            None => own,
        };
        // A linked layer's own key is parent-independent, but the layer is stored on top of its parent.
        let key = top.key().with_layer(own);
        let linked = step.operation.is_parent_independent().then_some(own);
        let _key_guard = self.builder.permits.lock_key(key, self.cancel)?;
        let hit = match self.is_cache_disabled(stage) {
            true => None,
            false => match self.cached(key, top)? {
                None => self.rebase_linked(key, linked, top)?,
                hit => hit,
            },
        };
        if let Some(record) = hit {
            let built_step = BuiltStep { key, linked, record };
            return Ok(StepOutcome {
                step: built_step,
                cached: true,
            });
        }
        let _permit = self.builder.permits.permit(self.request.namespace(), self.cancel)?;
        let upper = self.execute(id, (stage, step), top, &workspace)?;
        let record = self.commit(key, step, top, &upper)?;
        if let Some(own) = linked {
            self.builder.cache.insert_digest(own, key.0)?;
        }
        let built_step = BuiltStep { key, linked, record };
        Ok(StepOutcome {
            step: built_step,
            cached: false,
        })
    }

    /// Whether the cache is disabled for a stage.
    fn is_cache_disabled(&self, stage: &Stage) -> bool {
        let spec = &self.request.spec;
        let mut named = spec.no_cache_filter.iter();
        spec.no_cache || named.any(|name| name.eq_ignore_ascii_case(&stage.name))
    }

    /// Rebases a linked step's layer, built locally or imported, onto `top`. The parent-independent key maps to the key
    /// of the layer's record.
    fn rebase_linked(&self, key: Key, linked: Option<Key>, top: TopLayer) -> Result<Option<CacheRecord>> {
        let cache = &self.builder.cache;
        let Some(own) = linked else {
            return Ok(None);
        };
        let Some(record) = self
            .rebase_local(own, top)
            .or_else(|| self.import_linked_layer(own, top))
        else {
            return Ok(None);
        };
        cache.insert(key, record.clone())?;
        cache.insert_digest(own, key.0)?;
        Ok(Some(record))
    }

    /// Rebases a locally cached linked layer. Returns `None` if it was garbage collected or cannot be rebased.
    fn rebase_local(&self, own: Key, top: TopLayer) -> Option<CacheRecord> {
        let cache = &self.builder.cache;
        let config = &self.builder.config;
        let record = cache.find(Key(cache.digest(own)?), &*config.env)?;
        let chain = self.store.rebase_layer(self.lease, record.chain, top.0).ok()?;
        Some(CacheRecord { chain, ..record })
    }

    /// Returns the cached layer for `key`. `top` and its ancestors must be present.
    fn cached(&self, key: Key, top: TopLayer) -> Result<Option<CacheRecord>> {
        let config = &self.builder.config;
        let Some(record) = self.builder.cache.find(key, &*config.env) else {
            return self.import_layer(key, top);
        };
        // Take the lease before checking, to avoid a race with the garbage collector.
        self.lease.retain(GcNode::Layer(record.chain))?;
        if self.store.has_layer_on(record.chain, top.0) {
            return Ok(Some(record));
        }
        self.builder.cache.forget(key);
        self.import_layer(key, top)
    }

    fn commit(&self, key: Key, step: &Step, top: TopLayer, upper: &Path) -> Result<CacheRecord> {
        let config = &self.builder.config;
        let layer = UpperLayer {
            upper,
            parent: top.0,
            epoch: self.epoch(),
        };
        let committed = match step.operation {
            Operation::Run(_) => self.store.commit_layer(self.lease, &layer)?,
            Operation::Copy(_) | Operation::Add(_) | Operation::CreateDir(_) | Operation::Config => {
                self.store.adopt_layer(self.lease, &layer)?
            }
        };
        let now = config.env.now();
        let record = CacheRecord {
            chain: committed.chain,
            size: committed.size.0,
            description: description_of(&step.history.created_by),
            created_at: self.epoch().map_or(now, |epoch| epoch.min(now)),
            used_at: now,
        };
        self.builder.cache.insert(key, record.clone())?;
        Ok(record)
    }

    /// `SOURCE_DATE_EPOCH`.
    pub(crate) fn epoch(&self) -> Option<Timestamp> {
        let seconds = self.request.source_date_epoch.or(self.graph.source_date_epoch);
        seconds.map(|seconds| Timestamp(seconds.saturating_mul(1000)))
    }

    fn execute(
        &self,
        id: u32,
        (stage, step): (&Stage, &Step),
        top: TopLayer,
        workspace: &Workspace,
    ) -> Result<PathBuf> {
        match &step.operation {
            Operation::Run(command) => {
                require_own_platform(&stage.platform)?;
                run::run(self, id, command, top.0, workspace)
            }
            Operation::Copy(copy) => self.copy(copy, top, workspace),
            Operation::Add(add) => self.add(add, top, workspace),
            Operation::CreateDir(dir) => self.create_workdir(dir, top, workspace),
            Operation::Config => workspace.create_subdir("layer").map_err(Into::into),
        }
    }

    // Inputs

    fn digest_input(&self, input: &Input<'_>, workspace: &Workspace) -> Result<Digest> {
        match input {
            Input::Files {
                from,
                pattern,
                exclude,
                parents,
            } => self.memoized_digest(from, &format!("files {parents} {pattern:?} {exclude:?}"), || {
                let tree = self.tree(from, workspace)?.with_names()?;
                let job = DigestFiles {
                    tree: tree.spec,
                    pattern: pattern.to_string(),
                    exclude: exclude.to_vec(),
                    parents: *parents,
                };
                self.jobs().run(&job, tree.grants)
            }),
            Input::Tree { from, path } => self.memoized_digest(from, &format!("tree {path:?}"), || {
                let tree = self.tree(from, workspace)?.with_names()?;
                let job = DigestTree {
                    tree: tree.spec,
                    path: path.to_string(),
                };
                self.jobs().run(&job, tree.grants)
            }),
            Input::Http { url, checksum } => Ok(self.downloaded(url, *checksum)?.digest),
            Input::Git(git) => Ok(Digest::from_bytes(sha256(self.resolve_commit(git)?.as_bytes()))),
        }
    }

    /// Memoizes the digest of part of a layered tree, which is immutable.
    fn memoized_digest(&self, from: &Source, what: &str, find: impl FnOnce() -> Result<Digest>) -> Result<Digest> {
        let Some(top) = self.top_of(from)? else { return find() };
        let key = top.key().with_layer(Key(Digest::from_bytes(sha256(what.as_bytes()))));
        if let Some(digest) = self.builder.cache.digest(key) {
            return Ok(digest);
        }
        let digest = find()?;
        self.builder.cache.insert_digest(key, digest)?;
        Ok(digest)
    }

    /// Resolves a Git source once per build, so that concurrent pushes have no effect.
    pub(crate) fn resolve_commit(&self, source: &GitSource) -> Result<String> {
        let reference = source.reference.iter().map(|reference| format!("#{reference}"));
        let uri = std::iter::once(source.remote.clone())
            .chain(reference)
            .collect::<String>();
        let mut commits = self.commits.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(commit) = commits.get(&uri) {
            return git::verify_commit(source, commit.clone());
        }
        let commit = git::resolve_commit(self, source)?;
        commits.insert(uri, commit.clone());
        Ok(commit)
    }

    /// Downloads a URL at most once per build.
    pub(crate) fn downloaded(&self, url: &str, wanted: Option<Digest>) -> Result<Arc<download::Download>> {
        let mut downloads = self.downloads.lock().unwrap_or_else(PoisonError::into_inner);
        let file = match downloads.get(url) {
            Some(file) => Arc::clone(file),
            None => {
                let file = Arc::new(download::fetch(url, self.request, self.builder, self.cancel)?);
                downloads.insert(url.to_string(), Arc::clone(&file));
                file
            }
        };
        match wanted {
            Some(expected) if expected != file.digest => Err(BuildError::DigestMismatch {
                what: redact_credentials(url),
                expected: expected.to_string(),
                found: file.digest,
            }),
            _ => Ok(file),
        }
    }
}

/// Checks that this node can run commands for the stage's platform.
fn require_own_platform(wanted: &Platform) -> Result<()> {
    let own = Platform::host();
    let is_own = wanted.os == own.os && wanted.architecture == own.architecture;
    if is_own || emulation::is_supported(&own, wanted) {
        return Ok(());
    }
    Err(BuildError::rejected(
        format!("this node runs {own} and cannot RUN commands for {wanted}"),
        "build on a node of that platform with --node, register an emulator on this one (binfmt_misc: package \
         qemu-user-static), or move RUN to a stage with FROM --platform=$BUILDPLATFORM",
    ))
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    use sha2::{Digest as _, Sha256};
    Sha256::digest(bytes).into()
}
