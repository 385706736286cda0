//! Turns one service into an application, so that writing it is admitted exactly like an apply.

use std::collections::BTreeMap;

use gantry_model::spec::{Application, DataKind, DataSpec, ServiceSpec, VolumeSpec};
use gantry_model::{DataId, Name};
use gantry_state::State;

/// Returns the configs and secrets that an application must declare for a spec, each with the version that the spec last resolved to.
pub fn data_references(spec: &ServiceSpec) -> impl Iterator<Item = (DataKind, &Name, Option<DataId>)> {
    let mounts = spec.containers().flat_map(|container| {
        let configs = container.configs.iter().map(|mount| (DataKind::Config, mount));
        configs.chain(container.secrets.iter().map(|mount| (DataKind::Secret, mount)))
    });
    // The cluster obtains ACME certificates itself.
    let certificates = spec.ingress.iter().flat_map(|rule| {
        let issued = rule.tls.as_ref().filter(|tls| tls.acme.is_some());
        rule.secrets()
            .filter(move |secret| issued.is_none_or(|tls| tls.secret != **secret))
    });
    let mounts = mounts.map(|(kind, mount)| (kind, &mount.source, mount.id));
    let certificates = certificates.map(|secret| (DataKind::Secret, &secret.source, secret.id));
    let credentials = spec.credentials().map(|name| (DataKind::Secret, name, None));
    mounts.chain(certificates).chain(credentials)
}

/// Returns an application with only this service. It declares the service's configs, secrets and external volumes as existing ones.
#[must_use]
pub fn application_of(state: &State, namespace: &Name, name: &Name, spec: &ServiceSpec) -> Application {
    let current = state.service_named(namespace, name);
    let declared = |wanted: DataKind| -> BTreeMap<Name, DataSpec> {
        let references = data_references(spec).filter(|(kind, _, _)| *kind == wanted);
        let external = references.map(|(_, source, _)| {
            // A manifest may have given the object another name than the one that the service knows it by.
            let mut used = current.into_iter().flat_map(|service| data_references(&service.spec));
            let version = used.find_map(|(kind, known, id)| id.filter(|_| kind == wanted && known == source));
            let declaration = DataSpec {
                content: None,
                shared_name: version.and_then(|id| state.data(id)).map(|record| record.name.clone()),
                labels: BTreeMap::new(),
            };
            (source.clone(), declaration)
        });
        external.collect()
    };
    let external_volume = |name: Name| {
        let declaration = VolumeSpec {
            shared_name: Some(name.clone()),
            external: true,
            ..VolumeSpec::default()
        };
        (name, declaration)
    };
    let volumes = spec.external_volumes.iter().filter_map(|name| Name::new(name).ok());
    Application {
        namespace: namespace.clone(),
        services: [(name.clone(), spec.clone())].into(),
        networks: BTreeMap::new(),
        volumes: volumes.map(external_volume).collect(),
        configs: declared(DataKind::Config),
        secrets: declared(DataKind::Secret),
        keep_replicas: Default::default(),
        unselected: Default::default(),
    }
}
