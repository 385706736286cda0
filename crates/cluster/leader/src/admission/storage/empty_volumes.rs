//! Warns that a service will start on an empty or different volume, and reports where its data may be instead.
//!
//! **Invariant:** an apply that makes a service leave a named volume records a `warning` event.
//! Out of scope: a placement that leaves data behind, of which `state` warns.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use gantry_model::claim_volumes::claim_of;
use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{Availability, Node, Service, VolumeRecord};
use gantry_model::phase::Desired;
use gantry_model::spec::{
    Application, Delivery, LocalKind, MountKind, ServiceSpec, VOLUME_SLOT, VolumeSpec, anonymous_service_prefix,
    is_anonymous_volume,
};
use gantry_model::volume_copy::CopyKind;
use gantry_model::{Name, NodeId, ObjectRef, ServiceId};
use gantry_reconcile::copies::Located;
use gantry_state::{NewEvent, Op, State};

use crate::admission::Decision;
use crate::refused_nodes;
use crate::volumes::deletion::{self, matches_pattern};

/// The number of volumes that a warning lists for each kind of alternative. A per-slot volume may have hundreds.
const LISTED_MAX: usize = 3;

/// Where the data of a service may be, other than in the volume that it starts on.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Alternative {
    /// The service has used this data, and no longer mounts it.
    Previous { data: String },
    /// The project no longer declares this volume of a removed service.
    Undeclared { data: String, service: Name },
    /// No service mounts this CSI volume of the namespace.
    Unused { volume: String },
    /// A project without services has a volume with the same key.
    OtherProject { data: String, project: Name },
    /// A deleted volume of the same name can be recovered.
    Deleted { volume: String, copy: String, node: String },
    /// A deleted service of the same name has left this anonymous volume.
    Stranded {
        volume: String,
        node: String,
        namespace: Name,
    },
    /// A node has not reported its volumes since a recovery.
    Unreported { node: String },
    /// The volume has a backup policy.
    Snapshots { volume: String },
}

impl fmt::Display for Alternative {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Previous { data } => write!(formatter, "its previous data remains in {data}"),
            Self::Undeclared { data, service } => write!(formatter, "the data of service {service} remains in {data}"),
            Self::Unused { volume } => write!(formatter, "unused data remains in volume {volume}"),
            Self::OtherProject { data, project } => write!(
                formatter,
                "project {project}, which has no services, has {data} (if this is the same project, use `-p {project}`)"
            ),
            Self::Deleted { volume, copy, node } => write!(
                formatter,
                "node {node} still has its deleted data (`gantry volume adopt {volume} --copy {copy}` recovers it once the service has started)"
            ),
            Self::Stranded {
                volume,
                node,
                namespace,
            } => write!(
                formatter,
                "the data from before the service was deleted remains in volume {volume} on node {node} (`gantry volume adopt {namespace}/{volume} --copy {volume}` recovers it once the service has started)"
            ),
            Self::Unreported { node } => write!(
                formatter,
                "node {node} has not reported its volumes since the cluster was recovered, and the service keeps its data if that node has it and reports before the service starts"
            ),
            Self::Snapshots { volume } => write!(
                formatter,
                "its repository may have snapshots (see `gantry volume snapshots {volume}`)"
            ),
        }
    }
}

/// The volumes that a caller may learn of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Visibility {
    /// Those of the application's namespace.
    Namespace,
    /// Those of all namespaces.
    Cluster,
}

/// A service of an application that is being applied.
struct Applied<'a> {
    state: &'a State,
    application: &'a Application,
    /// The services that the decision writes.
    written: &'a BTreeMap<&'a Name, &'a Service>,
    visibility: Visibility,
    /// The result of [`unreported_nodes`].
    unreported: &'a OnceCell<Vec<String>>,
    /// For a one-off command, the name of its service.
    name: &'a Name,
    spec: &'a ServiceSpec,
}

/// Adds warnings to the decision that applies `application`.
pub fn warn(state: &State, application: &Application, visibility: Visibility, decision: &mut Decision) {
    let written = decision.transaction.ops.iter().filter_map(|op| {
        let service = op.service()?;
        Some((&service.name, service))
    });
    let written: BTreeMap<&Name, &Service> = written.collect();
    let mut warnings = Vec::new();
    let mut events = Vec::new();
    let unreported = OnceCell::new();
    for (name, requested) in &application.services {
        let applied = Applied {
            state,
            application,
            written: &written,
            visibility,
            unreported: &unreported,
            name: requested.one_off_of().unwrap_or(name),
            spec: written.get(name).map_or(requested, |service| &service.spec),
        };
        for (headline, alternatives) in applied.consequences() {
            let object = ObjectRef::service(&application.namespace, name);
            // Everyone who may read the namespace reads its events.
            let recorded = alternatives.iter().filter(|alternative| {
                matches!(
                    alternative,
                    Alternative::Previous { .. } | Alternative::Unreported { .. }
                )
            });
            if recorded.clone().next().is_some() {
                let message = sentence(&headline, recorded);
                let message = truncate(&message, MESSAGE_BYTES_MAX);
                events.push(Op::Record(NewEvent::new(object, EventKind::Warning, message)));
            }
            warnings.push((name, sentence(&headline, alternatives.iter())));
        }
    }
    decision.transaction.ops.extend(events);
    for (name, warning) in warnings {
        decision.warn(name, warning);
    }
}

fn sentence<'a>(headline: &str, alternatives: impl Iterator<Item = &'a Alternative>) -> String {
    alternatives.fold(headline.to_string(), |text, alternative| {
        format!("{text}; {alternative}")
    })
}

impl<'a> Applied<'a> {
    /// Returns what happens to the service's data, each with its alternatives. A new volume without any is not remarkable.
    fn consequences(&self) -> Vec<(String, Vec<Alternative>)> {
        let namespace = &self.application.namespace;
        let mut found = Vec::new();
        let before = self.stored().into_iter();
        let before: BTreeSet<String> = before.flat_map(|stored| stored.spec.local_volumes(namespace)).collect();
        for (volume, key) in self.volumes() {
            if let Some((lost, reason)) = self.lost(&volume) {
                let headline = format!("starts without the data of volume {lost}: {reason}");
                found.push((headline, self.alternatives(key, &volume)));
            } else if !before.contains(&volume) && !exists(self.state, &volume) {
                let alternatives = self.alternatives(key, &volume);
                if !alternatives.is_empty() {
                    let shown = volume.replace(VOLUME_SLOT, "N");
                    let verb = if self.state.recovery_hold().is_some() {
                        "may start"
                    } else {
                        "starts"
                    };
                    found.push((format!("{verb} on the empty volume {shown}"), alternatives));
                }
            }
        }
        if found.is_empty() {
            let named = self.left().filter(|record| record.kind == LocalKind::Named);
            let mut previous = self.left_claims();
            previous.extend(named.take(LISTED_MAX).map(|record| self.previous(record)));
            if !previous.is_empty() {
                found.push(("starts without a volume that it has used".to_string(), previous));
            }
        }
        let stranded = self.stranded();
        if !stranded.is_empty() {
            found.push(("starts on new anonymous volumes".to_string(), stranded));
        }
        found
    }

    /// Returns the anonymous volumes that the last service of this name has left, if the service is created again.
    fn stranded(&self) -> Vec<Alternative> {
        let namespace = &self.application.namespace;
        // The volumes of an image are not known until it has been pulled.
        let may_have_volumes = self.spec.image_pull.pending
            || self
                .spec
                .local_data(namespace)
                .any(|(kind, _)| kind == LocalKind::Anonymous);
        let is_new = self.stored().is_none_or(|stored| stored.deleting);
        if !(is_new && may_have_volumes && self.spec.keeps_anonymous_volumes()) {
            return Vec::new();
        }
        let user = format!("{namespace}/{}", self.name);
        let is_stranded = |located: &Located<'_>| {
            let record = || self.state.record_of(located.name);
            located.copy.user == user
                && is_anonymous_volume(located.name)
                && record().is_none_or(|record| record.deleted_at.is_none())
        };
        let copies: Vec<Located<'_>> = self.state.nodes().flat_map(Located::on).filter(is_stranded).collect();
        // A rollback gives the service its former ID.
        let written = self.written.get(self.name);
        let own = written.map(|service| anonymous_service_prefix(service.id));
        let is_restored = own.is_some_and(|prefix| copies.iter().any(|located| located.name.starts_with(&prefix)));
        let latest = copies.iter().max_by_key(|located| located.copy.at);
        let Some(latest) = latest.filter(|_| !is_restored) else {
            return Vec::new();
        };
        let service = latest.name.split('.').nth(1);
        let last = copies
            .iter()
            .filter(|located| located.name.split('.').nth(1) == service);
        // Each needs a command of its own, so none is left out.
        let alternatives = last.map(|located| Alternative::Stranded {
            volume: located.name.to_string(),
            node: located.node.name.clone(),
            namespace: namespace.clone(),
        });
        alternatives.collect()
    }

    /// Returns what exists instead of the data of `volume`, whose key in the manifest is `key`.
    fn alternatives(&self, key: &Name, volume: &str) -> Vec<Alternative> {
        let state = self.state;
        let namespace = &self.application.namespace;
        let mut found: Vec<Alternative> = self
            .left()
            .take(LISTED_MAX)
            .map(|record| self.previous(record))
            .collect();
        found.extend(self.left_claims().into_iter().chain(self.unused_claims()));
        let named = || {
            let is_named =
                |record: &&VolumeRecord| record.kind == LocalKind::Named && !is_anonymous_volume(&record.name);
            state.volumes("").filter(is_named).filter(has_data)
        };

        let undeclared = named().filter(|record| {
            record.user.namespace == *namespace && self.is_gone(&record.user.name) && !self.declares(&record.name)
        });
        let undeclared = undeclared.filter_map(|record| match &record.user.name {
            user if user == self.name => Some(self.previous(record)),
            user => key_of(record).map(|_| Alternative::Undeclared {
                data: describe(state, record),
                service: user.clone(),
            }),
        });
        found.extend(undeclared.take(LISTED_MAX));

        let is_renamed = |record: &&VolumeRecord| {
            let project = &record.user.namespace;
            let has_key =
                |other: &str| other == key.as_str() || matches_pattern(other, &format!("{key}.{VOLUME_SLOT}"));
            project != namespace
                && key_of(record).is_some_and(has_key)
                && state.services_in(project).all(|service| service.deleting)
        };
        if self.visibility == Visibility::Cluster {
            let renamed = named().filter(is_renamed).take(LISTED_MAX);
            found.extend(renamed.map(|record| Alternative::OtherProject {
                data: describe(state, record),
                project: record.user.namespace.clone(),
            }));
        }

        let first = volume.replace(VOLUME_SLOT, "1");
        let copies = state.nodes().flat_map(Located::on);
        let deleted = copies.filter(|located| located.copy.kind == CopyKind::Deleted && located.copy.volume == first);
        found.extend(
            deleted
                .max_by_key(|located| located.copy.at)
                .map(|latest| Alternative::Deleted {
                    volume: first.clone(),
                    copy: latest.name.to_string(),
                    node: latest.node.name.clone(),
                }),
        );
        let unreported = self.unreported.get_or_init(|| unreported_nodes(state));
        found.extend(
            unreported
                .iter()
                .map(|node| Alternative::Unreported { node: node.clone() }),
        );
        // Restoring a snapshot would replace what such a node has.
        let is_known = unreported.is_empty();
        let policy = self.spec.volume_policy(namespace, &first);
        if is_known && policy.is_some_and(|policy| policy.backup.is_some()) {
            found.push(Alternative::Snapshots { volume: first });
        }
        found
    }

    fn stored(&self) -> Option<&'a Service> {
        self.state.service_named(&self.application.namespace, self.name)
    }

    /// Returns the keys of the named volumes that start empty, by their name or per-slot template on a node.
    fn volumes(&self) -> BTreeMap<String, &'a Name> {
        let mut volumes = BTreeMap::new();
        for container in self.spec.containers() {
            let is_seeded = |key: &Name| {
                let mut shipped = container.project_mounts.iter();
                shipped.any(|mount| matches!(&mount.delivery, Delivery::Seed { volume, .. } if volume == key))
            };
            for mount in &container.mounts {
                if let MountKind::Volume {
                    name: Some(key),
                    node_name,
                    device: None,
                    ..
                } = &mount.kind
                    && !is_seeded(key)
                {
                    let own = || format!("{}_{key}", self.application.namespace);
                    volumes.insert(node_name.clone().unwrap_or_else(own), key);
                }
            }
        }
        volumes
    }

    /// Returns the name of a lost volume that a slot will mount, and why it is lost.
    fn lost(&self, volume: &str) -> Option<(String, String)> {
        let is_mounted = |name: &String| match self.spec.mode.slots() {
            Some(_) => self.spec.numbered_slots().any(|slot| slot.volume_name(volume) == *name),
            None => self.spec.first_slot().volume_name(volume) == *name,
        };
        let mut lost = records(self.state, volume).filter(|record| record.used && record.deleted_at.is_none());
        lost.find_map(|record| {
            let reason = record.lost.as_ref().filter(|_| is_mounted(&record.name))?;
            Some((record.name.clone(), reason.clone()))
        })
    }

    /// Returns the data that the stored service mounts and the new spec does not. A one-off command leaves nothing.
    fn left(&self) -> impl Iterator<Item = &'a VolumeRecord> + use<'a> {
        let mut left = Vec::new();
        let Some(stored) = self.stored().filter(|_| !self.spec.is_one_off()) else {
            return left.into_iter();
        };
        let after: Vec<(LocalKind, String)> = self.spec.local_data(&stored.namespace).collect();
        for (kind, name) in stored.spec.local_data(&stored.namespace) {
            if after.iter().any(|(_, kept)| *kept == name) {
                continue;
            }
            let prefix = anonymous_service_prefix(stored.id);
            let keys: Vec<&String> = match kind {
                LocalKind::Named | LocalKind::Bind => records(self.state, &name).map(|record| &record.key).collect(),
                // The volumes of an image are not known until it has been pulled.
                LocalKind::Anonymous if !self.spec.image_pull.pending => {
                    self.state.volumes(&prefix).map(|record| &record.key).collect()
                }
                LocalKind::Anonymous | LocalKind::Memory => Vec::new(),
            };
            let found = keys.into_iter().filter_map(|key| self.state.volume(key));
            left.extend(found.filter(has_data).filter(|record| record.kind == kind));
        }
        left.sort_by_key(|record: &&VolumeRecord| (record.name.clone(), record.node));
        left.dedup_by_key(|record| (record.name.clone(), record.node));
        left.into_iter()
    }

    /// Like [`Self::left`], for the volumes that have a class.
    fn left_claims(&self) -> Vec<Alternative> {
        let stored = self.stored().filter(|_| !self.spec.is_one_off()).into_iter();
        let volumes = stored.flat_map(|stored| stored.spec.class_volumes().into_keys());
        let left = volumes.filter(|volume| !self.spec.is_attached_volume(volume) && exists(self.state, volume));
        let names = left.map(|volume| format!("volume {}", volume.replace(VOLUME_SLOT, "N")));
        names
            .take(LISTED_MAX)
            .map(|data| Alternative::Previous { data })
            .collect()
    }

    /// Returns the CSI volumes that a new service may have had before its project was taken down.
    fn unused_claims(&self) -> Vec<Alternative> {
        if self.stored().is_some_and(|stored| !stored.deleting) {
            return Vec::new();
        }
        let is_unused = |volume: &str| {
            claim_of(volume).is_some_and(|(namespace, _)| namespace == self.application.namespace.as_str())
                && self.state.claim_owner(volume).is_none()
                && deletion::users(self.state, volume).is_empty()
                && !self.application.services.values().any(|spec| spec.attaches(volume))
        };
        let unused = self.state.bound_csi_volumes().filter(|volume| is_unused(&volume.claim));
        unused
            .take(LISTED_MAX)
            .map(|volume| Alternative::Unused {
                volume: volume.claim.clone(),
            })
            .collect()
    }

    fn previous(&self, record: &VolumeRecord) -> Alternative {
        let data = describe(self.state, record);
        Alternative::Previous { data }
    }

    /// Returns whether a service of the namespace did not exist before the decision, or is deleted by it.
    fn is_gone(&self, service: &Name) -> bool {
        let stored = self.state.service_named(&self.application.namespace, service);
        let is_pruned = self.written.get(service).is_some_and(|written| written.deleting);
        is_pruned || stored.is_none_or(|stored| stored.deleting)
    }

    fn declares(&self, volume: &str) -> bool {
        let is_declared = |(key, spec): (&Name, &VolumeSpec)| {
            let own = || format!("{}_{key}", self.application.namespace);
            let name = spec.shared_name.as_ref().map_or_else(own, ToString::to_string);
            match spec.per_slot {
                true => matches_pattern(volume, &format!("{name}.{VOLUME_SLOT}")),
                false => volume == name,
            }
        };
        self.application.volumes.iter().any(is_declared)
    }
}

/// Returns the data that replicas of `services` leave behind when `nodes` are drained, and what they start on instead.
#[must_use]
pub fn left_by_drain<'a>(
    state: &'a State,
    nodes: &[NodeId],
    services: &BTreeSet<ServiceId>,
) -> Vec<(&'a VolumeRecord, String)> {
    let mut users: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for replica in nodes.iter().flat_map(|node| state.replicas_on(*node)) {
        if services.contains(&replica.service) && replica.desired == Desired::Run && replica.holds_resources() {
            for claim in state.claims_of(replica) {
                let service = format!("{}/{}", replica.namespace, replica.service_name);
                users.entry(claim.key).or_default().insert(service);
            }
        }
    }
    let is_target = |node: &&Node| {
        !nodes.contains(&node.id) && node.availability == Availability::Active && state.is_ready(node.id)
    };
    let targets: Vec<&Node> = state.nodes().filter(is_target).collect();
    let explain = |(key, users): (String, BTreeSet<String>)| {
        let record = state.volume(&key).filter(|_| state.claim_owner(&key).is_none())?;
        let copies = targets
            .iter()
            .filter(|node| node.facts.volumes.contains_key(&record.name));
        let copies: Vec<&str> = copies.map(|node| node.name.as_str()).collect();
        let listed = copies[..copies.len().min(LISTED_MAX)].join(" or ");
        let instead = match copies.len() {
            _ if record.kind == LocalKind::Bind => "the files that its next node has at that path".to_string(),
            0 => "an empty volume".to_string(),
            count if count == targets.len() => format!("an older copy, such as that of node {listed}"),
            _ => format!("an older copy if it moves to node {listed}, and otherwise on an empty volume"),
        };
        let users = Vec::from_iter(users).join(", ");
        Some((record, format!("{users} will start on {instead}")))
    };
    users.into_iter().filter_map(explain).collect()
}

/// Names the first nodes that have not reported their volumes since a recovery. Those that the state lacks have only an ID.
fn unreported_nodes(state: &State) -> Vec<String> {
    let outdated = state.nodes().filter(|node| node.facts.is_outdated);
    let refused = refused_nodes::find_if_recovered(state).into_iter();
    let names = outdated.map(|node| node.name.clone());
    names.chain(refused.map(|id| id.to_string())).take(LISTED_MAX).collect()
}

/// Returns the records of a volume name, per-slot template or host path.
fn records<'a>(state: &'a State, volume: &'a str) -> impl Iterator<Item = &'a VolumeRecord> {
    let prefix = volume.split(VOLUME_SLOT).next().unwrap_or(volume);
    state
        .volumes(prefix)
        .filter(move |record| matches_pattern(&record.name, volume))
}

fn exists(state: &State, volume: &str) -> bool {
    let first = volume.replace(VOLUME_SLOT, "1");
    records(state, volume).any(|record| record.lost.is_none())
        || state.csi_volume(&first).is_some()
        || state.nodes().any(|node| node.facts.volumes.contains_key(&first))
}

fn has_data(record: &&VolumeRecord) -> bool {
    record.used && record.lost.is_none() && record.deleted_at.is_none()
}

/// Returns `KEY` for a volume named `NAMESPACE_KEY`.
fn key_of(record: &VolumeRecord) -> Option<&str> {
    record
        .name
        .strip_prefix(record.user.namespace.as_str())?
        .strip_prefix('_')
}

/// `volume shop_data on node alpha`.
fn describe(state: &State, record: &VolumeRecord) -> String {
    let data = record.kind.describe(&record.name);
    match state.node(record.node) {
        Some(node) => format!("{data} on node {}", node.name),
        None => data,
    }
}
