//! Conversions of frontends and routes.

use gantry_model::resource::{FrontendNetwork, FrontendSpec, FrontendStatus, ListedEndpoint, RouteRule, RouteSpec};

use crate::api;

message! { FrontendSpec => api::Frontend }
message! { ListedEndpoint => api::ListedEndpoint }
message! { FrontendNetwork => api::FrontendNetwork }
message! { FrontendStatus => api::FrontendStatus }
message! { RouteSpec => api::Route }
message! { RouteRule => api::RouteRule }
