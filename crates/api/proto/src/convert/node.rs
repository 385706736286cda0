//! Conversions for `node.proto`.

use gantry_model::{TunnelKey, container, object};

use super::{Convert, DecodeError};
use crate::api;

message! { object::Node => api::Node {
    id, name, address, subnet, labels, availability, status, status_since as status_since_ms, facts,
    joined_at as joined_at_ms, keeps_volumes, ingress_draining_since as ingress_draining_since_ms,
} except { metadata: Default::default() } }

enumeration! { object::Availability => api::Availability { Active, Pause, Drain } default Active }

enumeration! { object::NodeStatus => api::NodeStatus { Ready, Down } }

message! { object::NodeFacts => api::NodeFacts }

message! { object::PreparedImage => api::PreparedImage }

enumeration! { object::PreparationState => api::PreparationState { Fetching, Ready, Failed } }

message! { container::AttachedContainer => api::AttachedContainer }

oneof! { object::NodeCondition => api::NodeCondition, kind: api::node_condition::Kind {
    ShuttingDown, ShutDown,
    DiskPressure, MemoryPressure, PidPressure, NetworkUnavailable, PortInUse(port_in_use),
    DiskUnwritable(disk_unwritable), OperationFailing(operation_failing),
} }

message! { object::NodeFault => api::NodeFault }

message! { object::PortConflict => api::PortConflict }

impl Convert<bytes::Bytes> for TunnelKey {
    fn to_proto(&self) -> bytes::Bytes {
        bytes::Bytes::copy_from_slice(&self.0)
    }

    fn from_proto(key: bytes::Bytes) -> Result<Self, DecodeError> {
        let key = <[u8; 32]>::try_from(&key[..]);
        key.map(Self).map_err(|_| DecodeError::new("must be 32 bytes long"))
    }
}
