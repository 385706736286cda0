//! The lists of applications and services.

use std::collections::BTreeSet;

use gantry_auth::resource::SERVICES;
use gantry_model::object::{ConditionKind, ConditionReason, Service};
use gantry_model::spec::{Mode, ServiceSpec};
use gantry_model::{ApiError, Name};
use gantry_proto::Convert;
use gantry_proto::api::{
    self, ApplicationSummaries, ApplicationSummary, ServiceSummaries, ServiceSummary, SummariesRequest,
    SummaryCondition,
};
use gantry_state::State;

use super::exposure::Exposure;
use super::index::{Application, replica_counts};
use super::reader::Reader;
use super::status::{Status, problems_first, reservation, tally};
use super::window::Window;
use crate::context::lookup;

pub fn applications(reader: &Reader<'_>, request: &SummariesRequest) -> Result<ApplicationSummaries, ApiError> {
    let window = Window::new(request.window.as_ref())?;
    let mut rows = reader.applications(&reader.namespaces(&[SERVICES], &request.namespace));
    rows.retain(|(name, application)| window.admits(application.worst.1, || name.to_string()));
    rows.sort_by_key(|(_, application)| problems_first(application.worst.1));
    let (applications, total) = window.page(rows, |(name, group)| application(reader.state, name, group));
    Ok(ApplicationSummaries {
        freshness: None,
        applications,
        total,
    })
}

pub fn list(reader: &Reader<'_>, request: &SummariesRequest) -> Result<ServiceSummaries, ApiError> {
    let state = reader.state;
    let window = Window::new(request.window.as_ref())?;
    let applications = reader.applications(&reader.namespaces(&[SERVICES], &request.namespace));
    let mut rows: Vec<_> = applications
        .iter()
        .flat_map(|(_, application)| application.services.iter().copied())
        .collect();
    let counts = tally(rows.iter().map(|(_, condition)| *condition));
    rows.retain(|&(id, condition)| window.admits(condition, || state.service(id).map(searched).unwrap_or_default()));
    rows.sort_by_key(|(_, condition)| problems_first(*condition));
    let exposure = Exposure::new(reader, &request.namespace);
    let (services, total) = window.page(rows, |(id, _)| Some(summary(state, &exposure, state.service(id)?)));
    Ok(ServiceSummaries {
        freshness: None,
        services: services.into_iter().flatten().collect(),
        total,
        counts: Some(counts),
    })
}

/// Returns a service by its exact name, which is what the call was authorized for.
///
/// # Errors
/// Fails if a name is invalid or the service does not exist.
pub fn named<'a>(state: &'a State, namespace: &str, name: &str) -> Result<&'a Service, ApiError> {
    let service = state.service_named(&lookup::name(namespace, "namespace")?, &lookup::name(name, "service")?);
    service.ok_or_else(|| ApiError::not_found(format!("service {namespace}/{name}"), "not found"))
}

pub fn summary<'a>(state: &State, exposure: &Exposure<'a>, service: &'a Service) -> ServiceSummary {
    let ports = exposure
        .frontends(service)
        .into_iter()
        .flat_map(|frontend| frontend.published);
    let spec = &service.spec;
    let dependencies: BTreeSet<&Name> = spec.depends_on.keys().chain(spec.joined_services()).collect();
    ServiceSummary {
        id: service.id.to_string(),
        namespace: service.namespace.to_string(),
        name: service.name.to_string(),
        status: Some(Status::of_service(state, service).message()),
        mode: mode(spec).to_string(),
        kubernetes_object: kubernetes_object(service).unwrap_or_default(),
        replicas: Some(replica_counts(state, service)),
        revision: service.revision,
        images: images(spec),
        ports: ports.map(Convert::to_proto).collect(),
        routes: exposure.rules(service).iter().map(|rule| rule.matches()).collect(),
        depends_on: dependencies.into_iter().map(ToString::to_string).collect(),
        reservation: Some(reservation(spec)),
        updated_at_ms: service.updated_at.millis(),
        is_rolling_out: service.rollout.as_ref().is_some_and(|rollout| rollout.is_open()),
        is_stopped: is_stopped(state, service),
        is_suspended: spec.cron.as_ref().is_some_and(|cron| cron.suspend),
    }
}

fn is_stopped(state: &State, service: &Service) -> bool {
    state
        .status_of(service.id)
        .and_then(|status| status.condition(ConditionKind::Converged))
        .is_some_and(|converged| converged.holds && converged.reason == ConditionReason::Stopped)
}

/// Returns the images of the containers that are not init containers.
pub fn images(spec: &ServiceSpec) -> Vec<String> {
    let containers = spec.template.containers.iter();
    containers.map(|container| container.spec.image.clone()).collect()
}

/// Returns the owner as kubectl names it, such as `deployment/web`.
pub fn kubernetes_object(service: &Service) -> Option<String> {
    let object = service.managing_object()?;
    let plural = object.kind.to_string();
    Some(format!("{}/{}", plural.trim_end_matches('s'), object.name))
}

fn application(state: &State, namespace: &Name, application: &Application) -> ApplicationSummary {
    let status = state.service(application.worst.0).map(|service| {
        let status = Status::of_service(state, service).message();
        match status.condition() {
            SummaryCondition::Healthy if is_asleep(state, application) => status,
            SummaryCondition::Healthy => Status::new(SummaryCondition::Healthy, "ready", "").message(),
            _ if status.reason.is_empty() => status,
            _ => api::SummaryStatus {
                reason: format!("{}: {}", service.name, status.reason),
                ..status
            },
        }
    });
    ApplicationSummary {
        namespace: namespace.to_string(),
        status,
        services: Some(tally(application.services.iter().map(|(_, condition)| *condition))),
        kubernetes_services: application.kubernetes_services,
        replicas: Some(application.replicas),
        reserved: Some(application.reserved),
        updated_at_ms: application.updated_at.millis(),
    }
}

/// Returns whether every service of an application sleeps, apart from the inactive ones.
fn is_asleep(state: &State, application: &Application) -> bool {
    application.services.iter().all(|(id, condition)| {
        *condition == SummaryCondition::Inactive || state.service(*id).is_some_and(Service::is_asleep)
    })
}

fn searched(service: &Service) -> String {
    format!(
        "{}/{} {}",
        service.namespace,
        service.name,
        images(&service.spec).join(" ")
    )
}

fn mode(spec: &ServiceSpec) -> &'static str {
    match spec.mode {
        _ if spec.cron.is_some() => "cron job",
        Mode::Replicated { .. } => "replicated",
        Mode::Global => "global",
        Mode::ReplicatedJob { .. } => "job",
        Mode::GlobalJob => "global job",
    }
}
