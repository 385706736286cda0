//! The resources that are only views of a record: a volume, and the frontend and route of a service.

use std::collections::BTreeMap;
use std::hash::Hasher;

use fnv::FnvHasher;

use super::{Service, VolumeRecord};
use crate::limits::truncate;
use crate::resource::{
    CertificateStatus, ClusterVolume, FrontendNetwork, FrontendSpec, FrontendStatus, LABEL_SERVICE, ObjectMeta,
    Resource, RouteSpec, Spec, VolumeStatus,
};
use crate::spec::{EndpointMode, IngressRule, LocalKind};
use crate::{LONG_NAME_LENGTH_MAX, Name, Timestamp, Uid};

impl VolumeRecord {
    /// Returns the volume as a resource of its last user's namespace; `None` for a host path. A volume that exists once in the
    /// cluster has its own name, and the copy of one slot is `VOLUME.NAMESPACE.SERVICE.SLOT`.
    #[must_use]
    pub fn to_resource(&self) -> Option<Resource> {
        if self.kind == LocalKind::Bind {
            return None;
        }
        let name = self.key.replace(['@', '/'], ".");
        let name = Name::long(truncate(name.trim_end_matches('.'), LONG_NAME_LENGTH_MAX)).ok()?;
        let mut uid = FnvHasher::with_key(self.node.0);
        uid.write(self.key.as_bytes());
        let namespace = Some(self.user.namespace.clone());
        let volume = ClusterVolume {
            name_on_node: self.name.clone(),
            status: VolumeStatus {
                node: self.node,
                service: self.user.name.clone(),
                pinned: self.pinned,
                used: self.used,
                lost: self.lost.clone(),
            },
        };
        Some(Resource {
            metadata: ObjectMeta {
                deleted_at: self.deleted_at,
                ..ObjectMeta::derived(Uid(uid.finish()), namespace, name, Timestamp(0))
            },
            spec: Spec::Volume(volume),
        })
    }
}

impl Service {
    /// Returns the frontend that the service owns, unless it has none.
    #[must_use]
    pub fn frontend_resource(&self) -> Option<Resource> {
        let spec = &self.spec;
        let networks = spec.networks.iter().map(|(key, attachment)| FrontendNetwork {
            name: attachment.name_in(&self.namespace, key),
            aliases: attachment.aliases.clone(),
            address: None,
        });
        (spec.endpoint_mode != EndpointMode::None).then(|| {
            let frontend = FrontendSpec {
                selector: [(LABEL_SERVICE.to_string(), self.name.to_string())].into(),
                networks: networks.collect(),
                endpoint_mode: spec.endpoint_mode,
                balance: spec.balance,
                published: spec.ports.clone(),
                status: FrontendStatus {
                    networks: self.networks.clone(),
                    published: self.ports.clone(),
                    loopback_ports: self.metadata.loopback_ports.clone(),
                    floating_address: None,
                },
                ..FrontendSpec::default()
            };
            self.owned(1, Spec::Frontend(Box::new(frontend)))
        })
    }

    /// Returns the route that the service owns, if it has ingress rules.
    #[must_use]
    pub fn route_resource(&self) -> Option<Resource> {
        (!self.spec.ingress.is_empty()).then(|| {
            let mut rules = self.spec.ingress.clone();
            for target in rules.iter_mut().flat_map(IngressRule::backend_refs_mut) {
                target.frontend.get_or_insert_with(|| self.name.clone());
            }
            let route = RouteSpec {
                attachments: Vec::new(),
                rules,
                maintenance: None,
                certificates: CertificateStatus::clone(&self.certificates),
            };
            self.owned(2, Spec::Route(Box::new(route)))
        })
    }

    /// Returns a resource with the service's name and labels. `ordinal` makes its uid differ from that of the service and its revisions.
    fn owned(&self, ordinal: u64, spec: Spec) -> Resource {
        let metadata = ObjectMeta {
            uid: Uid(self.id.0.wrapping_sub(ordinal)),
            annotations: BTreeMap::new(),
            owners: vec![self.owner_reference()],
            finalizers: Vec::new(),
            ..self.object_meta()
        };
        Resource { metadata, spec }
    }
}
