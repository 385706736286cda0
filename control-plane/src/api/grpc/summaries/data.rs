//! Configs and secrets.
//!
//! **Invariant:** of a value, only its length is read.

use std::collections::{BTreeMap, BTreeSet};

use gantry_auth::resource::SERVICES;
use gantry_model::resource::{DataObject, Kind, Resource};
use gantry_model::spec::DataKind;
use gantry_model::{ApiError, Name};
use gantry_proto::api::{DataSummaries, DataSummary, SummariesRequest, SummaryCondition};
use gantry_state::State;

use super::reader::Reader;
use super::window::{Window, count};

/// The number of services that a row names.
const USERS_MAX: usize = 20;

/// The services of a namespace by the name of the config or secret that they use.
type Users = BTreeMap<Name, BTreeSet<Name>>;

pub fn configs(reader: &Reader<'_>, request: &SummariesRequest) -> Result<DataSummaries, ApiError> {
    list(reader, request, DataKind::Config)
}

pub fn secrets(reader: &Reader<'_>, request: &SummariesRequest) -> Result<DataSummaries, ApiError> {
    list(reader, request, DataKind::Secret)
}

fn list(reader: &Reader<'_>, request: &SummariesRequest, kind: DataKind) -> Result<DataSummaries, ApiError> {
    let state = reader.state;
    let window = Window::new(request.window.as_ref())?;
    let namespaces = reader.namespaces(&[Kind::from(kind).plural()], &request.namespace);
    let with_services = reader.namespaces(&[SERVICES], &request.namespace);
    let rows = state.resources(kind.into()).filter_map(|resource| {
        let namespace = resource.metadata.namespace.as_ref()?;
        let (_, object) = resource.data()?;
        let searched = || format!("{namespace}/{} {}", resource.metadata.name, keys(object).join(" "));
        let is_listed = namespaces.contains(namespace.as_str()) && window.admits(SummaryCondition::Healthy, searched);
        is_listed.then_some((namespace, resource, object))
    });
    let mut users_by_namespace: BTreeMap<Name, Users> = BTreeMap::new();
    let (items, total) = window.page(rows.collect(), |(namespace, resource, object)| {
        let users = users_by_namespace.entry(namespace.clone()).or_insert_with(|| {
            match with_services.contains(namespace.as_str()) {
                true => users(state, namespace, kind),
                false => Users::new(),
            }
        });
        summary(namespace, resource, object, users)
    });
    Ok(DataSummaries {
        freshness: None,
        items,
        total,
    })
}

fn users(state: &State, namespace: &Name, kind: DataKind) -> Users {
    let mut users = Users::new();
    for service in state.services_in(namespace) {
        let certificates = service.spec.ingress.iter().flat_map(|rule| rule.secrets());
        let ids = service
            .spec
            .mounted_data()
            .chain(certificates.filter_map(|secret| secret.id));
        let versions = ids.filter_map(|id| state.data(id));
        let used = versions.map(|record| (record.kind, record.name.clone()));
        for (_, name) in used
            .chain(
                service
                    .spec
                    .credentials()
                    .map(|secret| (DataKind::Secret, secret.clone())),
            )
            .chain(service.spec.referenced_data())
            .filter(|(own, _)| *own == kind)
        {
            users.entry(name).or_default().insert(service.name.clone());
        }
    }
    users
}

fn keys(object: &DataObject) -> Vec<String> {
    object.data.keys().cloned().collect()
}

fn summary(namespace: &Name, resource: &Resource, object: &DataObject, users: &Users) -> DataSummary {
    let services = users.get(&resource.metadata.name);
    let named = services.into_iter().flatten().take(USERS_MAX);
    DataSummary {
        namespace: namespace.to_string(),
        name: resource.metadata.name.to_string(),
        data_type: object.data_type.clone(),
        keys: keys(object),
        size_bytes: object.data.values().map(|value| value.0.len() as u64).sum(),
        services: named.map(ToString::to_string).collect(),
        services_total: count(services.map_or(0, BTreeSet::len)),
        generation: resource.metadata.generation,
        created_at_ms: resource.metadata.created_at.millis(),
    }
}
