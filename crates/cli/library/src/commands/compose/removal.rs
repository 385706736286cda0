//! Removes services and their volumes: the part that `down` and `rm` share.
//!
//! **Invariant:** volumes are listed before they are deleted, and an orphan keeps its volumes.

use std::collections::BTreeSet;

use gantry_client::Client;
use gantry_model::object::{NodeCondition, NodeStatus, Service};
use gantry_model::spec::{MountKind, ServiceSpec, VOLUME_SLOT, anonymous_service_prefix};
use gantry_model::{ApiError, DurationMs, Name};
use gantry_proto::api::DeleteServicesRequest;

use super::options::ProjectOptions;
use super::project::preview;
use crate::failure::Outcome;
use crate::output;
use crate::workflows::csi_volumes;
use crate::workflows::deploy::binds::roots::is_directory_volume;
use crate::workflows::deploy::{request_deletion, require_node_access};
use crate::workflows::project::StopTimeout;
use crate::workflows::project::selection::{Names, strings};
use crate::workflows::volumes;
use crate::workflows::wait::{Goal, Tracker};

/// How long to wait for a node to remove a volume.
const VOLUME_TIMEOUT: DurationMs = DurationMs::secs(600);

/// The label that a node gives to a volume of a project, unless the volume is external.
const LABEL_PROJECT: &str = "com.docker.compose.project";

/// The volumes that are deleted with services.
#[derive(Debug, PartialEq, Eq)]
pub enum Volumes {
    None,
    /// Their anonymous volumes, and these names or per-slot templates.
    AnonymousAnd(BTreeSet<String>),
    /// Their anonymous volumes, and all named volumes of the project.
    OfProject,
}

/// What a command removes from a project.
pub struct Removal<'a> {
    pub client: &'a Client,
    pub namespace: &'a str,
    /// All services of the namespace.
    pub stored: &'a [Service],
    /// The services to remove, which need not exist.
    pub services: Names,
    /// Further services to remove, without their volumes.
    pub orphans: Names,
    pub volumes: Volumes,
    /// Whether the volumes are removed at once, and cannot be recovered.
    pub is_final: bool,
    pub timeout: StopTimeout,
}

impl Removal<'_> {
    /// Reports what happens to the volumes, removes everything, and waits until it is gone.
    pub async fn run(&self, options: &ProjectOptions) -> Outcome {
        let mut request = deletion(self.namespace, &self.services, self.timeout);
        let mut deleted = BTreeSet::new();
        if self.volumes != Volumes::None {
            require_node_access(self.client).await?;
            deleted = self.add_volumes(&mut request).await?;
        }
        let removed = self.stored.iter().filter(|service| self.removes(service));
        let removed: Names = removed.map(|service| service.name.clone()).collect();
        if options.dry_run {
            preview("remove", self.namespace, &strings(&removed))?;
            for name in deleted {
                output::emit(&format!("would remove volume {name}\n"))?;
            }
            return Ok(());
        }
        self.announce(deleted);
        if !request.volumes {
            request.services.extend(strings(&self.orphans));
        } else if !self.orphans.is_empty() {
            // They go first, because they would keep the volumes that they share with the others.
            request_deletion(self.client, &deletion(self.namespace, &self.orphans, self.timeout)).await?;
        }
        let reply = request_deletion(self.client, &request).await?;
        let mut tracker = Tracker::new(self.client, self.namespace, reply.revision, options.progress());
        tracker.wait(&removed, Goal::Removed).await?;
        volumes::follow_removal(self.client, &reply.volumes, VOLUME_TIMEOUT).await?;
        match self.is_final {
            true => volumes::purge(self.client, &reply.volumes).await,
            false => Ok(()),
        }
    }

    /// A service outside the project stays, even one of the same name. The runs of a cron job are removed with it.
    fn removes(&self, service: &Service) -> bool {
        let is_named = self.services.contains(&service.name) || self.orphans.contains(&service.name);
        is_named && !service.spec.behavior.outside_project()
    }

    /// Returns the services whose anonymous volumes are deleted.
    fn owners(&self) -> impl Iterator<Item = &Service> {
        let is_owner = |service: &&Service| self.removes(service) && !self.orphans.contains(&service.name);
        self.stored.iter().filter(is_owner)
    }

    /// Adds the volumes that no remaining service mounts to the request, and returns the names of those that exist.
    async fn add_volumes(&self, request: &mut DeleteServicesRequest) -> Result<BTreeSet<String>, ApiError> {
        let (listed, nodes) = tokio::try_join!(volumes::list_current(self.client), self.client.nodes())?;
        let claimed = csi_volumes::names(self.client, self.namespace).await?;
        let down = nodes.iter().filter(|node| node.status != NodeStatus::Ready);
        let mut existing: BTreeSet<&String> = down.flat_map(|node| node.facts.volumes.keys()).collect();
        existing.extend(listed.iter().map(|volume| &volume.name).chain(&claimed));

        let mut patterns = match &self.volumes {
            Volumes::AnonymousAnd(named) => named.clone(),
            Volumes::None => BTreeSet::new(),
            Volumes::OfProject => {
                let own = listed.iter().filter(|volume| {
                    volume
                        .labels
                        .get(LABEL_PROJECT)
                        .is_some_and(|name| name == self.namespace)
                });
                // A node that is down reports no labels.
                let mounted = self.owners().flat_map(project_volumes);
                own.map(|volume| volume.name.clone()).chain(mounted).collect()
            }
        };
        patterns.retain(|pattern| {
            let Some(user) = self.remaining_user(pattern) else {
                return true;
            };
            if existing.iter().any(|name| is_instance(name, pattern)) {
                output::note(&format!("keeping volume {pattern}: service {user} uses it"));
            }
            false
        });
        let prefixes: Vec<(String, &Service)> = self
            .owners()
            .map(|owner| (anonymous_service_prefix(owner.id), owner))
            .collect();
        existing.retain(|name| {
            let owner = prefixes.iter().find_map(|(prefix, owner)| name.starts_with(prefix).then_some(owner));
            match owner {
                Some(owner) if owner.is_outlived_by(name) => {
                    output::note(&format!(
                        "keeping volume {name}: an earlier replica of {} has created it; `gantry volume prune` removes it",
                        owner.name
                    ));
                    false
                }
                Some(_) => true,
                None => patterns.iter().any(|pattern| is_instance(name, pattern)),
            }
        });
        for node in nodes
            .iter()
            .filter(|node| node.facts.conditions.contains(&NodeCondition::DiskPressure))
        {
            let affected = listed
                .iter()
                .filter(|volume| volume.node == node.name && existing.contains(&volume.name));
            for volume in affected {
                output::note(&format!(
                    "volume {} cannot be recovered: node {} is short of disk space, and removes deleted volumes at once",
                    volume.name, node.name
                ));
            }
        }
        request.volumes = true;
        request.keep_inherited_volumes = true;
        request.manifest_volumes = patterns.into_iter().collect();
        Ok(existing.into_iter().cloned().collect())
    }

    fn remaining_user(&self, volume: &str) -> Option<&Name> {
        let remains = |service: &&Service| !service.deleting && service.owner.is_none() && !self.removes(service);
        let mounts = |service: &&Service| {
            named_volumes(&service.spec, &service.namespace).any(|(_, pattern)| is_instance(volume, &pattern))
        };
        let user = self.stored.iter().filter(remains).find(mounts)?;
        Some(&user.name)
    }

    fn announce(&self, deleted: BTreeSet<String>) {
        if !deleted.is_empty() {
            output::note(&format!("deleting volumes: {}", Vec::from_iter(deleted).join(", ")));
            if !self.is_final {
                output::note(volumes::RECOVERY_NOTE);
            }
        }
        let abandons = |service: &&Service| self.volumes == Volumes::None && service.has_anonymous_volumes();
        for service in self.owners().filter(abandons) {
            note_new_anonymous_volumes(&service.name);
        }
    }
}

/// Reports that a service leaves its anonymous volumes behind.
pub fn note_new_anonymous_volumes(service: &Name) {
    output::note(&format!(
        "service {service} will next start on empty anonymous volumes; its current ones remain until `gantry volume prune`"
    ));
}

/// Returns the request that deletes these services of a manifest, if they exist.
pub fn deletion(namespace: &str, names: &Names, timeout: StopTimeout) -> DeleteServicesRequest {
    DeleteServicesRequest {
        namespace: namespace.to_string(),
        services: strings(names),
        of_manifest: true,
        stop_timeout_seconds: timeout.seconds,
        ..DeleteServicesRequest::default()
    }
}

/// Returns the key of each named volume that a service mounts, with its name or per-slot template on a node.
pub fn named_volumes<'a>(spec: &'a ServiceSpec, namespace: &'a Name) -> impl Iterator<Item = (&'a Name, String)> {
    let mounts = spec.containers().flat_map(|container| &container.mounts);
    mounts.filter_map(move |mount| {
        let MountKind::Volume { name, node_name, .. } = &mount.kind else {
            return None;
        };
        let key = name.as_ref()?;
        Some((key, node_name.clone().unwrap_or_else(|| format!("{namespace}_{key}"))))
    })
}

/// Returns the named volumes of a service, except external ones and those that store bind-mounted directories, which Compose keeps.
fn project_volumes(service: &Service) -> impl Iterator<Item = String> {
    named_volumes(&service.spec, &service.namespace)
        .filter(|(key, name)| !is_directory_volume(key.as_str()) && !service.spec.external_volumes.contains(name))
        .map(|(_, name)| name)
}

/// Returns whether `name` is `pattern`, or the volume of one of its slots.
fn is_instance(name: &str, pattern: &str) -> bool {
    let slot = pattern
        .strip_suffix(VOLUME_SLOT)
        .and_then(|base| name.strip_prefix(base));
    name == pattern || slot.is_some_and(|slot| slot.parse::<u32>().is_ok())
}
