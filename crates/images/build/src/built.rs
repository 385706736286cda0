//! What a build has produced: steps, stages and targets.

use std::collections::BTreeMap;

use gantry_dockerfile::{Config, Key, StageId};
use gantry_image_store::{ConfigDocument, HistoryEntry};

use crate::cache::CacheRecord;
use crate::work::{BuildJob, TopLayer};

/// A step and the layer that it produced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BuiltStep {
    pub(crate) key: Key,
    /// The step's parent-independent key, if it produces the same layer on every base.
    pub(crate) linked: Option<Key>,
    pub(crate) record: CacheRecord,
}

/// A completed stage.
#[derive(Debug, Clone)]
pub(crate) struct CompletedStage {
    pub(crate) top: TopLayer,
    pub(crate) history: Vec<HistoryEntry>,
    /// The stage's steps, including those of its base stages.
    pub(crate) steps: Vec<BuiltStep>,
    /// The base configuration, which determines the platform.
    pub(crate) base: ConfigDocument,
}

/// A completed target.
pub(crate) struct BuiltTarget<'a> {
    pub(crate) work: BuildJob<'a>,
    pub(crate) config: Config,
    /// All stages that the target needed.
    pub(crate) stages: BTreeMap<StageId, CompletedStage>,
    pub(crate) finished: CompletedStage,
}
