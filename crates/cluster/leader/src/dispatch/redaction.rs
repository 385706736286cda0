//! Removes the credentials from ingress rules, for the nodes that do not run the ingress.
//!
//! **Invariant:** a redacted rule is built from the fields that may be disclosed, so a new field is withheld by default.

use std::sync::Arc;

use gantry_model::assignment::{Assignment, FrontendIngress};
use gantry_model::spec::{FixedResponse, ForwardAuth, IngressRule, WeightedBackend};

use super::sent::HashedAssignment;

/// Returns a frontend as an excluded node receives it.
pub fn without_rules(assignment: &Assignment) -> HashedAssignment {
    let mut assignment = assignment.clone();
    if let Assignment::Frontend(frontend) = &mut assignment {
        Arc::make_mut(frontend).ingress = Some(FrontendIngress::default());
    }
    HashedAssignment::new(assignment)
}

/// Returns a frontend or a route as a draining node receives it: each rule specifies only which requests go to which ports.
pub fn with_only_backends(assignment: &Assignment) -> HashedAssignment {
    let mut assignment = assignment.clone();
    if let Assignment::Frontend(frontend) = &mut assignment
        && let Some(ingress) = &mut Arc::make_mut(frontend).ingress
    {
        ingress.rules = ingress.rules.iter().map(redact_rule).collect();
        ingress.challenges.clear();
    }
    if let Assignment::Route(route) = &mut assignment {
        let route = Arc::make_mut(route);
        route.rules = route.rules.iter().map(redact_rule).collect();
        route.challenges.clear();
        route.maintenance = None;
    }
    HashedAssignment::new(assignment)
}

fn redact_rule(rule: &IngressRule) -> IngressRule {
    let mut redacted = IngressRule {
        conditions: rule.conditions.clone(),
        is_stream: rule.is_stream,
        backends: rule.backends.iter().map(redact_backend).collect(),
        ..IngressRule::new(rule.host.clone(), rule.path.clone(), None)
    };
    if let Some(forward) = &rule.protections.forward {
        redacted.protections.forward = Some(ForwardAuth {
            backend: forward.backend.as_ref().map(redact_backend),
            ..ForwardAuth::default()
        });
    }
    // A rule can require a header or a parameter with a token.
    if let Some(conditions) = redacted.conditions.as_set_mut() {
        conditions.clear_values();
    }
    // The rule has lost its protections, so it must not forward anything if it were ever served.
    redacted.filters.fixed_response = Some(FixedResponse {
        status: 503,
        reason: "the node is excluded from the ingress".to_string(),
    });
    redacted
}

fn redact_backend(backend: &WeightedBackend) -> WeightedBackend {
    WeightedBackend {
        target: backend.target.clone(),
        protocol: backend.protocol,
        tls: backend.tls.is_some().then(Box::default),
        ..WeightedBackend::invalid(backend.weight)
    }
}
