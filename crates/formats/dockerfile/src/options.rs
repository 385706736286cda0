//! Build options that affect the stage graph.

use std::collections::{BTreeMap, BTreeSet};

use gantry_image_spec::Platform;
use gantry_model::spec::BuildSpec;

use crate::budget::Budget;
use crate::ignore::IgnoreRules;

/// Options of `plan`.
#[derive(Debug, Clone)]
pub struct PlanOptions {
    /// Name or number of the stage to build; the last one when absent.
    pub target: Option<String>,
    /// `--build-arg`.
    pub build_args: BTreeMap<String, String>,
    /// `--label`: applied only to the target image.
    pub labels: BTreeMap<String, String>,
    /// `--build-context` names. Each overrides any stage, image or `--from` of the same name.
    pub named_contexts: BTreeSet<String>,
    /// Platform that the build runs on.
    pub build_platform: Platform,
    /// Platform to build for; defaults to the build platform.
    pub target_platform: Option<Platform>,
    /// The context's ignore rules, used to check `COPY` sources.
    pub ignore: Option<IgnoreRules>,
    /// Check every stage, even those that the target does not need (`--check` without a target).
    pub all_stages: bool,
    /// The budget, which the plans for all platforms of a build share.
    pub budget: Budget,
}

impl PlanOptions {
    /// Returns the default options for a build platform.
    #[must_use]
    pub fn new(build_platform: Platform) -> Self {
        Self {
            target: None,
            build_args: BTreeMap::new(),
            labels: BTreeMap::new(),
            named_contexts: BTreeSet::new(),
            build_platform,
            target_platform: None,
            ignore: None,
            all_stages: false,
            budget: Budget::default(),
        }
    }

    /// Returns the options of a build on this machine's architecture, apart from the target platform. Arguments without a value are
    /// omitted.
    #[must_use]
    pub fn for_spec(spec: &BuildSpec) -> Self {
        let args = spec.args.iter();
        let args = args.filter_map(|(name, value)| Some((name.clone(), value.clone()?)));
        let host = Platform::host();
        Self {
            target: spec.target.clone(),
            build_args: args.collect(),
            labels: spec.labels.clone(),
            named_contexts: spec.additional_contexts.keys().cloned().collect(),
            ..Self::new(Platform::new(&host.os, &host.architecture, ""))
        }
    }
}
