//! The metrics of namespaced objects: services, their rollouts, and the certificates of the ingress.

use std::collections::{BTreeMap, BTreeSet};

use gantry_leader::dispatch::default_tls;
use gantry_model::object::{ConditionKind, ReplicaCounts, RolloutState, Service, ServiceStatus};
use gantry_model::resource::Kind;
use gantry_model::spec::DataKind;
use gantry_model::{DataId, Name, Timestamp};
use gantry_state::{Claimant, State};
use gantry_telemetry::{Scrape, Visibility, seconds};

use crate::operations::tls_secret;

/// Adds the series of the objects that the caller may read.
pub fn describe(scrape: &mut Scrape, state: &State, visibility: &Visibility) {
    let mut services: Vec<&Service> = match visibility {
        Visibility::Cluster => state.services().collect(),
        Visibility::Namespaces(names) => names.iter().flat_map(|name| state.services_in(name)).collect(),
    };
    // Each run of a cron job has a new name, and would leave its series behind.
    services.retain(|service| service.owner.is_none());
    // The limit on series must not hide the services that need attention.
    services.sort_by_cached_key(|service| state.status_of(service.id).is_some_and(ServiceStatus::is_converged));
    describe_services(scrape, state, &services);

    let routes = state.resources(Kind::Route).filter_map(Claimant::of_resource);
    let routes = routes
        .chain(state.gateways())
        .filter(|route| visibility.includes(route.namespace.as_str()));
    let claimants = services.iter().copied().map(Claimant::from).chain(routes);
    describe_certificates(scrape, state, claimants);
}

fn describe_services(scrape: &mut Scrape, state: &State, services: &[&Service]) {
    let rows = scrape.rows(services.iter().map(|service| {
        let labels = vec![
            ("namespace", service.namespace.to_string()),
            ("service", service.name.to_string()),
        ];
        (labels, (*service, state.status_of(service.id)))
    }));

    let mut replicas = |name: &str, help: &str, count: fn(ReplicaCounts) -> u32| {
        scrape.gauges(name, help, &rows, |(_, status)| {
            status.map(|status| f64::from(count(status.replicas)))
        });
    };
    replicas(
        "service_replicas_desired",
        "Desired replicas, or completions of a job",
        |counts| counts.desired,
    );
    replicas("service_replicas_ready", "Replicas that receive traffic", |counts| {
        counts.ready
    });
    replicas(
        "service_replicas_updated",
        "Active replicas of the current revision",
        |counts| counts.updated,
    );

    // A job is not available until it has completed.
    scrape.gauges(
        "service_available",
        "Whether every desired replica serves",
        &rows,
        |(service, status)| {
            let status = status.filter(|_| !service.spec.mode.is_job())?;
            Some(holds(status, ConditionKind::Available))
        },
    );
    for (name, help, kind) in [
        (
            "service_failed",
            "Whether the service needs a user to converge",
            ConditionKind::Failed,
        ),
        (
            "service_rolled_back",
            "Whether the latest rollout was a rollback",
            ConditionKind::RolledBack,
        ),
    ] {
        scrape.gauges(name, help, &rows, |(_, status)| {
            status.map(|status| holds(status, kind))
        });
    }

    let help = "When the unfinished rollout of a service started";
    scrape.gauges("rollout_start_timestamp_seconds", help, &rows, |(service, _)| {
        let rollout = service.rollout.as_ref().filter(|rollout| rollout.is_open())?;
        Some(seconds(rollout.started_at))
    });
    scrape.gauges(
        "rollout_paused",
        "Whether the unfinished rollout of a service is paused",
        &rows,
        |(service, _)| {
            let rollout = service.rollout.as_ref().filter(|rollout| rollout.is_open())?;
            Some(f64::from(rollout.state == RolloutState::Paused))
        },
    );
    let help = "When a run of a cron job last succeeded";
    scrape.gauges("cron_last_success_timestamp_seconds", help, &rows, |(service, _)| {
        service.job.last_success.map(seconds)
    });
}

fn holds(status: &ServiceStatus, kind: ConditionKind) -> f64 {
    f64::from(status.condition(kind).is_some_and(|condition| condition.holds))
}

fn describe_certificates<'a>(scrape: &mut Scrape, state: &State, claimants: impl Iterator<Item = Claimant<'a>>) {
    let mut secrets: BTreeMap<(Name, Name), BTreeSet<DataId>> = BTreeMap::new();
    for claimant in claimants {
        let default = default_tls(state, claimant).filter(|_| claimant.rules().any(|rule| rule.tls.is_none()));
        let mut served = Vec::from_iter(&default);
        for own in claimant.served_certificates() {
            served.push(own);
        }
        for tls in served {
            let namespace = tls.secret.namespace_or(claimant.namespace);
            let newest = || state.data_named(DataKind::Secret, namespace, &tls.secret.source);
            let versions = secrets
                .entry((namespace.clone(), tls.secret.source.clone()))
                .or_default();
            versions.extend(tls.secret.id.or_else(|| Some(newest()?.id)));
        }
    }
    let rows = scrape.rows(secrets.into_iter().map(|((namespace, secret), versions)| {
        (
            vec![("namespace", namespace.to_string()), ("secret", secret.to_string())],
            versions,
        )
    }));
    let help = "When a certificate that the ingress serves expires";
    scrape.gauges(
        "ingress_certificate_expiry_timestamp_seconds",
        help,
        &rows,
        |versions| versions.iter().filter_map(|id| expiry(state, *id)).min().map(seconds),
    );
}

fn expiry(state: &State, secret: DataId) -> Option<Timestamp> {
    tls_secret::expiry(state.data(secret)?)
}
