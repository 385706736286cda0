//! Dockerfile outline: the build targets, and the arguments, secrets and SSH agents that a target uses.
//!
//! As in BuildKit, a description is a comment directly above `FROM` or `ARG` that starts with the name:
//! `# GO_VERSION is the release to build with`.

use std::collections::BTreeMap;

use super::{Graph, ResolvedStage, StageId, resolve_all};
use crate::ast::{Instruction, Kind};
use crate::diagnostic::Diagnostic;
use crate::operation::{Mount, Operation};

/// A named target or argument, with an optional description.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OutlineEntry {
    /// Target or argument name.
    pub name: String,
    /// Description from the preceding comment.
    pub description: String,
    /// For an argument, its effective value, if any.
    pub value: Option<String>,
}

/// The inputs of a build target.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outline {
    /// The stage.
    pub target: OutlineEntry,
    /// Global `ARG`s and those of the required stages, in file order.
    pub arguments: Vec<OutlineEntry>,
    /// `RUN --mount=type=secret` IDs, mapped to whether the secret is required.
    pub secrets: BTreeMap<String, bool>,
    /// `RUN --mount=type=ssh` IDs, mapped to whether the agent is required.
    pub ssh: BTreeMap<String, bool>,
}

impl Graph {
    /// Returns the buildable stages, in file order.
    #[must_use]
    pub fn targets(&self) -> Vec<OutlineEntry> {
        self.stages.iter().map(|stage| self.target_entry(stage.id)).collect()
    }

    /// Returns the outline of the target.
    ///
    /// # Errors
    /// Returns the errors in the stages that the target needs.
    pub fn outline(&self) -> Result<Outline, Vec<Diagnostic>> {
        let dockerfile = &self.shared.dockerfile;
        let mut outline = Outline {
            target: self.target_entry(self.target),
            ..Outline::default()
        };
        let globals = |name: &str| self.shared.globals.values.get(name).map(str::to_string);
        for instruction in &dockerfile.arguments {
            outline.add_arguments(instruction, globals);
        }
        for (id, resolved) in resolve_all(self, &self.needed) {
            let resolved = resolved?;
            let value = |name: &str| {
                let own = resolved.inherited.arguments.iter().find(|(own, _)| own == name);
                own.and_then(|(_, value)| value.clone())
            };
            for instruction in &dockerfile.stages[id.0 as usize].instructions {
                outline.add_arguments(instruction, value);
            }
            outline.add_mounts(&resolved);
        }
        Ok(outline)
    }

    fn target_entry(&self, id: StageId) -> OutlineEntry {
        let from = &self.shared.dockerfile.stages[id.0 as usize].from;
        let name = self.stage(id).name.clone();
        OutlineEntry {
            description: description(from, &name),
            name,
            value: None,
        }
    }
}

impl Outline {
    fn add_arguments(&mut self, instruction: &Instruction, value: impl Fn(&str) -> Option<String>) {
        let Kind::Arg(arguments) = &instruction.kind else {
            return;
        };
        for argument in arguments {
            let name = argument.name.text.clone();
            let description = description(instruction, &name);
            let value = value(&name);
            match self.arguments.iter_mut().find(|known| known.name == name) {
                // `ARG NAME` in a stage imports the global argument.
                Some(known) if known.description.is_empty() => known.description = description,
                Some(_) => {}
                None => self.arguments.push(OutlineEntry {
                    name,
                    description,
                    value,
                }),
            }
        }
    }

    fn add_mounts(&mut self, stage: &ResolvedStage) {
        let runs = stage.steps.iter().filter_map(|step| match &step.operation {
            Operation::Run(run) => Some(&run.mounts),
            _ => None,
        });
        for mount in runs.flatten() {
            match mount {
                Mount::Secret { id, required, .. } => *self.secrets.entry(id.clone()).or_default() |= required,
                Mount::Ssh { id, required, .. } => *self.ssh.entry(id.clone()).or_default() |= required,
                Mount::Bind { .. } | Mount::Cache { .. } | Mount::Tmpfs { .. } => {}
            }
        }
    }
}

fn description(instruction: &Instruction, name: &str) -> String {
    let found = instruction.comments.iter().find_map(|comment| {
        let (first, rest) = comment.text.trim().split_once(char::is_whitespace)?;
        first.eq_ignore_ascii_case(name).then(|| rest.trim().to_string())
    });
    found.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PlanOptions, Platform};

    #[test]
    fn build_argument_overrides_check_options() {
        let dockerfile = crate::parse("from scratch\nCOPY a b\n").expect("valid");
        let found = |checks: &str| {
            let mut options = PlanOptions::new(Platform::new("linux", "amd64", ""));
            options.build_args = BTreeMap::from([("BUILDKIT_DOCKERFILE_CHECK".to_string(), checks.to_string())]);
            crate::check(&dockerfile, options).len()
        };
        assert_eq!((found("error=true"), found("skip=all"), found("nonsense")), (1, 0, 1));
        let graph = |checks: &str| {
            let mut options = PlanOptions::new(Platform::new("linux", "amd64", ""));
            options.build_args = BTreeMap::from([("BUILDKIT_DOCKERFILE_CHECK".to_string(), checks.to_string())]);
            crate::plan(&dockerfile, options).expect("valid")
        };
        let strict = graph("error=true");
        assert!(strict.warnings_as_error(&strict.warnings).is_some());
    }

    #[test]
    fn outline_lists_only_the_inputs_of_the_target() {
        let text = "\
# RELEASE is the base to build on
ARG RELEASE=12
FROM debian:$RELEASE AS tools
RUN --mount=type=secret,id=token,required=true --mount=type=ssh true

# unrelated needs nothing
FROM scratch AS unrelated
ARG LEVEL=3

# app is what users run
FROM tools AS app
ARG RELEASE
ARG MODE=${RELEASE}-fast
RUN --mount=type=secret,id=token true
";
        let mut options = PlanOptions::new(Platform::new("linux", "amd64", ""));
        options.build_args = BTreeMap::from([("RELEASE".to_string(), "13".to_string())]);
        let dockerfile = crate::parse(text).expect("valid");
        let graph = crate::plan(&dockerfile, options).expect("valid");
        let entry = |name: &str, description: &str, value: Option<&str>| OutlineEntry {
            name: name.to_string(),
            description: description.to_string(),
            value: value.map(str::to_string),
        };
        let targets = [
            entry("tools", "", None),
            entry("unrelated", "needs nothing", None),
            entry("app", "is what users run", None),
        ];
        assert_eq!(graph.targets(), targets);
        let outline = graph.outline().expect("valid");
        assert_eq!(outline.target, targets[2]);
        let arguments = [
            entry("RELEASE", "is the base to build on", Some("13")),
            entry("MODE", "", Some("13-fast")),
        ];
        assert_eq!(outline.arguments, arguments);
        assert_eq!(outline.secrets, BTreeMap::from([("token".to_string(), true)]));
        assert_eq!(outline.ssh, BTreeMap::from([("default".to_string(), false)]));
    }
}
