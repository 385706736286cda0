//! Conversions of assignments and revocations. Replicas are grouped by revision in `crate::session`.

use std::net::{IpAddr, Ipv4Addr};

use bytes::Bytes;
use gantry_model::net::Ipv4Net;
use gantry_model::{KeyEpoch, Name, assignment, object, spec};

use super::{Convert, DecodeError, field};
use crate::internal;

oneof! { assignment::AssignmentKey => internal::AssignmentKey, kind: internal::assignment_key::Kind {
    Node, Replica(replica), Frontend(frontend), Peer(peer), Data(data),
} }

message! { assignment::NodeAssignment => internal::NodeAssignment {
    id, name, subnet, replica_pools, service_pools, encryption, key_epoch, labels, attached, user_defined, internal,
    static_addresses, refused_addresses, volume_moves, recovery as recovery_ms, unverified_volumes, allowed_addresses,
} }

message! { KeyEpoch => internal::KeyEpoch { number, is_settled } }

message! { assignment::PeerAssignment => internal::PeerAssignment {
    id, name, subnet, address, port, tunnel_key, second_tunnel_key, zone, attached, runs_ingress, has_kernel_wireguard,
} }

list!(assignment::PeerAssignment => internal::PeerList);

oneof! { object::Slot => internal::Slot, kind: internal::slot::Kind { Index(index), Node(node) } }

message! { assignment::FrontendAssignment => internal::FrontendAssignment {
    id, namespace, name, endpoint_mode, balance, networks, ports, endpoints, members, ingress, vip_ports,
    has_selector, hosts, one_off_of, target_overrides, external_name, policies, node_access,
} }

message! { assignment::NodeAccess => internal::NodeAccess { published_targets, is_routed, allows_link_local, loopback_ports } }

message! { assignment::TargetOverride => internal::TargetOverride { replica, protocol, name, port } }

message! { assignment::ReplicaPolicy => internal::ReplicaPolicy { addresses, ingress, egress } }

message! { assignment::ReplicaHost => internal::ReplicaHost { replica, address, slot, hostname } }

message! { assignment::Endpoint => internal::Endpoint { replica, node, address, slot, earlier_ports } }

list!(Ipv4Addr => internal::AddressList);

message! { assignment::FrontendIngress => internal::FrontendIngress { rules, split, is_counted, challenges, earlier } }

message! { assignment::TrafficSplit => internal::TrafficSplit { percent, replicas } }

message! { assignment::FrontendDelta => internal::FrontendDelta { id, endpoints, members, hosts } }

message! { assignment::ListDelta<assignment::ReplicaHost> => internal::ReplicaHostDelta { removed, added } }

message! { assignment::ListDelta<assignment::Endpoint> => internal::EndpointDelta { removed, added } }

message! { assignment::ListDelta<Ipv4Addr> => internal::AddressDelta { removed, added } }

message! { assignment::PodAssignment => internal::PodAssignment {
    host_ip, node_cpu as node_cpu_millis, node_memory as node_memory_bytes, node_disk as node_disk_bytes, ca_certificate,
    labels, annotations,
} }

/// Not declared with `message!`, because the name may be longer than others.
impl Convert<internal::DataRecord> for object::DataRecord {
    fn to_proto(&self) -> internal::DataRecord {
        internal::DataRecord {
            id: self.id.0,
            kind: Convert::to_proto(&self.kind),
            namespace: self.namespace.to_string(),
            name: self.name.to_string(),
            version: self.version,
            data: Convert::to_proto(&self.data),
            labels: self.labels.clone(),
            created_at_ms: self.created_at.0,
        }
    }

    fn from_proto(record: internal::DataRecord) -> Result<Self, DecodeError> {
        Ok(Self {
            id: field("id", record.id)?,
            kind: field("kind", record.kind)?,
            namespace: field("namespace", record.namespace)?,
            name: Name::long(record.name).map_err(|error| DecodeError::new(error).within("name"))?,
            version: record.version,
            data: field("data", record.data)?,
            labels: record.labels,
            created_at: field("created_at_ms", record.created_at_ms)?,
        })
    }
}

nested!(object::DataRecord => internal::DataRecord);

enumeration! { spec::DataKind => internal::DataKind { Config, Secret } }

message! { object::RevocationList => internal::RevocationList { revision, entries } }

message! { object::Revocation => internal::Revocation { revision, expires_at as expires_at_ms } }

impl Convert<internal::PreviousRoute> for assignment::PreviousRoute {
    fn to_proto(&self) -> internal::PreviousRoute {
        internal::PreviousRoute {
            replica: self.replica.0,
            rule: u32::try_from(self.rule).unwrap_or(u32::MAX),
            port: self.port.map(u32::from),
        }
    }

    fn from_proto(route: internal::PreviousRoute) -> Result<Self, DecodeError> {
        Ok(Self {
            replica: field("replica", route.replica)?,
            rule: route.rule as usize,
            port: field("port", route.port)?,
        })
    }
}

impl Convert<internal::PortList> for Box<[spec::PortSpec]> {
    fn to_proto(&self) -> internal::PortList {
        internal::PortList {
            items: Convert::to_proto(self),
        }
    }

    fn from_proto(list: internal::PortList) -> Result<Self, DecodeError> {
        field("items", list.items)
    }
}

impl Convert<internal::Ipv4Network> for Ipv4Net {
    fn to_proto(&self) -> internal::Ipv4Network {
        internal::Ipv4Network {
            address: self.base().to_bits(),
            prefix: self.prefix().into(),
        }
    }

    fn from_proto(network: internal::Ipv4Network) -> Result<Self, DecodeError> {
        match u8::try_from(network.prefix) {
            Ok(prefix @ 0..=32) => Ok(Self::new(Ipv4Addr::from_bits(network.address), prefix)),
            Ok(_) | Err(_) => Err(DecodeError::new("must be at most 32").within("prefix")),
        }
    }
}

nested!(Ipv4Net => internal::Ipv4Network);

impl Convert<Bytes> for IpAddr {
    fn to_proto(&self) -> Bytes {
        match self {
            Self::V4(address) => Bytes::copy_from_slice(&address.octets()),
            Self::V6(address) => Bytes::copy_from_slice(&address.octets()),
        }
    }

    fn from_proto(octets: Bytes) -> Result<Self, DecodeError> {
        let address = <[u8; 4]>::try_from(&octets[..]).map(Self::from);
        let address = address.or_else(|_| <[u8; 16]>::try_from(&octets[..]).map(Self::from));
        address.map_err(|_| DecodeError::new("must be 4 or 16 bytes long"))
    }
}
