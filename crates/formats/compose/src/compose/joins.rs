//! References to the volumes and namespaces of other containers: `volumes_from`, and `service:` or `container:` in `pid`, `ipc` and
//! `network_mode`.
//!
//! **Invariant:** a `container:` name that belongs to a service of the project means that service. Any other is a standalone container.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::Name;
use gantry_model::spec::{
    Container, Dependency, DependencyCondition, Join, JoinKind, JoinSource, MountKind, VOLUME_SLOT,
};

use super::ParsedService;
use super::scalar::{non_empty_text, to_name};
use crate::diagnostic::{Sink, Site};
use crate::yaml::cursor::Cursor;

const SERVICE: &str = "service:";
const CONTAINER: &str = "container:";

/// What a service refers to, and the name that others may refer to it by.
#[derive(Debug, Default)]
pub(crate) struct References {
    container_name: Option<String>,
    used: Vec<(Target, JoinKind, Site)>,
}

impl References {
    pub(crate) const fn has_container_name(&self) -> bool {
        self.container_name.is_some()
    }
}

#[derive(Debug)]
enum Target {
    Service(Name),
    Container(String),
}

/// Returns whether the value of `pid`, `ipc` or `network_mode` names another container.
pub(crate) fn is_reference(text: &str) -> bool {
    text.starts_with(SERVICE) || text.starts_with(CONTAINER)
}

/// Reads the references of a service, except `network_mode: service:NAME`.
pub(crate) fn references(service: &Cursor<'_>) -> References {
    let mut used = Vec::new();
    if let Some(list) = service.get("volumes_from") {
        // Of two mounts with one target, Docker uses the later and the model the earlier.
        used.extend(list.items().iter().rev().filter_map(volumes_from));
    }
    for (key, kind) in [
        ("pid", JoinKind::Pid),
        ("ipc", JoinKind::Ipc),
        ("network_mode", JoinKind::Network),
    ] {
        used.extend(service.read(key, |at| {
            let text = non_empty_text(at)?;
            let target = match text.strip_prefix(SERVICE) {
                Some(_) if kind == JoinKind::Network => return None,
                Some(name) => service_target(at, name)?,
                None => container_target(at, text.strip_prefix(CONTAINER)?)?,
            };
            Some((target, kind, at.site()))
        }));
    }
    References {
        container_name: service.read("container_name", non_empty_text),
        used,
    }
}

/// `SERVICE[:MODE]` or `container:NAME[:MODE]`.
fn volumes_from(at: &Cursor<'_>) -> Option<(Target, JoinKind, Site)> {
    let text = non_empty_text(at)?;
    let container = text.strip_prefix(CONTAINER);
    let rest = container.unwrap_or(&text);
    let (name, modes) = rest.split_once(':').unwrap_or((rest, "rw"));
    let mut kind = JoinKind::Volumes;
    for mode in modes.split(',') {
        match mode {
            "ro" => kind = JoinKind::ReadOnlyVolumes,
            // The consistency modes only apply to Docker Desktop.
            "rw" | "cached" | "delegated" | "consistent" => {}
            "z" | "Z" => at.warn(format!("'{mode}' has no effect: SELinux labels are not applied")),
            _ => {
                at.deferring().error_with(
                    format!("invalid access mode '{mode}'"),
                    "use SERVICE, SERVICE:ro or container:NAME:ro",
                );
                return None;
            }
        }
    }
    let target = match container {
        Some(_) => container_target(at, name)?,
        None => service_target(at, name)?,
    };
    Some((target, kind, at.site()))
}

fn service_target(at: &Cursor<'_>, name: &str) -> Option<Target> {
    let name = to_name(name).map_err(|error| at.error(error.to_string()));
    name.ok().map(Target::Service)
}

fn container_target(at: &Cursor<'_>, name: &str) -> Option<Target> {
    if name.is_empty() {
        at.deferring()
            .error_with("the container's name is empty", "check for an unset variable");
        return None;
    }
    Some(Target::Container(name.to_string()))
}

/// Turns references into joins and dependencies. Runs before services are merged into the one whose network they share.
pub(crate) fn resolve(services: &mut [ParsedService], namespace: &Name, sink: &Sink) {
    let mut owners: BTreeMap<String, BTreeSet<Name>> = BTreeMap::new();
    for ParsedService { name, references, .. } in services.iter() {
        let generated = [format!("{namespace}-{name}-1"), format!("{namespace}_{name}_1")];
        for container in generated.into_iter().chain(references.container_name.clone()) {
            owners.entry(container).or_default().insert(name.clone());
        }
    }
    for service in services {
        for (target, kind, site) in std::mem::take(&mut service.references.used) {
            match target {
                Target::Service(other) => join_service(service, other, kind, site),
                Target::Container(name) => {
                    let mut found = owners.get(&name).into_iter().flatten();
                    match (found.next(), found.next()) {
                        (None, _) => join_standalone(service, name, (kind, &site), sink),
                        (Some(other), None) => join_service(service, other.clone(), kind, site),
                        (Some(first), Some(second)) => {
                            let message =
                                format!("services '{first}' and '{second}' both have the container name '{name}'");
                            sink.defer(&site, message, Some("change one 'container_name'".to_string()));
                        }
                    }
                }
            }
        }
        if service.spec.mode.is_job() {
            join_network(service);
        }
    }
}

/// A job cannot be a container in the replicas of a service, so it joins the network of the first one.
fn join_network(job: &mut ParsedService) {
    if let Some((other, site)) = job.shares_network_of.take() {
        job.spec.networks = Default::default();
        add_join(job, other, JoinKind::Network, site);
    }
}

fn join_service(service: &mut ParsedService, other: Name, kind: JoinKind, site: Site) {
    if kind == JoinKind::Network {
        service.shares_network_of = Some((other, site));
    } else {
        add_join(service, other, kind, site);
    }
}

fn add_join(service: &mut ParsedService, other: Name, kind: JoinKind, site: Site) {
    let started = Dependency {
        condition: DependencyCondition::Started,
        restart: false,
        required: true,
    };
    service.spec.depends_on.or_insert(other.clone(), started);
    service.depends_on.entry(other.clone()).or_insert(site);
    let source = JoinSource::Service {
        service: other.clone(),
        container: other,
    };
    service.spec.template.first_mut().joins.push(Join { source, kind });
}

fn join_standalone(service: &mut ParsedService, name: String, (kind, site): (JoinKind, &Site), sink: &Sink) {
    let help = format!("start it with `gantry run --name {name}`, and add a placement constraint for its node");
    let message = format!("container '{name}' is no service of this project, so it must exist on the replica's node");
    sink.warn(site, message, Some(help));
    let join = Join {
        source: JoinSource::Standalone(name),
        kind,
    };
    let spec = &mut service.spec;
    if kind != JoinKind::Network {
        spec.template.first_mut().joins.push(join);
        return;
    }
    if !spec.ports.is_empty() || !spec.ingress.is_empty() {
        let message = format!(
            "service '{}' cannot have ports because it uses the {join}",
            service.name
        );
        sink.defer(site, message, Some("publish the ports on that container".to_string()));
    }
    spec.networks = Default::default();
    spec.template
        .all_mut()
        .for_each(|container| container.joins.push(join.clone()));
}

/// Points each join at the service that now has the container, and repeats the mounts that `volumes_from` inherits from other
/// services, except anonymous volumes, which only the node knows.
pub(crate) fn inherit(services: &mut [ParsedService], sink: &Sink) {
    if services
        .iter()
        .all(|service| service.spec.joined_services().next().is_none())
    {
        return;
    }
    let mut declared: Declared = BTreeMap::new();
    for service in services.iter() {
        for container in &service.spec.template.containers {
            declared.insert(container.name.clone(), (service.name.clone(), container.clone()));
        }
    }
    let mut copied_bytes = 0;
    for service in services {
        for container in &mut service.spec.template.containers {
            let mut heir = Heir {
                declared: &declared,
                service: &service.name,
                seen: BTreeSet::from([container.name.clone()]),
                container,
                copied_bytes: &mut copied_bytes,
            };
            for join in std::mem::take(&mut heir.container.joins).into_inner() {
                heir.add(join, 0);
            }
        }
        if copied_bytes > INHERITED_BYTES_MAX {
            let site = service.depends_on.values().next().cloned().unwrap_or_default();
            let message =
                format!("the mounts that 'volumes_from' inherits exceed {INHERITED_BYTES_MAX} bytes in total");
            sink.error(
                &site,
                message,
                Some("list the mounts that each service needs".to_string()),
            );
            return;
        }
    }
}

/// The container of each service of the manifest, with the service whose replicas have it.
type Declared = BTreeMap<Name, (Name, Container)>;

/// The longest chain of `volumes_from` that is followed; a spec cannot have more joins.
const DEPTH_MAX: usize = 64;

/// The size of all inherited mounts and joins of a project, as JSON: about 10,000 mounts.
const INHERITED_BYTES_MAX: usize = 2 << 20;

/// A container that inherits from others.
struct Heir<'a> {
    declared: &'a Declared,
    service: &'a Name,
    container: &'a mut Container,
    /// The containers whose volumes it has.
    seen: BTreeSet<Name>,
    /// What all heirs have inherited so far.
    copied_bytes: &'a mut usize,
}

impl Heir<'_> {
    fn add(&mut self, Join { source, kind }: Join, depth: usize) {
        let declared = self.declared;
        let found = match &source {
            JoinSource::Service { container, .. } => declared.get(container),
            JoinSource::Container(_) | JoinSource::Standalone(_) => None,
        };
        // An unknown service is reported as a dependency.
        let Some((service, other)) = found else {
            self.container.joins.push(Join { source, kind });
            return;
        };
        if kind.is_volumes() && (depth > DEPTH_MAX || !self.seen.insert(other.name.clone())) {
            return;
        }
        let source = if service == self.service {
            JoinSource::Container(other.name.clone())
        } else {
            if kind.is_volumes() {
                self.copy_volumes(other, kind, depth);
            }
            JoinSource::Service {
                service: service.clone(),
                container: other.name.clone(),
            }
        };
        self.container.joins.push(Join { source, kind });
    }

    fn copy_volumes(&mut self, other: &Container, kind: JoinKind, depth: usize) {
        if *self.copied_bytes <= INHERITED_BYTES_MAX {
            let inherited = (&other.spec.mounts, &other.spec.image_mounts, &other.joins);
            *self.copied_bytes += serde_json::to_vec(&inherited).map_or(0, |json| json.len());
        }
        if *self.copied_bytes > INHERITED_BYTES_MAX {
            return;
        }
        let spec = &mut self.container.spec;
        for mount in &other.spec.mounts {
            let mut mount = mount.clone();
            match &mut mount.kind {
                MountKind::Tmpfs { .. } | MountKind::Volume { name: None, .. } => continue,
                MountKind::Volume { node_name, no_copy, .. } => {
                    *no_copy = true;
                    *node_name = node_name.as_ref().map(|name| name.replace(VOLUME_SLOT, "1"));
                }
                MountKind::Bind { .. } => {}
            }
            mount.read_only |= kind == JoinKind::ReadOnlyVolumes;
            if !spec.mounts_at(&mount.target) {
                spec.mounts.push(mount);
            }
        }
        for mount in other.spec.image_mounts.iter() {
            if !spec.mounts_at(&mount.target) {
                spec.image_mounts.push(mount.clone());
            }
        }
        // What `other` inherits comes first, because it hides the volumes that its image declares.
        for join in other.joins.iter().filter(|join| join.kind.is_volumes()) {
            let kind = if kind == JoinKind::ReadOnlyVolumes {
                kind
            } else {
                join.kind
            };
            let source = join.source.clone();
            self.add(Join { source, kind }, depth + 1);
        }
    }
}
