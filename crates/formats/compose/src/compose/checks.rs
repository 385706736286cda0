//! Cross-service checks: dependencies and unreachable ports.

use std::collections::{BTreeMap, BTreeSet};

use gantry_diagnostics::suggest::nearest;
use gantry_model::Name;
use gantry_model::spec::{DependencyCondition, HealthTest, RestartCondition};

use super::ParsedService;
use crate::diagnostic::{Sink, Site};

/// Runs all checks and applies the defaults that follow from dependencies.
pub(crate) fn across_services(services: &mut [ParsedService], inactive: &BTreeSet<Name>, sink: &Sink) {
    check_dependencies(services, inactive, sink);
    check_tests(services, inactive, sink);
    check_ipv6_ports(services, sink);
    one_off_services(services, sink);
}

fn check_dependencies(services: &mut [ParsedService], inactive: &BTreeSet<Name>, sink: &Sink) {
    let names: BTreeSet<Name> = services.iter().map(|service| service.name.clone()).collect();
    for service in services.iter_mut() {
        service.spec.depends_on.retain(|name, dependency| {
            let known = names.contains(name);
            if !known && dependency.required {
                report_unknown(name, &service.name, &service.depends_on, &names, inactive, sink);
            }
            known
        });
    }
    let is_unchecked = |service: &&ParsedService| {
        let container = service.spec.template.first();
        let check = container.spec.healthcheck.as_ref();
        container.probes.is_default() && check.is_some_and(|check| check.test == HealthTest::Disabled)
    };
    let unchecked: BTreeSet<&Name> = services
        .iter()
        .filter(is_unchecked)
        .map(|service| &service.name)
        .collect();
    for service in services.iter() {
        for (name, dependency) in &service.spec.depends_on {
            if dependency.condition == DependencyCondition::Healthy && unchecked.contains(name) {
                let site = service.depends_on.get(name).cloned().unwrap_or_default();
                sink.defer(
                    &site,
                    format!("service '{name}' cannot become healthy because its health check is disabled"),
                    None,
                );
            }
        }
    }
}

fn report_unknown(
    name: &Name,
    dependant: &Name,
    sites: &BTreeMap<Name, Site>,
    names: &BTreeSet<Name>,
    inactive: &BTreeSet<Name>,
    sink: &Sink,
) {
    let site = sites.get(name).cloned().unwrap_or_default();
    if inactive.contains(name) {
        let help = "activate one of its profiles, or set required: false";
        sink.error(
            &site,
            format!("service '{name}' is not in an active profile"),
            Some(help.to_string()),
        );
        return;
    }
    let others = names.iter().filter(|other| *other != dependant);
    let help = nearest(name.as_str(), others.map(Name::as_str)).map(|other| format!("did you mean '{other}'?"));
    sink.error(&site, format!("service '{name}' not found"), help);
}

/// Checks that the test of each trial is a job that is deployed with its service.
fn check_tests(services: &[ParsedService], inactive: &BTreeSet<Name>, sink: &Sink) {
    for service in services {
        let test = service
            .spec
            .update
            .batches()
            .and_then(|config| config.trial.test.as_ref());
        let Some((name, site)) = test.zip(service.test.as_ref()) else {
            continue;
        };
        let (problem, help) = match services.iter().find(|other| other.name == *name) {
            Some(job) if job.spec.mode.is_job() => continue,
            Some(_) => (
                "is not a job",
                Some("give it `deploy.mode: replicated-job`".to_string()),
            ),
            None if inactive.contains(name) => (
                "is not in an active profile",
                Some("activate one of its profiles".to_string()),
            ),
            None => {
                let other = nearest(name.as_str(), services.iter().map(|other| other.name.as_str()));
                ("not found", other.map(|other| format!("did you mean '{other}'?")))
            }
        };
        sink.error(site, format!("service '{name}' {problem}"), help);
    }
}

/// Warns about ports on an IPv6 address whose service has no IPv6, because they are forwarded to replicas over IPv6.
fn check_ipv6_ports(services: &[ParsedService], sink: &Sink) {
    for service in services {
        let has_ipv6 = service.spec.networks.values().any(|network| network.ipv6);
        for (port, site) in service.spec.ports.iter().zip(&service.ports) {
            if port.host_ip.is_some_and(|address| address.is_ipv6()) && !has_ipv6 {
                let message = format!("the address is unreachable: service '{}' has no IPv6", service.name);
                let help = "set `enable_ipv6: true` on one of its networks";
                sink.warn(site, message, Some(help.to_string()));
            }
        }
    }
}

/// A service whose completion is awaited by another is meant to exit, so it is never restarted after a success. As in Compose, a
/// failure is not restarted by default either: a migration that has failed halfway must not run again unasked.
fn one_off_services(services: &mut [ParsedService], sink: &Sink) {
    let mut awaited: BTreeMap<Name, Site> = BTreeMap::new();
    for service in services.iter() {
        for (name, dependency) in &service.spec.depends_on {
            if dependency.condition == DependencyCondition::CompletedSuccessfully {
                awaited.insert(name.clone(), service.depends_on.get(name).cloned().unwrap_or_default());
            }
        }
    }
    for service in services.iter_mut() {
        let Some(site) = awaited.get(&service.name) else {
            continue;
        };
        if !service.has_restart {
            service.spec.restart.condition = RestartCondition::None;
            service.spec.restart.restarts_interrupted = false;
        } else if service.spec.restart.condition == RestartCondition::Any {
            let message = format!(
                "service '{}' is restarted only on failure, or it would never complete",
                service.name
            );
            service.spec.restart.condition = RestartCondition::OnFailure;
            sink.warn(
                site,
                message,
                Some("set restart: on-failure on that service".to_string()),
            );
        }
    }
}
