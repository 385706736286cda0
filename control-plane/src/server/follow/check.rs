//! One check of a group of services: find the newest image, pull it, and release it.
//!
//! **Invariant:** registries are asked like for any pull of the service, with its credentials and under its namespace's isolation. The
//! release passes the policies of a caller without any permission.

use std::time::Duration;

use gantry_kube_objects::{KubeKind, ResourceType};
use gantry_leader::follow::{Candidate, Group};
use gantry_leader::tasks::pulls::Pull;
use gantry_model::{ApiError, Digest, DurationMs, ErrorCode, ImageReference, Name, ServiceId};
use gantry_state::State;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::RETRY_FIRST;
use crate::agents::image_resolver;
use crate::context::Context;
use crate::leader_tasks::transfer;
use crate::registry::resolve_cluster_reference;

/// Time for the requests of one check, so that a slow registry does not keep its turn.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for a pull. The node keeps what it has downloaded for the next attempt.
const PULL_TIMEOUT: Duration = Duration::from_secs(600);

/// What the last check has learned about the origin of the image.
#[derive(Clone, Default)]
pub(super) enum Source {
    #[default]
    Unknown,
    /// The name of a repository of the cluster.
    Cluster(String),
    /// The digest that a registry has for the tag, and the image that it means on a platform.
    Registry {
        tagged: Digest,
        platform: String,
        image: Digest,
    },
}

impl Source {
    /// Returns whether a tag of the cluster may be in the followed repository.
    pub(super) fn may_have(&self, tag: &str) -> bool {
        matches!(self, Self::Cluster(repository) if tag.starts_with(repository.as_str()))
    }
}

/// The check of the group of `service`.
#[derive(Clone)]
pub(super) struct Check {
    pub(super) service: ServiceId,
    pub(super) namespace: Name,
    pub(super) members: Vec<ServiceId>,
    pub(super) source: Source,
    /// The time until the next check.
    pub(super) wait: DurationMs,
}

impl Check {
    /// Returns the check with a description of its result.
    pub(super) async fn run(mut self, context: &Context, requests: &Semaphore) -> (Self, Result<String, ApiError>) {
        let result = self.update(context, requests).await;
        (self, result)
    }

    async fn update(&mut self, context: &Context, requests: &Semaphore) -> Result<String, ApiError> {
        let state = context.raft.shared_state();
        let group = group_of(&state, self.service)?;
        if let Some(reason) = group.hold() {
            self.wait = RETRY_FIRST;
            return Ok(reason);
        }
        let mut pull = group
            .pull()
            .ok_or_else(|| ApiError::invalid("", "the image has an invalid name"))?;
        let cluster_name =
            resolve_cluster_reference(context, &pull.reference.to_string()).or_else(|| group.cluster_name(&pull));
        let candidate = if let Some(name) = &cluster_name {
            let reference = parse(name)?;
            self.source = Source::Cluster(reference.name());
            group.find_in_cluster(&reference)?
        } else {
            let _permit = requests.acquire().await.expect("the semaphore is never closed");
            let asking = timeout(REQUEST_TIMEOUT, self.ask_registry(context, &state, &group, &mut pull));
            asking.await.map_err(|_| no_response())??
        };
        let now = context.env.now();
        if let Some(opens_at) = group.window_opens_at(now).filter(|at| *at > now) {
            self.wait = self.wait.min(opens_at.since(now));
        }
        if let Some(reason) = group.refusal(&candidate, now) {
            return Ok(reason);
        }
        if candidate.image != group.first().spec.main_image() {
            reject_unreviewed(context, &state, &candidate)?;
        }
        if cluster_name.is_none() {
            confirm_origin(context, &state, &group, &pull).await?;
        }
        let basis = group.basis();
        let node = pull.node(&state, group.first()).cloned();
        drop(group);
        drop(state);
        // Both the transfer and the commit refuse an image that violates a signature rule.
        if let Source::Registry { image, .. } = &self.source {
            let pulled = timeout(PULL_TIMEOUT, transfer(context, &pull, &node?, *image)).await;
            pulled.map_err(|_| ApiError::new(ErrorCode::Timeout, "", "the pull has not finished yet"))??;
        }
        let decide = |state: &State| {
            let group = group_of(state, self.service)?;
            if group.basis() != basis {
                return Err(ApiError::conflict("", "the service has changed during the check"));
            }
            group.update_image(context.env.as_ref(), &candidate, cluster_name.is_none())
        };
        context.commit(decide).await?;
        Ok(format!("updating to {} ({})", candidate.image, candidate.digest))
    }

    /// Finds the candidate, and pins `pull` to it, so that the node sets no tag. A manifest is fetched only for a new digest.
    async fn ask_registry(
        &mut self,
        context: &Context,
        state: &State,
        group: &Group<'_>,
        pull: &mut Pull,
    ) -> Result<Candidate, ApiError> {
        let service = group.first();
        let resolver = Pull::resolver(state, service)?;
        let tags = match group.settings.versions {
            Some(_) => image_resolver::list_tags(context, pull, resolver).await?,
            None => Vec::new(),
        };
        let name = group.newest_image(&tags);
        pull.reference = parse(&name)?;
        let newest = image_resolver::tagged_digest(context, pull, resolver).await?;
        pull.reference = pull.reference.clone().with_digest(newest);
        let image = match &self.source {
            _ if service.spec.main_digest() == Some(newest.to_string().as_str()) => newest,
            Source::Registry {
                tagged,
                platform,
                image,
            } if *tagged == newest && *platform == pull.platform => *image,
            Source::Registry { .. } | Source::Cluster(_) | Source::Unknown => {
                image_resolver::resolve(context, pull, resolver, pull.node(state, service)?)
                    .await?
                    .image
            }
        };
        self.source = Source::Registry {
            tagged: newest,
            platform: pull.platform.clone(),
            image,
        };
        Ok(Candidate {
            image: name,
            digest: image.to_string(),
        })
    }
}

/// Checks that Docker Hub has the running image, if nothing else shows that the image is from there.
async fn confirm_origin(context: &Context, state: &State, group: &Group<'_>, pull: &Pull) -> Result<(), ApiError> {
    let Some(reference) = group.implied_origin() else {
        return Ok(());
    };
    let mut running = pull.clone();
    running.reference = reference;
    let resolver = Pull::resolver(state, group.first())?;
    let asking = Box::pin(image_resolver::tagged_digest(context, &running, resolver));
    let answer = timeout(REQUEST_TIMEOUT, asking).await.map_err(|_| no_response())?;
    answer.map(drop).map_err(|error| {
        let reason = format!("the running image may not be from Docker Hub: {}", error.reason);
        let hint = "set pull_policy: never to follow the cluster's tag, or begin the image with docker.io/";
        ApiError::new(error.code, "", reason).hint(hint)
    })
}

fn no_response() -> ApiError {
    ApiError::new(ErrorCode::Timeout, "", "the registry has not responded in time")
}

fn group_of(state: &State, service: ServiceId) -> Result<Group<'_>, ApiError> {
    Group::of(state, service).ok_or_else(|| ApiError::conflict("", "the service no longer follows its image"))
}

fn parse(image: &str) -> Result<ImageReference, ApiError> {
    image
        .parse::<ImageReference>()
        .map_err(|error| ApiError::invalid(format!("image {image}"), error.to_string()))
}

/// Webhooks and admission policies are asked only about a user's write. A range must not get a name past them that they would deny.
fn reject_unreviewed(context: &Context, state: &State, candidate: &Candidate) -> Result<(), ApiError> {
    let kinds = [
        KubeKind::Pod,
        KubeKind::Deployment,
        KubeKind::StatefulSet,
        KubeKind::DaemonSet,
        KubeKind::Job,
        KubeKind::CronJob,
    ];
    let rules = context.admission_rules.get(state);
    if rules.is_some_and(|rules| {
        kinds
            .into_iter()
            .any(|kind| rules.matches_writes(ResourceType::named(kind)))
    }) {
        let reason = format!("admission webhooks or policies must review {}", candidate.image);
        return Err(ApiError::denied("", reason).hint("apply that version, or follow a tag instead of a range"));
    }
    Ok(())
}
