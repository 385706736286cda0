//! Resolves the sources of `COPY --from` and `RUN --mount=from=`.

use std::collections::BTreeSet;

use gantry_diagnostics::suggest::did_you_mean;
use gantry_model::ImageReference;

use super::base::{SCRATCH, is_named};
use super::mounts::{from_of, invalid};
use super::{Base, PlanContext, Stage};
use crate::ast::{Instruction, Kind};
use crate::budget::BudgetError;
use crate::diagnostic::{Diagnostic, Span};
use crate::operation::Source;

/// Cost of parsing a byte of an instruction or of a reference again, in character comparisons.
const PARSE_COMPARISONS: usize = 16;

impl PlanContext {
    /// Collects the stage's sources, including those of `ONBUILD` triggers in its base stage.
    pub(crate) fn collect_sources(
        &self,
        index: usize,
        before: &[Stage],
        stage: &mut Stage,
    ) -> Result<(), Vec<Diagnostic>> {
        let mut errors = Vec::new();
        let own = self.dockerfile.stages[index].instructions.iter();
        let mut references: Vec<(String, Span)> = own.flat_map(referenced_sources).collect();
        if let Base::Stage(base) = stage.base {
            for trigger in self.triggers(base.0 as usize) {
                let charged = self.options.budget.charge_copy(trigger);
                charged.map_err(|error| vec![Diagnostic::from(error).at(stage.span)])?;
                references.extend(referenced_sources(trigger));
            }
        }
        for (name, span) in references {
            let source = self.source(&name, index, before);
            let charged = self.options.budget.charge_copy(&source);
            charged.map_err(|error| vec![Diagnostic::from(error).at(span)])?;
            match source {
                Ok(Source::Stage(id)) => {
                    stage.needs.insert(id);
                }
                Ok(Source::Context | Source::Scratch) => {}
                Ok(source) => {
                    stage.sources.insert(source);
                }
                Err(error) => errors.push(error.at(span)),
            }
        }
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }

    fn triggers(&self, index: usize) -> impl Iterator<Item = &Instruction> {
        let instructions = self
            .dockerfile
            .stages
            .get(index)
            .into_iter()
            .flat_map(|stage| &stage.instructions);
        instructions.filter_map(|instruction| match &instruction.kind {
            Kind::OnBuild(trigger) => Some(trigger.instruction.as_ref()),
            _ => None,
        })
    }

    /// Resolves a source name or stage index relative to the stage at `index`.
    pub(crate) fn source(&self, name: &str, index: usize, before: &[Stage]) -> Result<Source, Diagnostic> {
        if name.contains('$') {
            let help = "define a named stage instead: FROM can use an ARG declared before the first FROM";
            let message = format!("variable expansion is not supported in from={name}");
            return Err(invalid(message).help(help.to_string()));
        }
        if let Ok(number) = name.parse::<usize>() {
            return match before.get(number) {
                Some(stage) if number < index => Ok(Source::Stage(stage.id)),
                _ => Err(invalid(format!(
                    "stage {number} does not precede the current stage {index}"
                ))),
            };
        }
        let lower = name.to_lowercase();
        if let Some(stage) = before[..index.min(before.len())]
            .iter()
            .rev()
            .find(|stage| is_named(stage, &lower))
        {
            return Ok(Source::Stage(stage.id));
        }
        self.reject_forward_reference(&lower, index)?;
        if lower == SCRATCH {
            return Ok(Source::Scratch);
        }
        self.charge_context_search()?;
        if let Some(context) = self.named_context(name) {
            return Ok(Source::Named(context));
        }
        self.options.budget.charge_suggestion(name, before.len())?;
        name.parse::<ImageReference>().map(Source::Image).map_err(|error| {
            let names = before.iter().map(|stage| stage.name.as_str());
            invalid(format!("'{name}' is not an earlier stage or a valid image: {error}"))
                .help(did_you_mean(name, names))
        })
    }

    /// Charges for parsing the names of all contexts as image references.
    pub(crate) fn charge_context_search(&self) -> Result<(), BudgetError> {
        let bytes: usize = self.options.named_contexts.iter().map(String::len).sum();
        self.options.budget.charge_comparisons(bytes * PARSE_COMPARISONS)
    }

    /// Rejects references to the current stage or a later one.
    fn reject_forward_reference(&self, name: &str, index: usize) -> Result<(), Diagnostic> {
        let Some(later) = self.stage_named(name)?.filter(|later| *later >= index) else {
            return Ok(());
        };
        if later == index {
            return Err(invalid(format!("stage '{name}' depends on itself")));
        }
        if self.reaches(later, index, &mut BTreeSet::new())? {
            let own = self.name_of(index);
            let help = "move the shared files into a third stage before both".to_string();
            return Err(invalid(format!("circular dependency between stages '{own}' and '{name}'")).help(help));
        }
        let line = self.dockerfile.stages[later].from.span.line;
        let help = format!("move '{name}' before this stage");
        Err(invalid(format!("stage '{name}' is defined later, on line {line}")).help(help))
    }

    fn stage_named(&self, name: &str) -> Result<Option<usize>, BudgetError> {
        let stages = &self.dockerfile.stages;
        self.options.budget.charge_search(stages.len() * name.len())?;
        let mut names = stages.iter().map(|stage| stage.base.name.as_ref());
        Ok(names.rposition(|own| own.is_some_and(|own| own.text.eq_ignore_ascii_case(name))))
    }

    fn name_of(&self, index: usize) -> String {
        let name = self.dockerfile.stages[index].base.name.as_ref();
        name.map_or_else(|| format!("stage-{index}"), |name| name.text.to_lowercase())
    }

    /// Whether stage `from` transitively depends on stage `to`, judging only by names.
    fn reaches(&self, from: usize, to: usize, seen: &mut BTreeSet<usize>) -> Result<bool, BudgetError> {
        let mut waiting = vec![from];
        while let Some(stage) = waiting.pop() {
            if stage == to {
                return Ok(true);
            }
            if !seen.insert(stage) {
                continue;
            }
            let text = &self.dockerfile.stages[stage];
            let bytes: usize = text.instructions.iter().map(|instruction| instruction.text.len()).sum();
            self.options.budget.charge_comparisons(bytes * PARSE_COMPARISONS)?;
            let base = text.base.base.text.to_lowercase();
            let names = text
                .instructions
                .iter()
                .flat_map(referenced_sources)
                .map(|(name, _)| name.to_lowercase());
            for name in names.chain([base]) {
                waiting.extend(self.stage_named(&name)?);
            }
        }
        Ok(false)
    }
}

/// Returns the source names that an instruction references, with their spans.
fn referenced_sources(instruction: &Instruction) -> Vec<(String, Span)> {
    match &instruction.kind {
        Kind::Copy(copy) => copy.from.iter().map(|from| (from.text.clone(), from.span)).collect(),
        Kind::Run(run) => {
            let mounts = run.mounts.iter();
            mounts
                .filter_map(|mount| Some((from_of(&mount.text)?, mount.span)))
                .collect()
        }
        _ => Vec::new(),
    }
}
