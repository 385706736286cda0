//! Conversions for `environment.proto`.

use gantry_model::spec::{self, DataKind};

use super::{Convert, DecodeError};
use crate::api;

message! { spec::EnvFrom => api::EnvFrom }

message! { spec::EnvVar => api::EnvVar }

oneof! { spec::EnvValue => api::EnvValue, kind: api::env_value::Kind { Text(text), Unset, Source(source) } default Self::Unset }

oneof! { spec::ValueSource => api::ValueSource, kind: api::value_source::Kind {
    Key { source, key } in api::DataKeyReference, Field(field), File(file),
} }

message! { spec::FileKey => api::FileKey }

enumeration! { spec::Expansion => api::Expansion { Placeholders, Variables } default Placeholders }

enumeration! { spec::ServiceLinks => api::ServiceLinks { None, Api, Namespace } default None }

oneof! { spec::PodField => api::PodField, kind: api::pod_field::Kind {
    Constant(constant), Name, Uid, Index, Label(label), Labels, NodeName, HostIp, PodIp,
    NodeCpu(node_cpu), NodeMemory(node_memory), NodeDisk(node_disk),
    Annotation { key, initial } in api::AnnotationField, Annotations { initial } in api::AnnotationsField,
} }

message! { spec::Projection => api::Projection }

message! { spec::ProjectedFile => api::ProjectedFile }

oneof! { spec::FileSource => api::FileSource, kind: api::file_source::Kind {
    AllKeys(all_keys), Key { source, key } in api::DataKeyReference, Field(field), Token(token), CaCertificate,
} }

message! { spec::TokenProjection => api::TokenProjection }

impl Convert<Vec<api::EnvVar>> for spec::Environment {
    fn to_proto(&self) -> Vec<api::EnvVar> {
        self.iter().map(Convert::<api::EnvVar>::to_proto).collect()
    }

    fn from_proto(variables: Vec<api::EnvVar>) -> Result<Self, DecodeError> {
        <Vec<spec::EnvVar> as Convert<Vec<api::EnvVar>>>::from_proto(variables).map(Self::from_iter)
    }
}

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
