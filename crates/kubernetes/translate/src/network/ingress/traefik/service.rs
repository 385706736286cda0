//! Traefik's annotations of a Service.

use gantry_kube_objects::{FieldError, Json, KubeKind};
use gantry_model::Name;
use gantry_model::spec::{BackendTls, BackendTrust, IngressRule, StickyCookie, UpstreamProtocol};
use gantry_traefik::{ConfigError, set_sticky};

use super::resources::Resources;
use super::{PREFIX, annotations};
use crate::document;
use crate::pod::network::number;

/// The value of `service.serversscheme`.
#[derive(Clone, Copy)]
enum Scheme {
    Http,
    Https,
    H2c,
}

/// What a Service specifies for the rules that lead to it.
#[derive(Default)]
pub(super) struct ServiceOptions {
    scheme: Option<Scheme>,
    /// The ports whose names start with `https`.
    https_ports: Vec<u16>,
    sticky: Option<StickyCookie>,
    /// Replaces the client's `Host`.
    host: Option<String>,
    pub(super) transport: Option<String>,
}

impl ServiceOptions {
    pub(super) fn read(resources: &Resources<'_>, name: &Name) -> Result<Self, FieldError> {
        let service =
            document::read(&resources.state, KubeKind::Service, resources.namespace, name.as_str()).unwrap_or_default();
        let ports = service.items("spec.ports").iter();
        let https_ports = ports.filter(|port| port.text("name").starts_with("https"));
        let mut options = Self {
            https_ports: https_ports.filter_map(|port| number(&port["port"])).collect(),
            ..Self::default()
        };
        let host = service.at("spec.externalName").as_str().unwrap_or(name.as_str());
        for (key, value) in annotations(&service) {
            let refuse = |error: ConfigError| {
                FieldError::forbidden(
                    "spec.rules",
                    format!("annotation {PREFIX}{key} of Service {name}: {error}"),
                )
            };
            match (key.trim_start_matches("service."), value) {
                ("serversscheme", "http") => options.scheme = Some(Scheme::Http),
                ("serversscheme", "https") => options.scheme = Some(Scheme::Https),
                ("serversscheme", "h2c") => options.scheme = Some(Scheme::H2c),
                ("serverstransport", _) => options.transport = Some(value.to_string()),
                ("passhostheader", "false") => options.host = Some(host.trim_end_matches('.').to_string()),
                // The virtual IP and the node ports lead to the same pods.
                ("passhostheader", "true") | ("nativelb" | "nodeportlb", _) => {}
                (option, _) if option.starts_with("sticky") => {
                    set_sticky(&mut options.sticky, &format!("_{name}"), option, value).map_err(refuse)?;
                }
                _ => return Err(refuse(ConfigError::Unsupported(format!("{key}={value}")))),
            }
        }
        Ok(options)
    }

    /// Changes a rule. With `infers_https`, port 443 and the ports named `https…` use TLS by default, as in Traefik.
    pub(super) fn apply(&self, rule: &mut IngressRule, infers_https: bool) {
        for backend in &mut rule.backends {
            let is_https = backend
                .target
                .iter()
                .any(|target| target.port == 443 || self.https_ports.contains(&target.port));
            match self.scheme.or((infers_https && is_https).then_some(Scheme::Https)) {
                Some(Scheme::Https) if backend.tls.is_none() && !rule.is_stream => {
                    backend.tls = Some(Box::new(BackendTls {
                        trust: BackendTrust::Unverified,
                        ..BackendTls::default()
                    }));
                }
                Some(Scheme::H2c) => backend.protocol = UpstreamProtocol::H2c,
                Some(Scheme::Http | Scheme::Https) | None => {}
            }
        }
        if self.sticky.is_some() {
            rule.sticky.clone_from(&self.sticky);
        }
        if self.host.is_some() {
            rule.filters.rewrite_host.clone_from(&self.host);
        }
    }
}
