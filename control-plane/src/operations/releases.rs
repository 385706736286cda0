//! `Cluster.ListReleases` and `Cluster.RollbackProject`.

use std::collections::BTreeSet;

use gantry_auth::{Scope, resource, verb};
use gantry_leader::admission::project_rollback::{self, ProjectRollback};
use gantry_leader::admission::{Change, Decision, data_references, releases};
use gantry_model::object::Release;
use gantry_model::resource::Kind;
use gantry_model::{ApiError, ChangeDetail, Name};
use gantry_proto::api;
use gantry_state::{Op, State};

use super::messages;
use crate::context::confidential::may_reveal;
use crate::context::current_call::Call;
use crate::context::lookup;
use crate::context::{Context, Cost};

/// The fields whose values the differences show to every caller. Any other can have a value that was interpolated from `.env`.
const PUBLIC_FIELDS: [&str; 3] = ["container.image", "container.image_digest", "mode.replicated.replicas"];

/// Serves `Cluster.ListReleases`.
pub async fn list(context: &Context, request: &api::ListReleasesRequest) -> Result<api::ListReleasesReply, ApiError> {
    let namespace = lookup::name(&request.namespace, "namespace")?;
    let call = Call::required()?;
    let state = context.raft.linearizable().await?;
    let shows_values = may_reveal(Some(&*call), &state, resource::SERVICES, (namespace.as_str(), ""));
    let describe_all = || {
        let mut reply = api::ListReleasesReply {
            releases: Vec::new(),
            previous: releases::previous(&state, &namespace).map_or(0, |release| release.number),
        };
        let mut earlier = None;
        for release in state.releases(&namespace) {
            let mut changes: Vec<Change> = match earlier.is_some() || release.number == 1 {
                true => releases::differences(&state, earlier, release).collect(),
                false => Vec::new(),
            };
            if !shows_values {
                changes
                    .iter_mut()
                    .flat_map(|change| &mut change.details)
                    .for_each(hide_values);
            }
            reply
                .releases
                .push(describe(&releases::with_outcome(&state, release), &changes));
            earlier = Some(release);
        }
        Ok::<_, ApiError>(reply)
    };
    context.isolation.run(Cost::of_caller(), describe_all).await
}

/// Reduces a detail to its field, unless that is public.
fn hide_values(detail: &mut ChangeDetail) {
    if !PUBLIC_FIELDS.contains(&detail.field.as_str()) {
        *detail = ChangeDetail::field(&detail.field, "changed");
    }
}

fn describe(release: &Release, changes: &[Change]) -> api::Release {
    let mut images = Vec::new();
    for (service, spec) in release.specs() {
        for (image, digest) in spec.images().collect::<BTreeSet<_>>() {
            images.push(api::ReleaseImage {
                service: service.to_string(),
                image: image.clone(),
                digest: digest.clone().unwrap_or_default(),
            });
        }
    }
    api::Release {
        number: release.number,
        author: release.author.clone(),
        created_at_ms: release.created_at.0,
        restores: release.restores.unwrap_or_default(),
        failed_services: release.failed.iter().map(ToString::to_string).collect(),
        images,
        changes: messages::changes(changes),
    }
}

/// Serves `Cluster.RollbackProject`.
pub async fn roll_back(
    context: &Context,
    request: &api::RollbackProjectRequest,
) -> Result<api::RollbackProjectReply, ApiError> {
    let call = Call::required()?;
    let rollback = ProjectRollback {
        namespace: lookup::name(&request.namespace, "namespace")?,
        release: Some(request.release).filter(|number| *number > 0),
        expected_current: Some(request.expected_current).filter(|number| *number > 0),
        reruns_jobs: request.rerun_jobs,
        restores_secrets: request.restore_secrets,
        author: call.principal.name.clone(),
    };
    let mut reply = api::RollbackProjectReply::default();
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let admitted = project_rollback::admit(state, context.env.as_ref(), &rollback, &context.server_ports())?;
        authorize(state, &call, &rollback.namespace, &admitted.decision)?;
        reply.restored = admitted.restored;
        reply.release = admitted.release.unwrap_or_default();
        Ok(admitted.decision)
    };
    let committed = context.commit_unless(request.dry_run, decide).await?;
    reply.changes = messages::changes(&committed.decision.changes);
    reply.revision = committed.revision;
    Ok(reply)
}

/// Requires the permissions that an apply of the same services would. They depend on the release, which the access layer does not read.
fn authorize(state: &State, call: &Call, namespace: &Name, decision: &Decision) -> Result<(), ApiError> {
    let mut needed: BTreeSet<(&str, &str)> = BTreeSet::new();
    let declared = |kind: Kind| [verb::GET, verb::CREATE, verb::UPDATE].map(|verb| (verb, kind.plural()));
    for object in decision.transaction.ops.iter().filter_map(Op::object) {
        if let Some(written) = object.as_resource() {
            needed.extend(declared(written.kind()));
        }
        let Some(service) = object.as_service() else { continue };
        if service.deleting {
            needed.insert((verb::DELETE, resource::SERVICES));
            continue;
        }
        let spec = &service.spec;
        needed.extend(data_references(spec).flat_map(|(kind, _, _)| declared(kind.into())));
        needed.extend(
            spec.template
                .references()
                .map(|reference| (verb::GET, Kind::from(reference.kind).plural())),
        );
        if !spec.template.tokens().is_empty() || spec.template.csi_secrets().next().is_some() {
            needed.insert((verb::GET, resource::SECRETS));
        }
        if spec.ingress.iter().any(|rule| rule.secrets().next().is_some()) {
            needed.extend(declared(Kind::Secret));
        }
    }
    let mut needed = needed.into_iter();
    match needed.find(|(verb, resource)| !call.may(state, verb, resource, Scope::of(namespace.as_str()))) {
        Some((verb, resource)) => {
            let reason = format!("this rollback requires the permission to {verb} {resource}");
            let error = ApiError::denied(format!("project {namespace}"), reason);
            Err(error.hint("ask an admin for it; see `gantry auth whoami`"))
        }
        None => Ok(()),
    }
}
