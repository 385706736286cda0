//! Conversions for `node.proto`.

use gantry_model::{TunnelKey, container, object};

use super::{Convert, DecodeError};
use crate::api;

message! { object::Node => api::Node {
    id, name, address, subnet, labels, availability, status, status_since as status_since_ms, facts,
    joined_at as joined_at_ms, keeps_volumes,
} except { metadata: Default::default() } }

enumeration! { object::Availability => api::Availability { Active, Pause, Drain } default Active }

enumeration! { object::NodeStatus => api::NodeStatus { Ready, Down } }

message! { object::NodeFacts => api::NodeFacts {
    os, arch, kernel, version, cluster_versions, cpu as cpu_millis, memory as memory_bytes, generic, devices, labels,
    volume_backups as volume_backups_ms, runs_server, instance, refused_networks, tunnel_key, second_tunnel_key, tunnel_renewed_in, attached,
    volumes as volumes_ms, conditions, ingress, listen_port, fences, refused_addresses,
    volume_sizes as volume_sizes_bytes, volume_moves, copies, reclaimed_copies, unverified_copies, is_outdated,
    has_kernel_wireguard, routed_networks,
} }

message! { container::AttachedContainer => api::AttachedContainer { name, aliases, network, address, static_address } }

oneof! { object::NodeCondition => api::NodeCondition, kind: api::node_condition::Kind {
    DiskPressure, MemoryPressure, PidPressure, NetworkUnavailable, PortInUse(port_in_use),
} }

message! { object::PortConflict => api::PortConflict { service, port, protocol, address } }

impl Convert<bytes::Bytes> for TunnelKey {
    fn to_proto(&self) -> bytes::Bytes {
        bytes::Bytes::copy_from_slice(&self.0)
    }

    fn from_proto(key: bytes::Bytes) -> Result<Self, DecodeError> {
        let key = <[u8; 32]>::try_from(&key[..]);
        key.map(Self).map_err(|_| DecodeError::new("must be 32 bytes long"))
    }
}
