//! Tests of the defaults and errors that clients in other languages rely on.

use gantry_model::spec::{Probe, ProbeAction, RestartPolicy, ServiceSpec, UpdateConfig};

use super::Convert;
use crate::api;

fn minimal() -> api::ServiceSpec {
    let containers = vec![api::Container::default()];
    api::ServiceSpec {
        template: Some(api::ReplicaTemplate {
            containers,
            ..api::ReplicaTemplate::default()
        }),
        ..api::ServiceSpec::default()
    }
}

fn error(change: impl FnOnce(&mut api::ServiceSpec)) -> String {
    let mut spec = minimal();
    change(&mut spec);
    ServiceSpec::from_proto(spec).expect_err("invalid").to_string()
}

#[test]
fn absent_fields_have_the_defaults_of_the_model() {
    assert_eq!(ServiceSpec::from_proto(minimal()), Ok(ServiceSpec::default()));
    assert_eq!(
        RestartPolicy::from_proto(api::RestartPolicy::default()),
        Ok(RestartPolicy::default())
    );

    let action = ProbeAction::Tcp { host: None, port: 80 };
    let probe = api::Probe {
        action: action.to_proto(),
        ..api::Probe::default()
    };
    assert_eq!(Probe::from_proto(probe), Ok(Probe::with_defaults(action)));
}

#[test]
fn an_explicit_zero_is_not_replaced_by_the_default() {
    let message = api::UpdateConfig {
        parallelism: Some(0),
        ..api::UpdateConfig::default()
    };
    let expected = UpdateConfig {
        parallelism: 0,
        ..UpdateConfig::default()
    };
    assert_eq!(UpdateConfig::from_proto(message), Ok(expected));
}

#[test]
fn errors_name_the_field() {
    let port = |target| api::PortSpec {
        target,
        ..api::PortSpec::default()
    };
    assert_eq!(
        error(|spec| spec.ports = vec![port(80), port(65_616)]),
        "ports[1].target: 65616 is not between 0 and 65535"
    );
    assert_eq!(
        error(|spec| spec.endpoint_mode = 99),
        "endpoint_mode: unknown enum value 99"
    );
    let invalid_key = error(|spec| spec.networks = [("a b".to_string(), api::NetworkAttachment::default())].into());
    assert!(invalid_key.starts_with("networks[a b]: "), "{invalid_key}");

    let without_action = error(|spec| {
        let probes = api::Probes {
            liveness: Some(api::Probe::default()),
            ..api::Probes::default()
        };
        spec.template.as_mut().expect("a template").containers[0].probes = Some(probes);
    });
    assert_eq!(
        without_action,
        "template.containers[0].probes.liveness.action: is required"
    );
}
