//! Conversions of frontends and routes.

use gantry_model::resource::{FrontendNetwork, FrontendSpec, FrontendStatus, ListedEndpoint, RouteRule, RouteSpec};

use crate::api;

message! { FrontendSpec => api::Frontend {
    selector, endpoints, networks, endpoint_mode, balance, ports, published, includes_unready, external_name, status,
} }
message! { ListedEndpoint => api::ListedEndpoint { address, ports, hostname, replica } }
message! { FrontendNetwork => api::FrontendNetwork { name, aliases, address } }
message! { FrontendStatus => api::FrontendStatus { networks, published, loopback_ports } }
message! { RouteSpec => api::Route { rules, certificates } }
message! { RouteRule => api::RouteRule { frontend, rule } }
