//! `network_mode: "service:NAME"`: a service that shares another service's network. Both must run on the same node, so
//! it becomes a co-located container in each replica of the other service (its host) instead of a separate service.

use std::collections::BTreeMap;

use gantry_model::Name;
use gantry_model::spec::{Dependency, JoinKind, Mode, RestartCondition};

use super::ParsedService;
use super::template::inherit_shared;
use crate::diagnostic::Sink;

/// Merges all co-located services into their hosts.
pub(crate) fn merge_into_hosts(services: &mut Vec<ParsedService>, sink: &Sink) {
    let (colocated_services, hosts): (Vec<ParsedService>, Vec<ParsedService>) = services
        .drain(..)
        .partition(|service| service.shares_network_of.is_some());
    *services = hosts;
    for colocated in colocated_services {
        let Some((host, site)) = colocated.shares_network_of.clone() else {
            continue;
        };
        let reject = |message: String, help: &str| sink.error(&site, message, Some(help.to_string()));
        let index = services.iter().position(|service| service.name == host);
        let Some(index) = index else {
            reject(
                format!("no active service '{host}' with its own network"),
                "refer to the service that owns the network",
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
        let help = format!("view its logs with 'gantry logs {host} --container {}'", colocated.name);
        let mut message = format!(
            "service '{}' runs as a container in each replica of '{host}'",
            colocated.name
        );
        if colocated.has_restart && colocated.spec.restart.condition != RestartCondition::Any {
            message.push_str(", and is restarted whenever it exits");
        }
        sink.warn(&site, message, Some(help));
        redirect_dependencies(services, &colocated, index);
        add_to_host(&mut services[index], colocated);
    }
}

/// Redirects dependencies on the co-located service to its host.
fn redirect_dependencies(services: &mut [ParsedService], colocated: &ParsedService, host: usize) {
    let host_name = services[host].name.clone();
    for (index, service) in services.iter_mut().enumerate() {
        let dependency = service.spec.depends_on.remove(&colocated.name);
        let site = service.depends_on.remove(&colocated.name);
        if let Some(dependency) = dependency.filter(|_| index != host) {
            service.spec.depends_on.or_insert(host_name.clone(), dependency);
            service
                .depends_on
                .entry(host_name.clone())
                .or_insert(site.unwrap_or_default());
        }
    }
}

fn add_to_host(host: &mut ParsedService, colocated: ParsedService) {
    let mut container = colocated.spec.template.first().clone();
    inherit_shared(&host.spec.template.first().spec, &mut container.spec);
    container.start_after = Some(host.name.clone());
    // It always starts after its host. Its other dependencies apply to the whole replica.
    let inherited: BTreeMap<Name, Dependency> = colocated
        .spec
        .depends_on
        .into_iter()
        .filter(|(name, _)| host.spec.template.containers.iter().all(|one| one.name != *name))
        .collect();
    for (name, dependency) in inherited {
        let site = colocated.depends_on.get(&name).cloned().unwrap_or_default();
        host.depends_on.entry(name.clone()).or_insert(site);
        host.spec.depends_on.or_insert(name, dependency);
    }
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
