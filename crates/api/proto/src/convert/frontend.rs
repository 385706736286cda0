//! Conversions of frontends and routes.

use gantry_model::resource::{
    FrontendNetwork, FrontendSpec, FrontendStatus, ListedEndpoint, RouteRule, RouteSpec, TrafficPolicy,
};

use crate::api;

message! { FrontendSpec => api::Frontend }
message! { TrafficPolicy => api::TrafficPolicy }
message! { ListedEndpoint => api::ListedEndpoint }
message! { FrontendNetwork => api::FrontendNetwork }
message! { FrontendStatus => api::FrontendStatus }
message! { RouteSpec => api::Route }
message! { RouteRule => api::RouteRule }
