//! The kinds of objects that can be listed and watched, and their selection.

use gantry_model::ApiError;
use gantry_model::object::{Node, Replica, RevisionRecord, Service, ServiceStatus};
use gantry_proto::api::resource::Spec;
use gantry_proto::{Convert, api};

/// A model type that can be listed and watched.
pub trait Listed: Sized {
    /// Its kind.
    const KIND: api::Kind;

    /// Decodes a resource of that kind.
    ///
    /// # Errors
    /// Fails if the resource has another kind or an invalid field.
    fn decode(resource: api::Resource) -> Result<Self, ApiError>;
}

macro_rules! listed {
    ($($model:ty => $kind:ident),*) => {$(
        impl Listed for $model {
            const KIND: api::Kind = api::Kind::$kind;

            fn decode(resource: api::Resource) -> Result<Self, ApiError> {
                let Some(Spec::$kind(message)) = resource.spec else {
                    return Err(other_kind());
                };
                Ok(Self::from_proto(message)?)
            }
        }
    )*};
}

listed!(Replica => Replica, RevisionRecord => Revision, Node => Node);

/// The API sends the annotations of a service in the metadata of the resource.
impl Listed for Service {
    const KIND: api::Kind = api::Kind::Service;

    fn decode(resource: api::Resource) -> Result<Self, ApiError> {
        let Some(Spec::Service(message)) = resource.spec else {
            return Err(other_kind());
        };
        let mut service = Self::from_proto(message)?;
        if let Some(metadata) = resource.metadata.filter(|metadata| !metadata.annotations.is_empty()) {
            service.metadata.annotations = metadata.annotations;
        }
        Ok(service)
    }
}

fn other_kind() -> ApiError {
    ApiError::internal("response", "has a resource of another kind")
}

/// A service and its status, which is absent until the leader has first processed the service.
impl Listed for (Service, Option<ServiceStatus>) {
    const KIND: api::Kind = api::Kind::Service;

    fn decode(mut resource: api::Resource) -> Result<Self, ApiError> {
        let status = resource.service_status.take().map(ServiceStatus::from_proto);
        Ok((Service::decode(resource)?, status.transpose()?))
    }
}

/// The objects to list or watch. Empty fields select everything.
#[derive(Debug, Clone, Default)]
pub struct Query {
    /// The namespace.
    pub namespace: String,
    /// A label selector, such as `tier=web,!canary`.
    pub labels: String,
    /// The name, service and node.
    pub fields: api::FieldSelector,
}

impl Query {
    /// Selects the objects of a namespace, or all objects if it is empty.
    #[must_use]
    pub fn namespace(namespace: &str) -> Self {
        Self {
            namespace: namespace.to_string(),
            ..Self::default()
        }
    }

    /// Narrows the query to one service and what belongs to it.
    #[must_use]
    pub fn of_service(mut self, service: &str) -> Self {
        self.fields.service = service.to_string();
        self
    }
}
