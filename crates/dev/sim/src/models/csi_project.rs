//! The service, its bound claim and its driver.

use gantry_model::claim_volumes::{claim_key, volume_of};
use gantry_model::csi::{CsiDriver, CsiVolume, CsiVolumeId};
use gantry_model::resource::{ClaimSettings, GenericObject, Resource, ResourceKey, Spec, StaticClaim};
use gantry_model::spec::{Application, ContainerSpec, Mode, Mount, MountKind, ServiceSpec, StartOrder, Stateful};
use gantry_model::{ByteSize, Bytes64, Name};
use gantry_state::{Op, State};
use serde::Serialize;

pub(crate) const DRIVER: &str = "disks";

/// What the service and its driver declare.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) is_leased: bool,
    pub(crate) detach_fences: bool,
    pub(crate) skips_attach: bool,
}

impl Setup {
    pub(crate) fn driver(self) -> Op {
        let settings = CsiDriver {
            detach_fences: self.detach_fences,
            skips_attach: self.skips_attach,
            ..CsiDriver::default()
        };
        document(State::csi_driver_key(DRIVER), &settings)
    }

    pub(crate) fn service(self, image: &str, replicas: u32) -> ServiceSpec {
        let container = ContainerSpec {
            image: image.to_string(),
            mounts: vec![Mount {
                target: "/data".to_string(),
                read_only: false,
                kind: source(),
            }],
            ..ContainerSpec::default()
        };
        let mut spec = ServiceSpec {
            template: container.into(),
            mode: Mode::Replicated { replicas },
            stateful: self.is_leased.then_some(Stateful {
                start: StartOrder::Parallel,
                exclusive: true,
            }),
            ..ServiceSpec::default()
        };
        spec.placement.attached_volumes.push(volume_of("shop", "data"));
        spec
    }

    pub(crate) fn manifest(self, image: &str, replicas: u32) -> Application {
        Application {
            namespace: name("shop"),
            services: [(name("db"), self.service(image, replicas))].into_iter().collect(),
            networks: Default::default(),
            volumes: Default::default(),
            configs: Default::default(),
            secrets: Default::default(),
            keep_replicas: Default::default(),
            unselected: Default::default(),
        }
    }
}

/// Returns the keys of the driver and of the claim.
pub(crate) fn keys() -> [ResourceKey; 2] {
    [State::csi_driver_key(DRIVER), claim_key("shop", "data")]
}

pub(crate) fn volume_id() -> CsiVolumeId {
    CsiVolumeId {
        driver: DRIVER.to_string(),
        handle: "disk-1".to_string(),
    }
}

pub(crate) fn claim(expand_to: Option<ByteSize>) -> Op {
    let volume = CsiVolume {
        id: volume_id(),
        name: "pv-1".to_string(),
        claim: volume_of("shop", "data"),
        ..CsiVolume::default()
    };
    let bound = StaticClaim {
        volume: Some(volume.name.clone()),
        source: Some(source()),
        csi: Some(Box::new(volume)),
        expand_to,
        ..StaticClaim::default()
    };
    let settings = ClaimSettings {
        submitted: Some(bound),
        ..ClaimSettings::default()
    };
    document(claim_key("shop", "data"), &settings)
}

fn source() -> MountKind {
    MountKind::Volume {
        name: None,
        node_name: Some(volume_of("shop", "data")),
        no_copy: true,
        subpath: None,
        device: None,
    }
}

/// Stores only the part of a Kubernetes object that the leader reads.
fn document(key: ResourceKey, settings: &impl Serialize) -> Op {
    let namespace = (!key.namespace.is_empty()).then(|| name(&key.namespace));
    let object = GenericObject {
        generic_type: key.generic_type.expect("the key is that of a generic resource"),
        body: Bytes64(serde_json::json!({ "settings": settings }).to_string().into_bytes()),
    };
    Op::put(Resource::new(namespace, name(&key.name), Spec::Generic(object)))
}

fn name(text: &str) -> Name {
    Name::new(text).expect("the names of the project are valid")
}
