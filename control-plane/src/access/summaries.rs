//! The permissions of the methods of `Summaries`.
//!
//! **Invariant:** a list without a namespace needs its permission in any namespace, because its handler omits the others.

use gantry_auth::resource::{CONFIGS, EVENTS, REPLICAS, SECRETS, SERVICES};
use gantry_auth::verb::{LIST, WATCH};
use gantry_auth::{Attributes, Scope};
use gantry_model::resource::Kind;
use gantry_proto::api;

use super::requests::{Derived, Requirement, on_service};

macro_rules! lists {
    ($($function:ident: $request:ident, $resource:expr;)*) => {$(
        pub fn $function(request: api::$request) -> Derived {
            let scope = match request.namespace.as_str() {
                "" => Scope::Shared,
                namespace => Scope::of(namespace),
            };
            Ok(Requirement::of(Attributes::new(WATCH, $resource, scope)))
        }
    )*};
}

lists! {
    services: SummariesRequest, SERVICES;
    events: EventSummariesRequest, EVENTS;
    replicas: ReplicasRequest, REPLICAS;
    volumes: SummariesRequest, Kind::Volume.plural();
    routes: SummariesRequest, Kind::Route.plural();
    configs: SummariesRequest, CONFIGS;
    secrets: SummariesRequest, SECRETS;
}

pub fn service(request: api::ServiceDetailRequest) -> Derived {
    Ok(on_service(WATCH, SERVICES, (&request.namespace, &request.service)))
}

/// Like a list of the service's revisions.
pub fn revision_text(request: api::RevisionTextRequest) -> Derived {
    Ok(on_service(LIST, SERVICES, (&request.namespace, &request.service)))
}
