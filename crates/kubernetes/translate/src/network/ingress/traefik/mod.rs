//! Ingresses that were written for Traefik, with their Middlewares and the annotations of their Services.
//!
//! **Invariant:** an Ingress is never served without one of its middlewares, and uses only objects of its own namespace.
//!
//! # Example
//!
//! The Ingress `shop/web` lists `shop-login@kubernetescrd`. Helm creates it before that Middleware, so its rules answer 500. The write
//! of the Middleware translates the Ingress again, in the same transaction. A change that the ingress cannot carry out fails that
//! translation, and is refused. After a deletion, the rules answer 500 again.

mod priority;
mod resources;
mod router;
mod service;

use std::collections::BTreeMap;

use serde_json::Value;

use super::annotations::TRAEFIK_PREFIX as PREFIX;

pub(super) use priority::check_priorities;
pub(crate) use resources::{CREATE_MIDDLEWARE, CREATE_TRANSPORT, MIDDLEWARES, PROVIDER, Resources, TRANSPORTS};
pub(super) use router::{Router, is_for_traefik};

/// Returns Traefik's annotations of an object that are not empty. As in Traefik, the case of a name after [`PREFIX`] does not count.
pub(super) fn annotations(object: &Value) -> BTreeMap<String, &str> {
    let all = object["metadata"]["annotations"].as_object().into_iter().flatten();
    let own =
        all.filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?.to_ascii_lowercase(), value.as_str()?.trim())));
    own.filter(|(_, value)| !value.is_empty()).collect()
}

/// Returns the path of an annotation in messages.
fn field(name: &str) -> String {
    format!("metadata.annotations[{PREFIX}{name}]")
}
