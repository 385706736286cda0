//! The pull phase of a revision: what a node pulls next, and how the result is stored.
//!
//! **Invariant:** a result is stored only if the service still waits for exactly that pull.
//! **Invariant:** credentials come from the service's own namespace, and only those for the image's registry.
//! **Invariant:** a refresh, which moves a tag, requires cluster-wide `update images` ([`keep_tags`]).
//! **Invariant:** the digest of a pinned image is the pinned one, or one that the pinned index lists.
//! Out of scope: which images a new spec needs (`images`), tags (`catalog`), and the transfer (`control-plane`).

use std::sync::Arc;

use gantry_env::Env;
use gantry_model::build::RegistryAuth;
use gantry_model::container::PullPolicy;
use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{
    LABEL_TRUSTED_FOR_IMAGES, Node, NodeStatus, PendingImage, PullStatus, PulledImage, Replica, RevisionRecord,
    Service, TemplateChanges,
};
use gantry_model::resource::image_namespace;
use gantry_model::spec::{DataKind, ServiceSpec};
use gantry_model::{
    ApiError, Digest, DurationMs, ErrorCode, ImageReference, Name, NodeId, ReplicaId, ServiceId, Timestamp,
};
use gantry_state::{Key, NewEvent, Object, Op, State, Transaction};

use crate::admission::services::update_service;
use crate::admission::update_cause::UpdateCause;
use crate::admission::{Decision, TransactionBuilder, images, releases, replicas, volumes};
use crate::image_access;

/// The wait after the first failed attempt. It doubles with each further one.
const BACKOFF_FIRST: DurationMs = DurationMs::secs(1);

/// The longest wait between two attempts.
const BACKOFF_MAX: DurationMs = DurationMs::secs(60);

/// One pull that a service, or one of its replicas, waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pull {
    /// The service.
    pub service: ServiceId,
    /// The replica and the index among its [own images](TemplateChanges::own_images), unless the service itself waits.
    of_replica: Option<(ReplicaId, usize)>,
    /// The service's namespace.
    pub namespace: Name,
    /// The image, written as in the containers.
    image: String,
    /// The parsed image.
    pub reference: ImageReference,
    /// The platform; empty for that of the node.
    pub platform: String,
    /// Whether the registry is asked even if the cluster has the tag.
    pub refresh: bool,
    /// Whether a registry may have the image. Otherwise the pull only waits for it to be added to the cluster.
    pub asks_registry: bool,
    /// The credentials for the image's registry.
    pub auth: Option<RegistryAuth>,
}

impl Pull {
    /// Returns the next pull of a service, unless it needs none or has failed permanently.
    #[must_use]
    pub fn of(state: &State, service: &Service) -> Option<Self> {
        let (image, of_replica) = match service.next_pull().filter(|_| !service.pull.failed) {
            Some(image) => (image, None),
            None => {
                let waiting = state.replicas_of(service.id).flat_map(awaiting_images);
                let (position, image, _) = waiting.min_by_key(|(_, _, pull)| pull.retry_at)?;
                (image, Some(position))
            }
        };
        Self::of_image(state, service, image, of_replica)
    }

    pub(crate) fn of_image(
        state: &State,
        service: &Service,
        image: &str,
        of_replica: Option<(ReplicaId, usize)>,
    ) -> Option<Self> {
        let reference: ImageReference = image.parse().ok()?;
        let settings = &service.spec.image_pull;
        let named = |name| state.data_named(DataKind::Secret, &service.namespace, name);
        let mut values = settings
            .secrets
            .iter()
            .filter_map(named)
            .flat_map(|secret| secret.data.values());
        let options = settings.images.get(image);
        Some(Self {
            service: service.id,
            of_replica,
            namespace: service.namespace.clone(),
            image: image.to_string(),
            platform: options.map(|options| options.platform.clone()).unwrap_or_default(),
            refresh: of_replica.is_none()
                && service
                    .pull
                    .images
                    .iter()
                    .any(|pull| pull.image == image && pull.refresh),
            asks_registry: options.is_none_or(|options| options.policy != PullPolicy::Never)
                && image_namespace(&reference.to_string()).is_none(),
            auth: values.find_map(|value| RegistryAuth::from_pull_secret(&value.0, reference.registry())),
            reference,
        })
    }

    /// Returns whether the wait after the last failed attempt is over.
    #[must_use]
    pub fn is_due(&self, state: &State, now: Timestamp) -> bool {
        let retry_at = || match self.of_replica {
            Some((replica, index)) => {
                let (_, _, pull) = state.replica(replica)?.metadata().changes.own_images().nth(index)?;
                pull.retry_at
            }
            None => state.service(self.service)?.pull.retry_at,
        };
        retry_at().is_none_or(|at| at <= now)
    }

    /// Returns the digest if no transfer is needed, because the cluster has got the image in the meantime.
    #[must_use]
    pub fn known_digest(&self, state: &State) -> Option<String> {
        images::resolve(state, &self.namespace, &self.reference).filter(|_| !self.refresh)
    }

    /// Returns the tag that the pull sets. It is a private one if the pull has credentials, or if the namespace has its own image of
    /// that name, which a shared tag would not replace. Only a refresh moves a tag.
    #[must_use]
    pub fn tag(&self, state: &State) -> Option<String> {
        let has_own = image_access::own_tag(state, &self.namespace, &self.reference).is_some();
        let tag = match self.auth.is_some() || has_own {
            true => image_access::private_tag(&self.namespace, &self.reference),
            false => self.reference.digest().is_none().then(|| self.reference.to_string()),
        };
        tag.filter(|tag| self.refresh || state.tag(tag).is_none())
    }

    /// Returns the reference with which a node pulls `digest`. It has a tag, which the node then sets too, only if the pull sets that
    /// shared tag.
    #[must_use]
    pub fn requested(&self, state: &State, digest: Digest) -> String {
        match self.tag(state).filter(|tag| image_namespace(tag).is_none()) {
            Some(tag) => format!("{tag}@{digest}"),
            None => format!("{}@{digest}", self.reference.name()),
        }
    }

    /// Selects the node that asks the registry what the reference means, or `None` if no node is trusted to, so that the leader does.
    ///
    /// # Errors
    /// Fails if nodes are trusted but none of them is ready.
    pub fn resolver<'a>(state: &'a State, service: &Service) -> Result<Option<&'a Node>, ApiError> {
        let mut trusted: Vec<&Node> = state.nodes().filter(|node| node.is_trusted_for_images()).collect();
        if trusted.is_empty() {
            return Ok(None);
        }
        trusted.retain(|node| node.status == NodeStatus::Ready);
        let turn = (service.pull.attempts as usize).checked_rem(trusted.len());
        let reason = format!("no node with the label {LABEL_TRUSTED_FOR_IMAGES}=true is ready");
        turn.map(|index| Some(trusted[index]))
            .ok_or_else(|| ApiError::unavailable(service.object(), reason))
    }

    /// Selects the node that pulls. One that could run the service has the right platform and needs no copy. Each attempt
    /// uses another, since the registry may be reachable from only some.
    ///
    /// # Errors
    /// Fails if no node is ready or, for a pull with credentials, none that the placement constraints allow.
    pub fn node<'a>(&self, state: &'a State, service: &Service) -> Result<&'a Node, ApiError> {
        let tenant = gantry_scheduler::Tenant::of(state, &service.namespace);
        let rank = |node: &Node| {
            let is_eligible = gantry_scheduler::eligible(node, &service.spec, tenant, None).is_ok();
            (node.has_disk_pressure(), !is_eligible, !node.is_schedulable())
        };
        let ready = state.nodes().filter(|node| node.status == NodeStatus::Ready);
        let mut ranked: Vec<_> = ready.map(|node| (rank(node), node)).collect();
        let is_any_ready = !ranked.is_empty();
        ranked.retain(|(_, node)| tenant.may_use(node));
        if ranked.is_empty() && is_any_ready {
            return Err(tenant.no_ready_node("to pull on"));
        }
        if self.auth.is_some() && !ranked.is_empty() {
            ranked.retain(|(_, node)| gantry_scheduler::meets_constraints(node, &service.spec, tenant).is_ok());
            if ranked.is_empty() {
                let reason =
                    "no ready node satisfies the placement constraints, and registry credentials are sent to no other";
                return Err(ApiError::unavailable(service.object(), reason));
            }
        }
        let best = ranked.iter().map(|(rank, _)| *rank).min();
        ranked.retain(|(rank, _)| Some(*rank) == best);
        let turn = self.service.0.wrapping_add(service.pull.attempts.into());
        let index = turn
            .checked_rem(ranked.len() as u64)
            .and_then(|index| usize::try_from(index).ok());
        let node = index.and_then(|index| ranked.get(index)).map(|(_, node)| *node);
        node.ok_or_else(|| ApiError::unavailable(service.object(), "no node is ready"))
    }

    /// Stores a successful pull. After the service's last one, its spec gets the digests and its rollout may start.
    ///
    /// # Errors
    /// Fails if the node has not reported the image, it is not the pinned one, or the spec is not admissible with these images.
    pub fn succeeded(&self, state: &State, env: &dyn Env, digest: &str) -> Result<Decision, ApiError> {
        let mut builder = TransactionBuilder::new(state, env);
        let Some(existing) = self.waiting(state) else {
            return Ok(builder.finish());
        };
        if state.image(digest).is_none() {
            let reason = "the node has not reported the image";
            return Err(ApiError::unavailable(existing.object(), reason));
        }
        if !self.accepts(state, digest) {
            let reason = format!("{digest} is not the pinned image");
            return Err(ApiError::unavailable(existing.object(), reason));
        }
        let pin = |pinned: &mut Option<String>, status: &mut PullStatus| {
            *pinned = Some(digest.to_string());
            *status = PullStatus::default();
        };
        if let Some(decision) = self.edit_replica(state, env, pin) {
            return Ok(decision);
        }
        builder.record(
            existing.reference(),
            EventKind::Pulled,
            format!("image {} is {digest}", self.image),
        );
        let mut service = existing.clone();
        let mut images = std::mem::take(&mut service.pull).into_inner().images;
        images.retain(|pull| pull.image != self.image);
        images.push(PendingImage {
            image: self.image.clone(),
            refresh: false,
            digest: Some(digest.to_string()),
        });
        service.pull.images = images;
        if service.next_pull().is_some() {
            store(&mut builder, service);
        } else {
            finish(&mut builder, service)?;
        }
        Ok(builder.finish())
    }

    /// Stores a failed attempt. Only a transient error is retried.
    #[must_use]
    pub fn failed(&self, state: &State, env: &dyn Env, error: &ApiError) -> Decision {
        let mut builder = TransactionBuilder::new(state, env);
        let Some(mut service) = self.waiting(state).cloned() else {
            return builder.finish();
        };
        let failed = match error.code {
            ErrorCode::Invalid | ErrorCode::NotFound | ErrorCode::Denied => true,
            ErrorCode::Conflict
            | ErrorCode::AlreadyExists
            | ErrorCode::Exhausted
            | ErrorCode::Unavailable
            | ErrorCode::Timeout
            | ErrorCode::Internal => false,
        };
        let text = match failed && !error.hint.is_empty() {
            true => format!("{} ({})", error.reason, error.hint),
            false => error.reason.clone(),
        };
        let failed = failed && !service.spec.behavior.retries_rejected_pulls();
        let text = truncate(&text, MESSAGE_BYTES_MAX / 4);
        let count = |status: &mut PullStatus, failed: bool| {
            let wait = BACKOFF_FIRST.doubled(status.attempts).min(BACKOFF_MAX);
            status.attempts = status.attempts.saturating_add(1);
            status.error = text.into();
            status.retry_at = (!failed).then(|| env.now().after(wait));
            status.failed = failed;
        };
        let message = format!("image {}: {text}", self.image);
        let mut is_new = false;
        let count_for_replica = |_: &mut Option<String>, status: &mut PullStatus| {
            is_new = status.error != text;
            count(status, false);
        };
        if let Some(mut decision) = self.edit_replica(state, env, count_for_replica) {
            let event = is_new.then(|| NewEvent::new(service.reference(), EventKind::PullFailed, message));
            decision.transaction.ops.extend(event.map(Op::Record));
            return decision;
        }
        if service.pull.error != text {
            builder.record(service.reference(), EventKind::PullFailed, message);
        }
        count(&mut service.pull, failed);
        store(&mut builder, service);
        builder.finish()
    }

    /// Returns the write that edits the digest and the attempts in the replica, if the pull is for one.
    fn edit_replica(
        &self,
        state: &State,
        env: &dyn Env,
        edit: impl FnOnce(&mut Option<String>, &mut PullStatus),
    ) -> Option<Decision> {
        let (replica, index) = self.of_replica?;
        let replica = state.replica(replica)?;
        let mut changes = TemplateChanges::clone(&replica.metadata().changes);
        let (digest, status) = changes.own_images_mut().nth(index)?;
        edit(digest, status);
        Some(replicas::replace_changes(env.now(), replica, changes).into())
    }

    /// Returns whether the reference is a tag, pins `digest`, or pins an index that lists it.
    fn accepts(&self, state: &State, digest: &str) -> bool {
        let Some(pinned) = self.reference.digest() else {
            return true;
        };
        let index = state.image(&pinned.to_string());
        let mut listed = index.into_iter().flat_map(|index| &index.manifest.manifests);
        digest
            .parse::<Digest>()
            .is_ok_and(|digest| digest == pinned || listed.any(|member| *member == digest))
    }

    fn waiting<'a>(&self, state: &'a State) -> Option<&'a Service> {
        let service = state.service(self.service)?;
        (Self::of(state, service).as_ref() == Some(self)).then_some(service)
    }
}

/// The pull for a container that resolves its tag at each start. It moves no tag of the cluster, so it needs no permission.
#[derive(Debug, Clone)]
pub struct PullAtStart {
    /// The reference and the credentials.
    pub pull: Pull,
    /// The digest of the container's previous start, or else that of its revision.
    pub current: String,
    replica: ReplicaId,
    container: Name,
}

impl PullAtStart {
    /// Returns the pull for a container of a replica, if that runs on `node` and has such a container.
    #[must_use]
    pub fn of(state: &State, node: NodeId, replica: ReplicaId, container: &str) -> Option<Self> {
        let replica = state.replica(replica)?;
        let revision = state.revision_without_changes(replica)?;
        let mut changes = TemplateChanges::clone(&replica.metadata().changes);
        // A container keeps its earlier image until the new one has been pulled.
        changes.images.retain(|changed| changed.digest.is_some());
        let spec = changes.extended(&revision.spec);
        let is_assigned = replica.node == Some(node) && replica.holds_resources();
        let container = spec
            .template
            .get(container)
            .filter(|own| own.pulls_at_start && is_assigned)?;
        Some(Self {
            pull: Pull::of_image(state, state.service(replica.service)?, &container.spec.image, None)?,
            current: container.spec.image_digest.clone()?,
            replica: replica.id,
            container: container.name.clone(),
        })
    }

    /// Returns the digest if no registry is to be asked: the reference pins one, or names an image that the namespace has built.
    #[must_use]
    pub fn known_digest(&self, state: &State) -> Option<String> {
        let Pull {
            namespace, reference, ..
        } = &self.pull;
        if reference.digest().is_some() {
            return Some(self.current.clone());
        }
        let pulled_as = image_access::private_tag(namespace, reference);
        let own = image_access::own_tag(state, namespace, reference);
        let is_built = own.is_some_and(|tag| Some(&tag.reference) != pulled_as.as_ref());
        let resolve = || images::resolve(state, namespace, reference).unwrap_or_else(|| self.current.clone());
        (is_built || !self.pull.asks_registry).then(resolve)
    }

    /// Returns the write that stores the digest in the replica.
    #[must_use]
    pub fn store(&self, state: &State, now: Timestamp, digest: &str) -> Decision {
        let Some(replica) = state.replica(self.replica) else {
            return Transaction::new(now, Vec::new()).into();
        };
        let mut changes = TemplateChanges::clone(&replica.metadata().changes);
        changes.pulled.retain(|pulled| pulled.container != self.container);
        changes.pulled.push(PulledImage {
            container: self.container.clone(),
            image: self.pull.image.clone(),
            digest: digest.to_string(),
        });
        replicas::replace_changes(now, replica, changes).into()
    }
}

/// Iterates over the [own images](TemplateChanges::own_images) of a replica that wait for a pull, each with the replica's ID and its index.
pub fn awaiting_images(replica: &Replica) -> impl Iterator<Item = ((ReplicaId, usize), &str, &PullStatus)> {
    let all = replica.metadata().changes.own_images().enumerate();
    all.filter(|(_, (_, digest, pull))| digest.is_none() && !pull.failed && replica.is_active())
        .map(|(index, (image, _, pull))| ((replica.id, index), image, pull))
}

/// Moves the pulled digests into the spec. A pending revision has never started, so it is completed in place. Otherwise
/// a changed digest starts a new revision.
fn finish(builder: &mut TransactionBuilder<'_>, mut service: Service) -> Result<(), ApiError> {
    let pulled = std::mem::take(&mut service.pull).into_inner().images;
    let mut spec = ServiceSpec::clone(&service.spec);
    for (image, digest) in spec.images_mut() {
        if let Some(result) = pulled.iter().find(|result| result.image == *image) {
            digest.clone_from(&result.digest);
        }
    }
    if spec == *service.spec {
        store(builder, service);
        return Ok(());
    }
    images::note_volumes(builder.state, &mut spec);
    releases::pin_pulled(builder, &service, &spec);
    if spec.image_pull.pending {
        let mut settings = std::mem::take(&mut spec.image_pull).into_inner();
        settings.pending = false;
        spec.image_pull = settings.into();
        service.spec = Arc::new(spec);
        // Deadlines count from here.
        service.updated_at = builder.env.now();
        if let Some(revision) = builder.state.revision_of(service.id, service.revision) {
            builder.ops.push(Op::put(Object::Revision(RevisionRecord {
                spec: service.spec.clone(),
                ..revision.clone()
            })));
        }
        store(builder, service);
    } else {
        update_service(builder, &service, spec, UpdateCause::Pull)?;
    }
    volumes::check_conflicts(builder)
}

fn store(builder: &mut TransactionBuilder<'_>, service: Service) {
    builder.is_progress = builder
        .state
        .service(service.id)
        .is_some_and(|stored| stored.spec == service.spec);
    builder.require_unchanged(Key::Service(service.id));
    builder.ops.push(Op::put(service));
}

/// Whether a write requests a refresh, or changes the settings of one.
fn requests_refresh(state: &State, service: &Service) -> bool {
    let is_same = |stored: &Service| {
        stored.pull.images == service.pull.images && stored.spec.image_pull == service.spec.image_pull
    };
    service.pull.images.iter().any(|pull| pull.refresh) && !state.service(service.id).is_some_and(is_same)
}

/// Turns the refreshes that a decision requests into pulls of missing images, with a warning, unless its user may move
/// their tags. `may_move` receives a normalized reference.
pub fn keep_tags(state: &State, decision: &mut Decision, may_move: impl Fn(&str) -> bool) {
    let is_refused = |pending: &PendingImage| {
        let reference = pending.image.parse::<ImageReference>();
        pending.refresh && !reference.is_ok_and(|reference| may_move(&reference.to_string()))
    };
    let mut restricted = Vec::new();
    for op in &mut decision.transaction.ops {
        if let Some(service) = op.service_mut()
            && requests_refresh(state, service)
            && service.pull.images.iter().any(is_refused)
        {
            service.pull.images.iter_mut().for_each(|pull| pull.refresh = false);
            // Its containers get the registry's image anyway.
            if !service.spec.template.all().any(|container| container.pulls_at_start) {
                restricted.push(service.clone());
            }
        }
    }
    if restricted.is_empty() {
        return;
    }
    let warning = "its pull policy is ignored: moving an image tag requires a cluster-wide role, \
                   and host access if a service with host access uses the tag";
    let positions = crate::admission::service_positions(&decision.changes);
    for service in restricted {
        match positions.get(service.name.as_str()) {
            Some(position) => decision.changes[*position].warnings.push(warning.to_string().into()),
            None => decision.warn(&service.name, warning.to_string()),
        }
    }
}
