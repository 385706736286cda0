//! `network_mode: "service:NAME"`: a service that shares another service's network. Both must run on the same node, so
//! it becomes a co-located container in each replica of the other service (its host) instead of a separate service.

use std::collections::BTreeMap;

use gantry_model::Name;
use gantry_model::spec::{Dependency, DependencyCondition, JoinKind, Mode, RestartCondition};
use gantry_model::validate::dependency_cycle;

use super::ParsedService;
use super::template::inherit_shared;
use crate::diagnostic::{Sink, Site};

/// Merges all co-located services into their hosts.
pub(crate) fn merge_into_hosts(services: &mut Vec<ParsedService>, sink: &Sink) {
    let (colocated_services, hosts): (Vec<ParsedService>, Vec<ParsedService>) = services
        .drain(..)
        .partition(|service| service.shares_network_of.is_some());
    *services = hosts;
    let hosts = hosts_of(&colocated_services);
    let mut moved = Vec::new();
    for service in services.iter_mut() {
        moved.extend(take_dependencies(service, |name| hosts.contains_key(name)));
    }
    for mut colocated in in_start_order(colocated_services) {
        let (Some(host), Some((_, site))) = (hosts.get(&colocated.name), colocated.shares_network_of.clone()) else {
            continue;
        };
        let reject = |message: String, help: &str| sink.defer(&site, message, Some(help.to_string()));
        let index = services.iter().position(|service| service.name == *host);
        let Some(index) = index else {
            sink.error(
                &site,
                format!("no active service '{host}' with its own network"),
                Some("refer to the service that owns the network".to_string()),
            );
            continue;
        };
        if !colocated.spec.ports.is_empty() || !colocated.spec.ingress.is_empty() {
            reject(
                format!(
                    "service '{}' cannot have ports because it shares the network of '{host}'",
                    colocated.name
                ),
                "publish the ports on that service",
            );
        }
        if colocated.spec.mode != (Mode::Replicated { replicas: 1 }) {
            reject(
                format!(
                    "service '{}' always has the same number of replicas as '{host}'",
                    colocated.name
                ),
                "remove its mode and replica count",
            );
        }
        if colocated.spec.image_pull.follow.is_some() {
            let message = format!(
                "service '{}' cannot follow its image in the network of '{host}'",
                colocated.name
            );
            reject(message, "remove x-gantry.follow");
        }
        let help = format!("view its logs with `gantry logs {host} --container {}`", colocated.name);
        let mut message = format!(
            "service '{}' runs as a container in each replica of '{host}'",
            colocated.name
        );
        let condition = Some(colocated.spec.restart.condition).filter(|own| *own != RestartCondition::Any);
        colocated.spec.template.first_mut().restart_condition = condition;
        let own = &colocated.spec.template.first().spec;
        let mut without_resolver = own.clone();
        inherit_shared(&Default::default(), &mut without_resolver);
        if without_resolver != *own {
            message.push_str("; its own host name, DNS settings and extra_hosts have no effect");
        }
        let hooks = &colocated.spec.template.init_containers;
        if hooks.iter().any(|hook| hook.has_volumes_of(&colocated.name)) {
            message.push_str("; its pre_start hooks run before any of their containers starts");
        }
        sink.warn(&site, message, Some(help));
        // The other services of the replica start after the host too.
        let is_awaited = |(name, dependency): (&Name, &Dependency)| {
            hosts.get(name).unwrap_or(name) == host && dependency.condition != DependencyCondition::Started
        };
        let awaits_health = colocated.spec.depends_on.iter().any(is_awaited);
        colocated.spec.template.first_mut().starts_before_ready = !awaits_health;
        moved.extend(take_dependencies(&mut colocated, |_| true));
        add_to_host(&mut services[index], colocated);
    }
    redirect_dependencies(services, moved, &hosts, sink);
}

/// Sorts services after their dependencies, and otherwise by name, so that their order in the file has no effect.
fn in_start_order(services: Vec<ParsedService>) -> Vec<ParsedService> {
    let mut waiting: BTreeMap<_, _> = services
        .into_iter()
        .map(|service| (service.name.clone(), service))
        .collect();
    let next = || {
        let is_free = |service: &&ParsedService| !service.spec.depends_on.keys().any(|name| waiting.contains_key(name));
        let name = waiting
            .values()
            .find(is_free)
            .or_else(|| waiting.values().next())?
            .name
            .clone();
        waiting.remove(&name)
    };
    std::iter::from_fn(next).collect()
}

/// Maps each co-located service to the service that owns the network, which may be several references away.
fn hosts_of(colocated: &[ParsedService]) -> BTreeMap<Name, Name> {
    let direct: BTreeMap<&Name, &Name> = colocated
        .iter()
        .filter_map(|service| Some((&service.name, &service.shares_network_of.as_ref()?.0)))
        .collect();
    let owner = |first: &Name| {
        let chain = std::iter::successors(Some(first), |name| direct.get(name).copied());
        chain.take(direct.len()).last().unwrap_or(first).clone()
    };
    direct
        .iter()
        .map(|(name, host)| ((*name).clone(), owner(host)))
        .collect()
}

/// A dependency of, or on, a co-located service.
struct Edge {
    from: Name,
    to: Name,
    dependency: Dependency,
    site: Site,
}

fn take_dependencies(service: &mut ParsedService, is_taken: impl Fn(&Name) -> bool) -> Vec<Edge> {
    let names: Vec<Name> = service
        .spec
        .depends_on
        .keys()
        .filter(|name| is_taken(name))
        .cloned()
        .collect();
    let take = |to: Name| {
        Some(Edge {
            from: service.name.clone(),
            dependency: service.spec.depends_on.remove(&to)?,
            site: service.depends_on.remove(&to).unwrap_or_default(),
            to,
        })
    };
    names.into_iter().filter_map(take).collect()
}

/// Turns dependencies of and on co-located services into dependencies between their hosts, unless that forms a cycle.
fn redirect_dependencies(services: &mut [ParsedService], edges: Vec<Edge>, hosts: &BTreeMap<Name, Name>, sink: &Sink) {
    let indexes: BTreeMap<Name, usize> = services.iter().map(|service| service.name.clone()).zip(0..).collect();
    for mut edge in edges {
        let [from, to] = [&edge.from, &edge.to].map(|name| hosts.get(name).unwrap_or(name));
        let Some(&index) = indexes.get(from) else { continue };
        if from == to || services[index].spec.depends_on.contains_key(to) {
            continue;
        }
        if *to != edge.to && edge.dependency.condition == DependencyCondition::CompletedSuccessfully {
            let message = format!(
                "'{}' is a container of '{to}' and never completes, so only its start is awaited",
                edge.to
            );
            sink.warn(&edge.site, message, None);
            edge.dependency.condition = DependencyCondition::Started;
        }
        services[index].spec.depends_on.or_insert(to.clone(), edge.dependency);
        let spec_of = |name: &Name| Some(&services[*indexes.get(name)?].spec);
        if dependency_cycle([from].into_iter(), spec_of).is_some() {
            services[index].spec.depends_on.remove(to);
            let message = format!("the dependency has no effect: '{from}' and '{to}' would wait for each other");
            let help = "services that share a network start together";
            sink.warn(&edge.site, message, Some(help.to_string()));
        } else {
            services[index].depends_on.insert(to.clone(), edge.site);
        }
    }
}

fn add_to_host(host: &mut ParsedService, colocated: ParsedService) {
    let mut container = colocated.spec.template.first().clone();
    inherit_shared(&host.spec.template.first().spec, &mut container.spec);
    container.start_after = Some(host.name.clone());
    let template = &mut host.spec.template;
    // It inherits the host's network, which may be that of a standalone container.
    let network = template
        .first()
        .joins
        .iter()
        .find(|join| join.kind == JoinKind::Network)
        .cloned();
    container.joins.extend(network.clone());
    template.containers.push(container);
    for mut init in colocated.spec.template.init_containers {
        inherit_shared(&template.first().spec, &mut init.spec);
        init.joins.extend(network.clone());
        if template.get(init.name.as_str()).is_some()
            && let Ok(name) = Name::new(format!("{}-{}", colocated.name, init.name))
        {
            init.name = name;
        }
        template.init_containers.push(init);
    }
    for volume in colocated.spec.template.volumes.iter() {
        host.spec.template.volumes.push(volume.clone());
    }
}
