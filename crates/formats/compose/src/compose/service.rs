//! `services`: selects the active services and assembles their specs.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::Name;
use gantry_model::spec::{Dependency, DependencyCondition, Mode, PortMode, ServiceSpec, UpdateOrder};

use super::scalar::{boolean, choice, key_name, labels, name, text};
use super::{
    Context, ParsedService, WORKLOAD_SECTIONS, deploy, extension, image, ingress, keys, names, network, ports, restart,
    template,
};
use crate::diagnostic::Site;
use crate::limits::{PORTS_MAX, SERVICES_MAX};
use crate::yaml::cursor::Cursor;

const CONDITIONS: &[(&str, DependencyCondition)] = &[
    ("service_started", DependencyCondition::Started),
    ("service_healthy", DependencyCondition::Healthy),
    (
        "service_completed_successfully",
        DependencyCondition::CompletedSuccessfully,
    ),
];

/// Returns all active services, and the names of those whose profiles are inactive.
pub(crate) fn services(root: &Cursor<'_>, context: &Context<'_>) -> (Vec<ParsedService>, BTreeSet<Name>) {
    let mut active = Vec::new();
    let mut inactive = BTreeSet::new();
    let mut ports = 0;
    let has_jobs = root.get("jobs").is_some();
    let Some(services) = root.get("services") else {
        if !has_jobs {
            root.warn_with("no services defined", "define at least one service under 'services:'");
        }
        return (active, inactive);
    };
    let count = services.node.entries().len();
    if count > SERVICES_MAX {
        services.error_key(
            format!("too many services: {count} exceeds the limit of {SERVICES_MAX}"),
            None,
        );
        return (active, inactive);
    }
    let profiles = active_profiles(root, context);
    let mut provided = BTreeSet::new();
    for entry in services.all_entries() {
        let Some(name) = key_name(&entry) else { continue };
        if !entry.is_map() {
            entry.error_key(format!("expected a mapping, found {}", entry.node.kind()), None);
        } else if entry.get("provider").is_some() {
            entry.check_keys(keys::SERVICE);
            provided.insert(name);
        } else if is_active(&entry, &profiles) {
            entry.check_keys(keys::SERVICE);
            entry.read("deploy", |deploy| Some(deploy.check_keys(keys::DEPLOY)));
            let parsed_service = service(&entry, name, deploy::mode(&entry), context);
            ports += parsed_service.ports.len();
            if ports > PORTS_MAX {
                entry.error_key(format!("the services publish more than {PORTS_MAX} ports"), None);
                break;
            }
            active.push(parsed_service);
        } else {
            inactive.insert(name);
        }
    }
    // A provider's resource is outside the cluster, so there is nothing to wait for.
    for service in &mut active {
        service.spec.depends_on.retain(|name, _| !provided.contains(name));
    }
    let has_none = active.is_empty() && services.is_map() && !has_jobs;
    if has_none && count == inactive.len() {
        services.warn_with(
            "no service is active",
            "define a service, or activate a profile with --profile",
        );
    }
    (active, inactive)
}

/// Returns the requested profiles and those of the services and jobs that the command names.
pub(super) fn active_profiles(root: &Cursor<'_>, context: &Context<'_>) -> Vec<String> {
    let mut profiles = context.options.profiles.clone();
    for section in WORKLOAD_SECTIONS.iter().filter_map(|key| root.get(key)) {
        for named in &context.options.services {
            let own = section
                .get(named)
                .filter(|service| !is_active(service, &context.options.profiles));
            profiles.extend(own.iter().flat_map(profiles_of));
        }
    }
    profiles
}

/// A profile may be empty, which is the profile that is active by default.
fn profiles_of(service: &Cursor<'_>) -> Vec<String> {
    let read = |at: &Cursor<'_>| {
        if at.is_empty_text() {
            at.error_type("a list");
        }
        Some(at.items_or_one().iter().filter_map(text).collect())
    };
    service.read("profiles", read).unwrap_or_default()
}

/// A service without profiles is always active. `*` activates all profiles.
pub(super) fn is_active(service: &Cursor<'_>, requested: &[String]) -> bool {
    let profiles = profiles_of(service);
    profiles.is_empty()
        || requested
            .iter()
            .any(|profile| profile == "*" || profiles.contains(profile))
}

/// Reads a service or a job whose keys have been checked.
pub(super) fn service(at: &Cursor<'_>, name: Name, mode: Mode, context: &Context<'_>) -> ParsedService {
    let (port_specs, port_sites): (Vec<_>, Vec<_>) = ports::ports(at).into_iter().unzip();
    let (depends_on, dependency_sites) = dependencies(at);
    let restart = restart::restart(at, mode);
    let has_restart = restart.is_some();
    let mut spec = ServiceSpec {
        mode,
        template: template::template(at, &name, context),
        placement: deploy::placement(at, mode).into(),
        restart: restart.unwrap_or_default().into(),
        update: at.read_or_default("deploy", deploy::update).into(),
        rollback: at.read_or_default("deploy", deploy::rollback).into(),
        endpoint_mode: at.read_or_default("deploy", deploy::endpoint_mode),
        ports: port_specs,
        expose: ports::expose(at).into(),
        networks: network::attachments(at, context),
        host_network: at.read("network_mode", network::is_host).unwrap_or(false),
        depends_on: depends_on.into(),
        labels: at
            .read("deploy", |deploy| deploy.read("labels", labels))
            .unwrap_or_default(),
        ..ServiceSpec::default()
    };
    extension::extend(at, &name, &mut spec, context);
    names::extend(at, &name, &mut spec, context);
    restart::allow_completion(at, &mut spec);
    restart::keep_unhealthy(at, &mut spec);
    ingress::extend(at, &name, &mut spec, context);
    check_order(at, &spec);
    network::check(at, &spec);
    ParsedService {
        image: image::source(at, context),
        name,
        site: at.site(),
        spec,
        ports: port_sites,
        depends_on: dependency_sites,
        test: super::workload::test_site(at),
        shares_network_of: at.read("network_mode", network::shared_network_host),
        references: super::joins::references(at),
        has_restart,
        has_count: deploy::has_count(at, mode),
    }
}

/// Warns about start-first updates of replicas that cannot run beside their successors.
fn check_order(at: &Cursor<'_>, spec: &ServiceSpec) {
    let Some(obstacle) = obstacle_to_overlap(spec).filter(|_| spec.update_order() == UpdateOrder::StartFirst) else {
        return;
    };
    if let Some(deploy) = at.get("deploy")
        && let Some(config) = deploy.get("update_config")
        && let Some(order) = config.get("order")
    {
        order.warn(obstacle);
    }
}

fn obstacle_to_overlap(spec: &ServiceSpec) -> Option<&'static str> {
    let has_host_port = spec
        .ports
        .iter()
        .any(|port| port.mode == PortMode::Host && port.published.is_some());
    if spec.takes_turns() {
        Some("a member of a database or of a disruption group never runs beside its replacement, so it stops first")
    } else if has_host_port {
        Some("a port with mode: host can be bound only once per node, so the new replica needs another node")
    } else if spec.host_network {
        Some("with network_mode: host, the old replica still holds the ports that the new one needs on its node")
    } else {
        None
    }
}

/// Reads `depends_on` and the dependencies implied by `links`.
pub(super) fn dependencies(service: &Cursor<'_>) -> (BTreeMap<Name, Dependency>, BTreeMap<Name, Site>) {
    let mut dependencies = BTreeMap::new();
    let mut sites = BTreeMap::new();
    let mut add = |name: Name, dependency: Dependency, site: Site| {
        sites.entry(name.clone()).or_insert(site);
        dependencies.entry(name).or_insert(dependency);
    };
    if let Some(list) = service.get("depends_on") {
        if list.is_map() {
            for entry in list.all_entries() {
                if let (Some(name), Some(dependency)) = (key_name(&entry), dependency(&entry)) {
                    add(name, dependency, entry.site());
                }
            }
        } else {
            for item in list.items() {
                if let Some(name) = name(&item) {
                    add(name, started(), item.site());
                }
            }
        }
    }
    if let Some(links) = service.get("links") {
        for link in links.items() {
            if let Some(name) = names::link_target(&link) {
                add(
                    name,
                    Dependency {
                        restart: true,
                        ..started()
                    },
                    link.site(),
                );
            }
        }
    }
    (dependencies, sites)
}

const fn started() -> Dependency {
    Dependency {
        condition: DependencyCondition::Started,
        restart: false,
        required: true,
    }
}

fn dependency(at: &Cursor<'_>) -> Option<Dependency> {
    if at.is_null() {
        return Some(started());
    }
    if !at.check_keys(keys::DEPENDENCY) {
        at.error_type("a mapping");
        return None;
    }
    Some(Dependency {
        condition: at
            .read("condition", |at| choice(at, CONDITIONS))
            .unwrap_or(DependencyCondition::Started),
        restart: at.read("restart", boolean).unwrap_or(false),
        required: at.read("required", boolean).unwrap_or(true),
    })
}
