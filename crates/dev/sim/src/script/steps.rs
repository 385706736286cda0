//! Creates and visits the steps of a script.

use gantry_model::spec::ServiceSpec;

use super::{ScriptAction, Step};

/// Iterates over the specs that the steps apply, each with the name of its service.
pub(super) fn applied_specs(steps: &mut [Step]) -> impl Iterator<Item = (&str, &mut ServiceSpec)> {
    steps.iter_mut().filter_map(|step| match &mut step.action {
        ScriptAction::Apply { service, spec } => Some((service.as_str(), &mut **spec)),
        _ => None,
    })
}

impl Step {
    pub(super) const fn new(at: u64, action: ScriptAction) -> Self {
        Self { at, action }
    }

    pub(super) fn apply(at: u64, service: &str, spec: ServiceSpec) -> Self {
        let service = service.to_string();
        let spec = Box::new(spec);
        Self::new(at, ScriptAction::Apply { service, spec })
    }

    pub(super) fn scale(at: u64, service: &str, replicas: u32) -> Self {
        let service = service.to_string();
        Self::new(at, ScriptAction::Scale { service, replicas })
    }

    pub(super) fn restart(at: u64, service: &str) -> Self {
        let service = service.to_string();
        Self::new(at, ScriptAction::Restart { service })
    }
}
