//! Enforces the signature rules.
//!
//! | An image comes from | It passes |
//! |---|---|
//! | Any write that gives a service or a replica a digest, or a service files | [`review`], which every commit calls |
//! | A pull, or a followed tag | Also [`require`], before anything is downloaded |
//! | A standalone container or a build | [`nodes`], which the agent calls |
//!
//! Out of scope: the decisions (`gantry_leader::signatures`).

mod check;
mod cosign;
pub(crate) mod nodes;
pub(crate) mod search;
mod sources;
#[cfg(test)]
mod tests;

use futures::future::join_all;
use gantry_leader::admission::Decision;
use gantry_leader::signatures::{FileViolation, ImageUse, new_uses, rules, warning_event};
use gantry_model::object::{ClusterConfig, SignatureRule};
use gantry_model::{ApiError, ServiceId};
use gantry_proto::Convert;
use gantry_proto::api::{CheckSignaturesReply, UpdateClusterRequest};
use gantry_state::{Op, State, Transaction};

use self::check::Check;
use crate::context::{Context, Cost};
use crate::registry::resolve_cluster_reference;

/// Maximum number of violations in a report, so that it fits into a message.
const REPORTED_MAX: usize = 1000;

/// The kind of write that is reviewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteKind {
    /// A request of a client.
    Request,
    /// A request that stores nothing.
    DryRun,
    /// A step of the cluster's own tasks, which may continue with the images that the namespace has been admitted with.
    Task,
}

/// Checks the images and files that a decision adds to services, and adds the warnings to it.
///
/// # Errors
/// Fails if one of them violates an enforced rule.
pub(crate) async fn review(
    context: &Context,
    state: &State,
    decision: &mut Decision,
    kind: WriteKind,
) -> Result<(), ApiError> {
    let mut warnings = Vec::new();
    for violation in FileViolation::of_write(state, &decision.transaction) {
        if kind == WriteKind::Task && violation.was_admitted(state) {
            continue;
        }
        if !violation.rule.only_warns {
            return Err(violation.refusal());
        }
        let service = violation.service;
        warnings.push((service.reference(), service.name.clone(), violation.reason()));
    }
    let mut uses = new_uses(state, &decision.transaction);
    uses.retain(|used| kind != WriteKind::Task || !used.was_admitted(state));
    let checks = match uses.is_empty() {
        true => Vec::new(),
        false => check_all(context, state, uses, &decision.transaction.ops, kind).await?,
    };
    for (used, check) in checks {
        for warning in check.verdict(&used.service.object())? {
            warnings.push((used.service.reference(), used.service.name.clone(), warning));
        }
    }
    for (object, service, warning) in warnings {
        // The audit record must remain the last operation.
        if let Some(event) = warning_event(state, object, &warning) {
            decision.transaction.ops.insert(0, event);
        }
        decision.warn(&service, warning);
    }
    Ok(())
}

/// Returns whether [`review`] has anything to check in a transaction.
pub(crate) fn needs_review(state: &State, transaction: &Transaction) -> bool {
    !new_uses(state, transaction).is_empty() || !FileViolation::of_write(state, transaction).is_empty()
}

/// Checks that a service may get a digest, which the cluster need not have yet. Warnings are left to the write.
///
/// # Errors
/// `ErrorCode::Denied` if the image violates an enforced rule. Any other error is transient.
pub(crate) async fn require(context: &Context, service: ServiceId, image: &str, digest: &str) -> Result<(), ApiError> {
    let state = context.raft.state();
    let Some(service) = state.service(service) else {
        return Ok(());
    };
    let used = ImageUse { service, image, digest };
    if rules(&state).is_empty() || used.is_running(&state) {
        return Ok(());
    }
    let mut check = Check::new(context, &state, used.subject(&state, &[]));
    check.rules.retain(|rule| !rule.only_warns);
    check.gather(context, &state, service.namespace.as_str()).await;
    check.store(context).await?;
    check.verdict(&service.object()).map(drop)
}

/// Verifies the images and files that services already have, and returns the violations.
///
/// # Errors
/// Fails without a quorum.
pub(crate) async fn report(context: &Context) -> Result<CheckSignaturesReply, ApiError> {
    let state = context.raft.linearizable().await?;
    let mut uses: Vec<ImageUse<'_>> = state.services().flat_map(ImageUse::of_service).collect();
    uses.retain(|used| {
        rules(&state)
            .iter()
            .any(|rule| rule.applies_in(Some(&used.service.namespace)))
    });
    let checks = check_all(context, &state, uses, &[], WriteKind::Request).await?;
    let mut violations = Vec::new();
    for (used, check) in checks {
        let object = used.service.object();
        let reasons = check.verdict(&object).unwrap_or_else(|error| vec![error.reason]);
        violations.extend(reasons.iter().map(|reason| format!("{object}: {reason}")));
    }
    for service in state.services() {
        for violation in FileViolation::of_service(&state, service) {
            violations.push(format!("{}: {}", service.object(), violation.reason()));
        }
    }
    violations.dedup();
    let total = violations.len() as u64;
    violations.truncate(REPORTED_MAX);
    Ok(CheckSignaturesReply { violations, total })
}

/// Returns the checks of the images that lacked evidence, after their searches. They run concurrently, and so share one deadline.
async fn check_all<'a>(
    context: &Context,
    state: &State,
    uses: Vec<ImageUse<'a>>,
    ops: &[Op],
    kind: WriteKind,
) -> Result<Vec<(ImageUse<'a>, Check)>, ApiError> {
    let prepare = || {
        let all = uses
            .iter()
            .map(|used| (*used, Check::new(context, state, used.subject(state, ops))));
        Ok(all.filter(|(_, check)| !check.is_satisfied()).collect())
    };
    let mut checks: Vec<(ImageUse<'a>, Check)> = context.isolation.run(Cost::High, prepare).await?;
    let mut searches = Vec::new();
    for (used, check) in &mut checks {
        searches.push(check.gather(context, state, used.service.namespace.as_str()));
    }
    join_all(searches).await;
    if kind != WriteKind::DryRun {
        for (_, check) in &checks {
            check.store(context).await?;
        }
    }
    Ok(checks)
}

/// Sets and removes the rules that a request names. The caller validates the result.
pub(crate) fn edit_rules(
    context: &Context,
    config: &mut ClusterConfig,
    request: &UpdateClusterRequest,
) -> Result<(), ApiError> {
    let rules = &mut config.signature_rules;
    if let Some(name) = &request.remove_signature_rule {
        let name: gantry_model::Name = gantry_proto::parse_id("remove_signature_rule", name)?;
        if rules.iter().all(|rule| rule.name != name) {
            let error = ApiError::not_found(format!("signature rule {name}"), "does not exist");
            return Err(error.hint("list the rules with `gantry image policy ls`"));
        }
        rules.retain(|rule| rule.name != name);
    }
    let Some(added) = request.set_signature_rule.clone() else {
        return Ok(());
    };
    let added = SignatureRule::from_proto(added)?;
    let mut patterns = added.images.iter().chain(&added.exempt);
    if patterns.any(|pattern| resolve_cluster_reference(context, &pattern.0.replace('*', "x")).is_some()) {
        let error = ApiError::invalid(
            format!("signature rule {}", added.name),
            "a pattern has the address of a server",
        );
        return Err(
            error.hint("name an image of the cluster's registry without the address, as `gantry image ls` does")
        );
    }
    rules.retain(|rule| rule.name != added.name);
    rules.push(added);
    rules.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(())
}
