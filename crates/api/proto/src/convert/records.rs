//! Conversions of events, images, tokens, identities and the cluster settings.
//!
//! **Invariant:** the digest of a token's secret is never encoded.

use gantry_model::event::Event;
use gantry_model::object::{
    BlobRef, ClusterConfig, Consolidation, ConsolidationRun, DefaultCertificate, IdentityRecord, ImageRecord,
    IngressNodes, ManifestKind, ManifestMetadata, RegistryAction, RegistryToken, RepositoryPattern, Role, TagRecord,
    TokenRecord,
};
use gantry_model::resource::UserRef;
use gantry_model::{Encryption, ObjectKind, ObjectRef, ReplicaRef, Timestamp};

use super::{Convert, DecodeError};
use crate::api;

impl Convert<api::Event> for Event {
    fn to_proto(&self) -> api::Event {
        api::Event {
            sequence: self.sequence,
            at_ms: self.at.0,
            object: self.object.to_string(),
            kind: self.kind.to_string(),
            message: self.message.clone(),
            actor: self.actor.clone(),
            reference: self.object.to_proto(),
        }
    }

    fn from_proto(event: api::Event) -> Result<Self, DecodeError> {
        Ok(Self {
            sequence: event.sequence,
            at: Timestamp(event.at_ms),
            object: super::field("reference", event.reference)?,
            kind: event.kind.as_str().into(),
            message: event.message,
            actor: event.actor,
            related: None,
        })
    }
}

message! { ObjectRef => api::ObjectReference }
message! { ReplicaRef => api::ReplicaReference }

impl Convert<String> for ObjectKind {
    fn to_proto(&self) -> String {
        self.to_string()
    }

    fn from_proto(name: String) -> Result<Self, DecodeError> {
        Ok(name.as_str().into())
    }
}

message! { ImageRecord => api::ImageRecord {
    digest, config_digest, size as size_bytes, platform, created_at as created_at_ms, nodes, pinned_on,
    removing_since as removing_since_ms, manifest,
} except { verification: None } }
message! { gantry_model::object::SignatureRule => api::SignatureRule }
message! { ManifestMetadata => api::ManifestMetadata }
enumeration! { ManifestKind => api::ManifestKind { Image, Index, Artifact } default Image }
message! { BlobRef => api::BlobRef }
message! { TagRecord => api::TagRecord }

enumeration! { Role => api::MemberRole { Server, Agent, Admin, User } }
message! { UserRef => api::UserRef }
message! { TokenRecord => api::TokenRecord {
    id, role, created_at as created_at_ms, expires_at as expires_at_ms, user, single_use, used_by,
} except { secret_sha256: String::new(), retry_sha256: None } }
message! { IdentityRecord => api::IdentityRecord {
    id, role, name, issued_at as issued_at_ms, expires_at as expires_at_ms, revoked_at as revoked_at_ms, leaving, user,
} except { renewed_by: None, is_final: false } }

enumeration! { RegistryAction => api::RegistryAction { Pull, Push, Delete } }
message! { RegistryToken => api::RegistryToken {
    id, name, actions, repositories, created_at as created_at_ms, expires_at as expires_at_ms,
} except { secret_sha256: String::new() } }

message! { ClusterConfig => api::ClusterConfig }
message! { DefaultCertificate => api::DefaultCertificate }

message! { Consolidation => api::Consolidation }

message! { ConsolidationRun => api::ConsolidationRun }
enumeration! { IngressNodes => api::IngressNodes { Auto, All, Labeled } }
enumeration! { Encryption => api::Encryption { Auto, CrossSubnet, Always, Never } }

impl Convert<String> for RepositoryPattern {
    fn to_proto(&self) -> String {
        self.0.clone()
    }

    fn from_proto(pattern: String) -> Result<Self, DecodeError> {
        Ok(Self(pattern))
    }
}
