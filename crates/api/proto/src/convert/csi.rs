//! Conversions for `csi.proto`.

use gantry_model::csi;

use crate::api;

message! { csi::CsiVolumeId => api::CsiVolumeId }

message! { csi::CsiVolume => api::CsiVolume }

enumeration! { csi::CsiAccessMode => api::CsiAccessMode { SingleNode, SingleReplica, MultiNodeReader, MultiNodeWriter } }

message! { csi::CsiSecretRef => api::CsiSecretRef }

message! { csi::CsiInlineVolume => api::CsiInlineVolume }

message! { csi::ClaimAccess => api::ClaimAccess }

message! { csi::CsiDriver => api::CsiDriver }

enumeration! { csi::CsiFsGroupPolicy => api::CsiFsGroupPolicy { SingleNodeWithType, Always, Never } }

message! { csi::CsiTokenRequest => api::CsiTokenRequest }

message! { csi::CsiAttachment => api::CsiAttachment }

enumeration! { csi::CsiPhase => api::CsiPhase { Attaching, Attached, Releasing, Detaching } }

message! { csi::CsiFailure => api::CsiFailure }

message! { csi::CsiAssignment => api::CsiAssignment }

message! { csi::CsiReport => api::CsiReport }

message! { csi::CsiNodeDriver => api::CsiNodeDriver }

message! { csi::CsiVolumeReport => api::CsiVolumeReport }
