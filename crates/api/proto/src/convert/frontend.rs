//! Conversions of frontends, routes and gateways.

use gantry_model::resource::{
    Attachment, ClientValidation, FrontendNetwork, FrontendSpec, FrontendStatus, GatewaySpec, GatewayStatus,
    ListedEndpoint, Listener, ListenerProtocol, RouteSpec, TrafficPolicy,
};
use gantry_model::spec::HostPattern;

use super::long_name;
use crate::api;

message! { FrontendSpec => api::Frontend }
message! { TrafficPolicy => api::TrafficPolicy }
message! { ListedEndpoint => api::ListedEndpoint }
message! { FrontendNetwork => api::FrontendNetwork }
message! { FrontendStatus => api::FrontendStatus }
message! { RouteSpec => api::Route }
message! { Attachment => api::RouteAttachment { namespace, gateway => long_name, listener } }
message! { GatewaySpec => api::Gateway }
message! { GatewayStatus => api::GatewayStatus }
message! { Listener => api::GatewayListener {
    name, port, protocol, host = HostPattern::Any, certificates, client_validation,
} }
message! { ClientValidation => api::ClientValidation }
enumeration! { ListenerProtocol => api::ListenerProtocol { Http, Https, TlsPassthrough, TlsTerminate, Tcp, Udp } }
