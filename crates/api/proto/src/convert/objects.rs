//! Conversions of configs, secrets, networks, volumes and generic objects.
//!
//! **Invariant:** the `Debug` form of a secret shows no value, and a redacted secret is never decoded as an empty one.

use std::fmt;

use gantry_model::ApiError;
use gantry_model::resource::{
    ClusterNetwork, ClusterVolume, DataObject, GenericObject, GenericType, Kind, NetworkStatus, RecordMeta,
    VolumeStatus,
};

use super::{Convert, DecodeError, field};
use crate::api;

message! { DataObject => api::Config { data } except { data_type: String::new(), binary_keys: Vec::new(), version: None } }
message! { ClusterNetwork => api::ClusterNetwork }
message! { NetworkStatus => api::NetworkStatus }
message! { ClusterVolume => api::ClusterVolume }
message! { VolumeStatus => api::VolumeStatus }
message! { GenericObject => api::GenericObject }
message! { GenericType => api::GenericType }

/// The message of a service has only the generation. The rest is in the metadata of its resource.
impl Convert<u64> for RecordMeta {
    fn to_proto(&self) -> u64 {
        self.spec_changes + 1
    }

    fn from_proto(generation: u64) -> Result<Self, DecodeError> {
        Ok(Self {
            spec_changes: generation.saturating_sub(1),
            ..Self::default()
        })
    }
}

impl Convert<api::Secret> for DataObject {
    fn to_proto(&self) -> api::Secret {
        api::Secret {
            data_type: self.data_type.clone(),
            data: Convert::to_proto(&self.data),
            redacted: false,
        }
    }

    fn from_proto(message: api::Secret) -> Result<Self, DecodeError> {
        if message.redacted {
            return Err(DecodeError::new("the values are missing; read the secret with Get").within("redacted"));
        }
        Ok(Self {
            data_type: message.data_type,
            data: field("data", message.data)?,
            binary_keys: Vec::new(),
            version: None,
        })
    }
}

impl fmt::Debug for api::Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut secret = formatter.debug_struct("Secret");
        secret
            .field("data_type", &self.data_type)
            .field("keys", &self.data.keys())
            .finish_non_exhaustive()
    }
}

impl api::Resource {
    /// Empties the values of a secret. Other kinds are unchanged.
    #[must_use]
    pub fn redacted(mut self) -> Self {
        if let Some(api::resource::Spec::Secret(secret)) = &mut self.spec {
            secret.data.values_mut().for_each(bytes::Bytes::clear);
            secret.redacted = true;
        }
        self
    }
}

impl api::Kind {
    /// Decodes the `generic_type` of a request for this kind.
    ///
    /// # Errors
    /// Fails if it is invalid, is missing for a generic object, or is set for another kind.
    pub fn generic_type(self, message: Option<&api::GenericType>) -> Result<Option<GenericType>, ApiError> {
        let invalid = |reason: &str| ApiError::invalid("generic_type", reason);
        match (self == Self::Generic, message) {
            (true, Some(message)) => {
                let decoded: GenericType = field("generic_type", message.clone())?;
                decoded
                    .validate()
                    .map_err(|violations| violations.into_error(Kind::Generic.to_string()))?;
                Ok(Some(decoded))
            }
            (true, None) => Err(invalid("is required for KIND_GENERIC")),
            (false, Some(_)) => Err(invalid("must not be set for this kind")),
            (false, None) => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::Name;
    use gantry_model::resource::{Resource, Spec, single_entry};

    use super::*;

    #[test]
    fn a_secret_is_never_printed_and_cannot_be_decoded_once_redacted() {
        let secret = Spec::Secret(DataObject {
            data: single_entry(b"hush".to_vec()),
            ..DataObject::default()
        });
        let resource = Resource::new(None, Name::long("a".repeat(253)).expect("valid name"), secret);
        let message = api::Resource::new(&resource, 1);
        let printed = format!("{resource:?} {message:?}");
        assert!(!printed.contains("hush") && !printed.contains("104, 117"), "{printed}");
        assert_eq!(Resource::try_from(message.clone()), Ok(resource));
        let refused = Resource::try_from(message.redacted()).expect_err("it has no values");
        assert_eq!(refused.object, "secret.redacted");
    }
}
