//! Ingresses that were written for Traefik.

use gantry_kube_objects::Json;
use serde_json::Value;

use crate::network::ingress_class::{NGINX, TRAEFIK, named_class};

const PREFIX: &str = "traefik.ingress.kubernetes.io/";

/// Returns whether the class or an annotation shows that an Ingress was written for Traefik.
pub(super) fn is_for_traefik(ingress: &Value) -> bool {
    let class = named_class(ingress).unwrap_or_default();
    let annotations = ingress.string_map("metadata.annotations");
    !class.contains(NGINX) && (class.contains(TRAEFIK) || annotations.keys().any(|key| key.starts_with(PREFIX)))
}
