//! Checks the images of standalone containers and builds for an agent, and records what a trusted builder has built.
//!
//! **Invariant:** a node's word becomes evidence only if a rule names it as a builder. Servers verify its base images themselves.

use futures::future::join_all;
use gantry_leader::signatures::{Subject, rules, warning_event};
use gantry_model::limits::{IDENTIFIER_BYTES_MAX, truncate};
use gantry_model::object::{BaseEvidence, Verification};
use gantry_model::{ApiError, Name, NodeId, ObjectRef};
use gantry_proto::Convert;
use gantry_proto::internal::{AdmitImageRequest, RecordBuildRequest};
use gantry_state::{State, Transaction};

use super::check::{Check, edit_verification};
use crate::context::Context;

/// Maximum number of the images that one build uses, and of those that it produces.
const IMAGES_MAX: usize = 64;

/// Maximum size of the evidence about the base images in one image record.
const BASES_BYTES_MAX: usize = 16 << 10;

/// Returns the warnings about an image that a node is to use. An image that was verified before needs no quorum.
///
/// # Errors
/// Fails if it violates an enforced rule.
pub(crate) async fn admit(
    context: &Context,
    node: NodeId,
    request: &AdmitImageRequest,
) -> Result<Vec<String>, ApiError> {
    if check_of(context, &context.raft.state(), request)?.is_satisfied() {
        return Ok(Vec::new());
    }
    let state = context.raft.linearizable().await?;
    let mut check = check_of(context, &state, request)?;
    check.gather(context, &state, &format!("node {node}")).await;
    check.store(context).await?;
    check.verdict("")
}

/// Records warnings as events of the node.
pub(crate) async fn record_warnings(context: &Context, node: NodeId, warnings: &[String]) {
    let record = |state: &State| {
        let events = warnings
            .iter()
            .filter_map(|warning| warning_event(state, ObjectRef::node(state.node_name(node)), warning));
        Transaction::new(context.env.now(), events.collect())
    };
    if let Err(error) = context.commit_step(record).await {
        tracing::warn!(%error, ?warnings, "failed to record the violation of a signature rule");
    }
}

/// Records that a node has built images, with the evidence about what it has built them from.
///
/// # Errors
/// Fails if no rule names the node as a builder, or the build exceeds a limit.
pub(crate) async fn record_build(
    context: &Context,
    node: NodeId,
    request: &RecordBuildRequest,
) -> Result<(), ApiError> {
    let state = context.raft.linearizable().await?;
    if !rules(&state).iter().any(|rule| rule.builders.contains(&node)) {
        return Err(ApiError::invalid(
            "build",
            "no signature rule names its node as a builder",
        ));
    }
    let too_large = || ApiError::invalid("build", "has too many images or base images").hint("sign the image instead");
    if request.bases.len().max(request.digests.len()) > IMAGES_MAX {
        return Err(too_large());
    }
    let bases = verify_bases(context, &state, node, &request.bases).await?;
    if !serde_json::to_vec(&bases).is_ok_and(|encoded| encoded.len() <= BASES_BYTES_MAX) {
        return Err(too_large());
    }
    let set_build = |stored: &mut Verification| {
        stored.evidence.builder = Some(node);
        stored.bases.clone_from(&bases);
    };
    for digest in &request.digests {
        edit_verification(context, digest, &set_build).await?;
    }
    Ok(())
}

async fn verify_bases(
    context: &Context,
    state: &State,
    node: NodeId,
    requests: &[AdmitImageRequest],
) -> Result<Vec<BaseEvidence>, ApiError> {
    let checks: Result<Vec<Check>, ApiError> = requests.iter().map(|base| check_of(context, state, base)).collect();
    let mut checks = checks?;
    let owner = format!("node {node}");
    let mut searches = Vec::new();
    for check in &mut checks {
        // Any namespace may come to use the result.
        check.rules = rules(state).to_vec();
        searches.push(check.gather(context, state, &owner));
    }
    join_all(searches).await;
    let mut bases = Vec::new();
    for check in checks {
        check.store(context).await?;
        let subject = check.subject;
        let direct = BaseEvidence {
            image: truncate(&subject.image, IDENTIFIER_BYTES_MAX).to_string(),
            names: subject.names,
            evidence: subject.verification.evidence,
        };
        for base in subject.verification.bases.into_iter().chain([direct]) {
            if !bases.contains(&base) {
                bases.push(base);
            }
        }
    }
    Ok(bases)
}

fn check_of(context: &Context, state: &State, request: &AdmitImageRequest) -> Result<Check, ApiError> {
    let namespace: Option<Name> = gantry_proto::parse_id("namespace", &request.namespace)?;
    let mut subject = Subject::new(state, namespace.as_ref(), &request.names, &request.digest);
    subject.auth = Convert::from_proto(request.registry_auth.clone())?;
    Ok(Check::new(context, state, subject))
}
