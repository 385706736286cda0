//! Conversions of cluster versions.

use gantry_model::version::{ClusterVersion, VersionRange};

use super::{Convert, DecodeError};
use crate::api;

impl Convert<u32> for ClusterVersion {
    fn to_proto(&self) -> u32 {
        self.0
    }

    fn from_proto(number: u32) -> Result<Self, DecodeError> {
        Ok(Self(number))
    }
}

message! { VersionRange => api::VersionRange }
