//! Conversions for `pod.proto`.

use gantry_model::spec::{self, DataKind};

use super::{Convert, DecodeError};
use crate::api;

message! { spec::PodSettings => api::PodSettings {
    document, naming, service_account, hostname, subdomain, ports, service_links, fs_group, projections, containers,
    dns_policy,
} }

enumeration! { spec::DnsPolicy => api::DnsPolicy { Cluster, Node, None } default Cluster }

oneof! { spec::PodNaming => api::PodNaming, kind: api::pod_naming::Kind {
    Generated { prefix } in api::pod_naming::Generated,
    Ordinal { prefix, start } in api::pod_naming::Ordinal,
    Fixed(fixed),
} default spec::PodNaming::default() }

message! { spec::ContainerPort => api::PodPort { name, port, protocol } }

message! { spec::PodContainer => api::PodContainer {
    env_from, env, run_as_non_root, run_as_group, sub_paths, host_path_types,
} }

message! { spec::EnvFrom => api::EnvFrom { source, prefix } }

message! { spec::EnvVar => api::EnvVar { name, value } }

oneof! { spec::EnvValue => api::EnvValue, kind: api::env_value::Kind {
    Text(text), Key { source, key } in api::DataKeyReference, Field(field),
} }

oneof! { spec::PodField => api::PodField, kind: api::pod_field::Kind {
    Constant(constant), Name, Uid, Index, Label(label), Labels, NodeName, HostIp, PodIp,
    NodeCpu(node_cpu), NodeMemory(node_memory), NodeDisk(node_disk),
} }

message! { spec::SubPath => api::SubPath { path, expand } }

enumeration! { spec::HostPathType => api::HostPathType {
    Directory, DirectoryOrCreate, File, FileOrCreate, Socket, CharDevice, BlockDevice,
} }

message! { spec::Projection => api::Projection { files } }

message! { spec::ProjectedFile => api::ProjectedFile { path, mode, source } }

oneof! { spec::FileSource => api::FileSource, kind: api::file_source::Kind {
    AllKeys(all_keys), Key { source, key } in api::DataKeyReference, Field(field), Token(token), CaCertificate,
} }

message! { spec::TokenProjection => api::TokenProjection { audience, lifetime as lifetime_ms } }

impl Convert<api::DataReference> for spec::DataReference {
    fn to_proto(&self) -> api::DataReference {
        api::DataReference {
            secret: self.kind == DataKind::Secret,
            name: self.name.clone(),
            is_optional: self.optional,
        }
    }

    fn from_proto(message: api::DataReference) -> Result<Self, DecodeError> {
        Ok(Self {
            kind: match message.secret {
                true => DataKind::Secret,
                false => DataKind::Config,
            },
            name: message.name,
            optional: message.is_optional,
        })
    }
}

nested!(spec::DataReference => api::DataReference);
