//! The permissions of the methods of `Summaries`.
//!
//! **Invariant:** a list without a namespace needs its permission in any namespace, because its handler omits the others.

use bytes::Bytes;
use gantry_auth::resource::{CONFIGS, EVENTS, REPLICAS, SECRETS, SERVICES};
use gantry_auth::verb::{LIST, WATCH};
use gantry_auth::{Attributes, Scope};
use gantry_model::resource::Kind;
use gantry_proto::api;

use super::identity::Identity;
use super::requests::{Derived, Requirement, decode, on_service};

macro_rules! lists {
    ($($function:ident: $request:ident, $resource:expr;)*) => {$(
        pub fn $function(message: Bytes, _: &Identity) -> Derived {
            let request: api::$request = decode(message)?;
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

pub fn service(message: Bytes, _: &Identity) -> Derived {
    let request: api::ServiceDetailRequest = decode(message)?;
    Ok(on_service(WATCH, SERVICES, (&request.namespace, &request.service)))
}

/// Like a list of the service's revisions.
pub fn revision_text(message: Bytes, _: &Identity) -> Derived {
    let request: api::RevisionTextRequest = decode(message)?;
    Ok(on_service(LIST, SERVICES, (&request.namespace, &request.service)))
}
