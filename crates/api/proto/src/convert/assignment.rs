//! Conversions of assignments and revocations. Replicas are grouped by revision in `crate::session`.

use std::net::{IpAddr, Ipv4Addr};

use bytes::Bytes;
use gantry_model::net::Ipv4Net;
use gantry_model::{KeyEpoch, assignment, object, spec, trial};

use super::{Convert, DecodeError, field, long_name};
use crate::internal;

oneof! { assignment::AssignmentKey => internal::AssignmentKey, kind: internal::assignment_key::Kind {
    Node, Replica(replica), Frontend(frontend), Peer(peer), Data(data), Route(route), Gateway(gateway),
} }

message! { assignment::NodeAssignment => internal::NodeAssignment }

message! { gantry_model::object::ImageRequest => internal::ImageRequest }

message! { KeyEpoch => internal::KeyEpoch }

message! { assignment::PeerAssignment => internal::PeerAssignment }

list!(assignment::PeerAssignment => internal::PeerList);

oneof! { object::Slot => internal::Slot, kind: internal::slot::Kind { Index(index), Node(node) } }

message! { assignment::FrontendAssignment => internal::FrontendAssignment }

message! { gantry_model::stable_address::StableReplica => internal::StableReplica }

message! { assignment::NodeAccess => internal::NodeAccess }

message! { gantry_model::demand::DemandPolicy => internal::DemandPolicy }

message! { gantry_model::demand::DemandSample => internal::DemandSample }

message! { gantry_model::demand::Flow => internal::Flow { arrived, completed, busy_ms, active, waiting } }

message! { gantry_model::floating_pool::FloatingAddress => internal::FloatingAddress }

message! { assignment::TargetOverride => internal::TargetOverride }

message! { assignment::ReplicaPolicy => internal::ReplicaPolicy }

message! { assignment::ReplicaHost => internal::ReplicaHost }

message! { assignment::Endpoint => internal::Endpoint }

list!(Ipv4Addr => internal::AddressList);

message! { assignment::FrontendIngress => internal::FrontendIngress }

message! { assignment::RouteAssignment => internal::RouteAssignment {
    id, namespace, name => long_name, created_at as created_at_ms, attachments, rules, maintenance, challenges,
} }

message! { assignment::GatewayAssignment => internal::GatewayAssignment {
    id, namespace, name => long_name, created_at as created_at_ms, listeners, backend_client_certificate, ports, node_ports,
} }

message! { assignment::TrafficSplit => internal::TrafficSplit }

message! { trial::TrialStep => internal::TrialStep }

message! { trial::TrialReport => internal::TrialReport }

message! { trial::TrafficCount => internal::TrafficCount }

message! { trial::Evidence => internal::Evidence }

message! { trial::Outcomes => internal::Outcomes }

message! { assignment::FrontendDelta => internal::FrontendDelta }

message! { assignment::ListDelta<assignment::ReplicaHost> => internal::ReplicaHostDelta }

message! { assignment::LostReplica => internal::LostReplica }

message! { assignment::ListDelta<assignment::LostReplica> => internal::LostReplicaDelta }

message! { assignment::ListDelta<assignment::Endpoint> => internal::EndpointDelta }

message! { assignment::ListDelta<Ipv4Addr> => internal::AddressDelta }

message! { assignment::RoleRoutes => internal::RoleRoutes }
message! { assignment::PodAssignment => internal::PodAssignment }

message! { assignment::PodNames => internal::PodNames }

message! { object::DataRecord => internal::DataRecord {
    id, kind, namespace, name => long_name, version, data, binary_keys, labels, created_at as created_at_ms,
} }

enumeration! { spec::DataKind => internal::DataKind { Config, Secret } }

message! { object::RevocationList => internal::RevocationList }

message! { object::Revocation => internal::Revocation }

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
