//! Updates the services that follow a tag or a range of versions. See `docs/reference/follow.md`.
//!
//! **Invariant:** an update is stored only once a node has its image, and in one transaction for the whole [`Group`].
//! **Invariant:** no shared tag moves. A pulled image gets the namespace's private tag, to which a later apply resolves.
//! Out of scope: asking registries, and the policies that every write must pass (`control-plane`).
//!
//! # Example
//!
//! `shop/web` and `shop/worker` follow `app:stable`, and so form a group. The registry has a new digest.
//!
//! 1. [`Group::hold`] finds no rollout in progress, and [`Group::refusal`] that the digest has never failed and the window is open.
//! 2. A node pulls the image, and [`Group::update_image`] stores a revision of both services and a release of `shop`.
//! 3. `worker` crashes. [`Group::conclude`] rolls both back, and both skip the digest from now on.

mod outcome;

use gantry_env::Env;
use gantry_model::event::EventKind;
use gantry_model::object::{ConditionKind, Rollout, Service, ServiceStatus, Suspension};
use gantry_model::resource::{NAMESPACE_IMAGE_PREFIX, image_namespace};
use gantry_model::spec::{CronSpec, DependencyCondition, FollowSpec, PullPolicy, ServiceSpec};
use gantry_model::{ApiError, ImageReference, Name, REGISTRY_DEFAULT, ServiceId, Timestamp};
use gantry_reconcile::{local_time, next_run};
use gantry_state::{Key, Op, State, Transaction};

pub use self::outcome::monitored_revision;
use crate::admission::services::update_service;
use crate::admission::update_cause::UpdateCause;
use crate::admission::{Decision, TransactionBuilder, followed, images, policy, releases, volumes};
use crate::catalog::{point_tag, set_removal_mark, tag_removed};
use crate::image_access;
use crate::tasks::pulls::Pull;

/// The author of the releases, and the actor of the tags' events.
const AUTHOR: &str = "system:follow";

/// The unit of a window.
const MINUTE_MS: u64 = 60_000;

/// The newest image that a group's settings allow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The image, written as in a container.
    pub image: String,
    /// Its digest.
    pub digest: String,
}

/// The services of a namespace whose manifests have the same image and follow it in the same way.
pub struct Group<'a> {
    state: &'a State,
    /// Never empty.
    pub members: Vec<&'a Service>,
    /// What they have set.
    pub settings: FollowSpec,
}

impl<'a> Group<'a> {
    /// Returns the group of a service, if it follows its image.
    #[must_use]
    pub fn of(state: &'a State, service: ServiceId) -> Option<Self> {
        let service = state.service(service)?;
        let settings = service.follow()?.settings();
        let is_member = |other: &&Service| {
            other.applied_image() == service.applied_image()
                && other.follow().is_some_and(|follow| follow.settings() == settings)
        };
        let members = state.services_in(&service.namespace).filter(is_member).collect();
        Some(Self {
            state,
            members,
            settings,
        })
    }

    /// Returns the member whose credentials and placement apply to the pull.
    #[must_use]
    pub fn first(&self) -> &'a Service {
        self.members[0]
    }

    /// Returns what a candidate depends on. One that was found before this changed may be older than what a user has released since.
    #[must_use]
    pub fn basis(&self) -> (FollowSpec, Vec<(ServiceId, u32, String)>) {
        let members = self
            .members
            .iter()
            .map(|member| (member.id, member.revision, member.applied_image().to_string()));
        (self.settings.clone(), members.collect())
    }

    /// Returns the pull of the running image. It has that image's platform, so that the digest does not depend on the node that pulls.
    #[must_use]
    pub fn pull(&self) -> Option<Pull> {
        let spec = &self.first().spec;
        let mut pull = Pull::of_image(self.state, self.first(), spec.main_image(), None)?;
        let running = spec.main_digest().and_then(|digest| self.state.image(digest));
        if let Some(running) = running.filter(|_| pull.platform.is_empty()) {
            pull.platform.clone_from(&running.platform);
        }
        Some(pull)
    }

    /// Returns the cluster's own name of the image, if that was built or pushed here. No registry is asked for such a name.
    #[must_use]
    pub fn cluster_name(&self, pull: &Pull) -> Option<String> {
        let spec = &self.first().spec;
        let options = spec.image_pull.images.get(spec.main_image());
        if options.is_some_and(|options| options.policy == PullPolicy::Build) {
            return Some(pull.reference.to_string());
        }
        let pulled_as = image_access::private_tag(&pull.namespace, &pull.reference);
        let own = image_access::own_tag(self.state, &pull.namespace, &pull.reference);
        let built = own
            .map(|tag| tag.reference.clone())
            .filter(|name| Some(name) != pulled_as.as_ref());
        built.or_else(|| (!pull.asks_registry).then(|| pull.reference.to_string()))
    }

    /// Returns the running image by its digest, if its name only implies Docker Hub. It may have been built, loaded or pushed here, and
    /// then the repository of that name is a stranger's.
    #[must_use]
    pub fn implied_origin(&self) -> Option<ImageReference> {
        let spec = &self.first().spec;
        let reference: ImageReference = spec.main_image().parse().ok()?;
        let host = spec.main_image().split('/').next();
        if reference.registry() != REGISTRY_DEFAULT || host == Some(REGISTRY_DEFAULT) {
            return None;
        }
        format!("{}@{}", reference.name(), spec.main_digest()?).parse().ok()
    }

    /// Returns the running image with the newest of `tags` that the range allows. It is never older than that of a member.
    #[must_use]
    pub fn newest_image(&self, tags: &[String]) -> String {
        let image = self.first().spec.main_image();
        let (repository, current) = split_tag(image);
        let running = self.members.iter().map(|member| split_tag(member.spec.main_image()).1);
        let mut known: Vec<&str> = running.collect();
        known.extend(tags.iter().map(String::as_str));
        let newest = self.settings.newest(current, known);
        newest.map_or_else(|| image.to_string(), |tag| format!("{repository}:{tag}"))
    }

    /// Returns the candidate among the cluster's tags, given the [`Self::cluster_name`].
    ///
    /// # Errors
    /// Fails if the namespace cannot use the tag, follows a range in a shared repository, or the new image was not pushed.
    pub fn find_in_cluster(&self, name: &ImageReference) -> Result<Candidate, ApiError> {
        let namespace = &self.first().namespace;
        let repository = name.name();
        let mut tag = name.to_string();
        let mut image = self.first().spec.main_image().to_string();
        if self.settings.versions.is_some() {
            if image_namespace(&tag) != Some(namespace.as_str()) {
                // They pull that name from a public registry.
                let error = ApiError::denied("", format!("other namespaces can add versions to {repository}"));
                return Err(error.hint(format!(
                    "push to {NAMESPACE_IMAGE_PREFIX}{namespace}/, or follow one tag"
                )));
            }
            let stored = self.state.tags_of(&repository).filter(|stored| stored.pushed);
            let tags: Vec<String> = stored
                .map(|stored| split_tag(&stored.reference).1.to_string())
                .collect();
            image = self.newest_image(&tags);
            tag = format!("{repository}:{}", split_tag(&image).1);
        }
        let reference = tag.parse::<ImageReference>().ok();
        let digest = reference.and_then(|reference| image_access::resolve_exactly(self.state, namespace, &reference));
        let missing = || {
            ApiError::not_found(
                format!("image {tag}"),
                "is not in the cluster, or not shared with the namespace",
            )
        };
        let candidate = Candidate {
            image,
            digest: digest.ok_or_else(missing)?,
        };
        // A build precedes the apply that brings its configuration, and a pull of any namespace can create a shared tag.
        let is_new = self
            .members
            .iter()
            .any(|member| !runs(member, &candidate) && !member.skips(&candidate.digest));
        if is_new && !self.state.tag(&tag).is_some_and(|stored| stored.pushed) {
            let error = ApiError::conflict(format!("image {tag}"), "was built, pulled or tagged, but not pushed");
            return Err(error.hint("if you expect that image, apply the service or push it to the cluster's registry"));
        }
        Ok(candidate)
    }

    /// Returns why no update can start now, whatever its image.
    #[must_use]
    pub fn hold(&self) -> Option<String> {
        self.members.iter().find_map(|member| {
            let name = &member.name;
            if member.suspension == Some(Suspension::Stopped) || member.is_undone() {
                Some(format!("{name} is stopped"))
            } else if !member.quarantine.is_empty() {
                Some(format!("{name} is quarantined"))
            } else if member.spec.image_pull.pending && member.pull.failed {
                Some(format!("the pull of {name} has failed: apply it again"))
            } else if is_rolling_out(self.state, member) {
                Some(format!("waiting for the rollout of {name}"))
            } else if !self.settings.host_access && policy::has_host_access(self.state, member) {
                Some(format!(
                    "{name} has host access, and no administrator has allowed its updates"
                ))
            } else {
                let migration = &self.missing_migration(member)?.name;
                Some(format!(
                    "{name} would be updated without {migration}: give both the same follow settings"
                ))
            }
        })
    }

    /// Returns a service with the same image that `member` waits to complete, and that is not in the group.
    fn missing_migration(&self, member: &'a Service) -> Option<&'a Service> {
        gantry_reconcile::dependencies(self.state, member).find(|other| {
            let dependency = member.spec.depends_on.get(&other.name);
            dependency.is_some_and(|dependency| dependency.condition == DependencyCondition::CompletedSuccessfully)
                && other.applied_image() == member.applied_image()
                && self.members.iter().all(|known| known.id != other.id)
        })
    }

    /// Returns why the candidate is not to be released now.
    #[must_use]
    pub fn refusal(&self, candidate: &Candidate, now: Timestamp) -> Option<String> {
        let Candidate { image, digest } = candidate;
        if self.members.iter().any(|member| member.skips(digest)) {
            return Some(format!(
                "{image} is {digest}, which has failed or was rolled back, and is not tried again"
            ));
        }
        if self.members.iter().all(|member| runs(member, candidate)) {
            return Some("up to date".to_string());
        }
        let window = self.window()?;
        let opens_at = self.window_opens_at(now);
        opens_at.is_none_or(|at| at > now).then(|| {
            let time = opens_at.and_then(|at| local_time(&window, at));
            format!(
                "{image} is {digest}, which waits for the window (next: {})",
                time.as_deref().unwrap_or("never")
            )
        })
    }

    /// Returns the start of the current minute if the window is open, and otherwise when it opens.
    #[must_use]
    pub fn window_opens_at(&self, now: Timestamp) -> Option<Timestamp> {
        next_run(&self.window()?, Timestamp(now.0.saturating_sub(MINUTE_MS)))
    }

    fn window(&self) -> Option<CronSpec> {
        let mut window = CronSpec::with_defaults(self.settings.window.clone()?);
        if let Some(zone) = &self.settings.time_zone {
            window.time_zone.clone_from(zone);
        }
        Some(window)
    }

    /// Updates the members to an image that a node has. `is_pulled` means that it is from another registry than the cluster's.
    ///
    /// # Errors
    /// Fails if there is a [hold](Self::hold) or a [refusal](Self::refusal), or a member is not admissible with the image.
    pub fn update_image(&self, env: &dyn Env, candidate: &Candidate, is_pulled: bool) -> Result<Decision, ApiError> {
        let Candidate { image, digest } = candidate;
        if let Some(reason) = self.hold().or_else(|| self.refusal(candidate, env.now())) {
            return Err(ApiError::conflict("", reason));
        }
        if !images::is_held(self.state, digest) {
            return Err(ApiError::unavailable("", format!("no node has reported {digest} yet")));
        }
        // Only the tags that services name are reserved for administrators.
        if self.settings.host_access && !is_pulled && image != self.first().spec.main_image() {
            let reason = format!("users without host access may have pushed {image}");
            return Err(ApiError::denied("", reason).hint("follow one tag of the cluster's registry, not a range"));
        }
        let mut builder = TransactionBuilder::new(self.state, env);
        for member in self.members.iter().filter(|member| !runs(member, candidate)) {
            let mut spec = ServiceSpec::clone(&member.spec);
            followed::set_image(&mut spec, image, Some(digest.as_str()));
            followed::set_applied_image(&mut spec, Some(member.applied_image()));
            images::note_volumes(self.state, &mut spec);
            builder.record(
                member.reference(),
                EventKind::ImageUpdated,
                format!("updating to {image} ({digest})"),
            );
            update_service(&mut builder, member, spec, UpdateCause::Follow)?;
        }
        let may_migrate = self.may_migrate();
        for service in builder.ops.iter_mut().filter_map(Op::service_mut) {
            let status = service.metadata.follow.get_or_insert_default();
            status.monitored_revision = Some(service.revision);
            status.kept_revision = may_migrate.then_some(service.revision);
        }
        volumes::check_conflicts(&builder)?;
        let mut decision = builder.finish();
        let transaction = &mut decision.transaction;
        set_removal_mark(self.state, digest, None, transaction);
        if is_pulled {
            self.move_tag(image, digest, transaction);
            if !self.settings.host_access {
                policy::check_tag_changes(self.state, transaction)?;
            }
        }
        releases::record_update(self.state, &self.first().namespace, AUTHOR, transaction);
        Ok(decision)
    }

    /// Sets the private tag of `image`, and deletes that of the version which it replaces, so that tags do not accumulate.
    fn move_tag(&self, image: &str, digest: &str, transaction: &mut Transaction) {
        let service = self.first();
        let running = service.spec.main_image();
        let replaced = private_tag(&service.namespace, running).and_then(|name| self.state.tag(&name));
        if let Some(tag) = replaced.filter(|_| running != image && running != service.applied_image()) {
            transaction
                .ops
                .extend([Op::Delete(Key::Tag(tag.reference.clone())), tag_removed(tag)]);
        }
        if let Some(name) = private_tag(&service.namespace, image) {
            point_tag(self.state, &name, digest, AUTHOR, transaction);
        }
    }
}

fn private_tag(namespace: &Name, image: &str) -> Option<String> {
    image_access::private_tag(namespace, &image.parse::<ImageReference>().ok()?)
}

/// Splits an image that has a tag into its repository and that tag.
fn split_tag(image: &str) -> (&str, &str) {
    image.rsplit_once(':').unwrap_or((image, ""))
}

/// Returns whether the service has the candidate's content. Another name for it is no reason to replace replicas.
fn runs(service: &Service, candidate: &Candidate) -> bool {
    service.spec.main_digest() == Some(candidate.digest.as_str())
}

/// Returns the status of a service, if it reflects the latest write.
fn current_status<'a>(state: &'a State, service: &Service) -> Option<&'a ServiceStatus> {
    state
        .status_of(service.id)
        .filter(|status| status.observed_generation == service.generation())
}

/// Returns whether an update would supersede a pull, or a job or rollout that has not failed.
fn is_rolling_out(state: &State, service: &Service) -> bool {
    let rollout = service.rollout.as_deref();
    let has_settled = current_status(state, service)
        .is_some_and(|status| status.is_asleep() || status.condition(ConditionKind::Failed).is_some());
    let is_job = service.spec.mode.is_job() && service.spec.cron.is_none();
    service.spec.image_pull.pending
        || (is_job && service.job.ended.is_none() && !has_settled)
        || (service.next_pull().is_some() && !service.pull.failed)
        || rollout.is_some_and(|rollout| rollout.is_open() && rollout.paused_by_user)
        || (rollout.is_some_and(Rollout::is_running) && !has_settled)
}
