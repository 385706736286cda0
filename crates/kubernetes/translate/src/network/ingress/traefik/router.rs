//! Traefik's annotations of an Ingress.

use std::collections::BTreeMap;

use gantry_kube_objects::{FieldError, Json};
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::spec::{FixedResponse, IngressRule, PathPattern, RegexScope};
use gantry_traefik::{ConfigError, EntryPoints, ReferenceError, apply_middlewares, apply_transport, escape};
use serde_json::Value;

use super::resources::Resources;
use super::service::ServiceOptions;
use super::{annotations, field};
use crate::network::ingress_class::{NGINX, TRAEFIK, named_class};

const RESOLVER_REMEDY: &str = "for a certificate from ACME, list the host in spec.tls and add gantry.io/acme";

/// Returns whether an Ingress was written for Traefik: it has that class, or annotations of Traefik and nothing of ingress-nginx.
pub(crate) fn is_for_traefik(ingress: &Value) -> bool {
    let class = named_class(ingress).unwrap_or_default();
    let is_for_nginx = class.contains(NGINX)
        || ingress
            .string_map("metadata.annotations")
            .keys()
            .any(|key| key.starts_with(NGINX));
    class.contains(TRAEFIK) || !(is_for_nginx || annotations(ingress).is_empty())
}

/// The meaning of an `ImplementationSpecific` path.
#[derive(Clone, Copy)]
enum PathMatcher {
    Exact,
    Prefix,
    Regex,
}

/// The settings of an Ingress that are not in the template of its rules.
pub(crate) struct Router {
    /// Absent unless the paths have Traefik's meaning.
    matcher: Option<PathMatcher>,
    entry_points: EntryPoints,
    is_tls_only: bool,
    /// The response of all rules while a Middleware is missing.
    failure: Option<FixedResponse>,
    warnings: Vec<String>,
}

impl Router {
    /// Reads the annotations, whatever the class is, and applies the middlewares to the template of the rules.
    pub(crate) fn read(
        resources: &Resources<'_>,
        ingress: &Value,
        template: &mut IngressRule,
    ) -> Result<Self, FieldError> {
        let mut router = Self {
            matcher: is_for_traefik(ingress).then_some(PathMatcher::Prefix),
            entry_points: EntryPoints::Both,
            is_tls_only: false,
            failure: None,
            warnings: Vec::new(),
        };
        for (name, value) in annotations(ingress) {
            if name == "router.tls.certresolver" && ingress.items("spec.tls").is_empty() {
                return Err(FieldError::forbidden(field(&name), RESOLVER_REMEDY));
            }
            if name != "router.middlewares" {
                router.set(&name, value)?;
                continue;
            }
            match apply_middlewares(resources, value, template) {
                Ok(warnings) => router.warnings.extend(warnings),
                Err(error) => router.failure = Some(router.fail(&field(&name), &error)?),
            }
        }
        if router.is_tls_only {
            template.filters.requires_https = true;
        }
        Ok(router)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), FieldError> {
        let refuse = |reason: &str| FieldError::forbidden(field(name), reason);
        self.is_tls_only |= name.starts_with("router.tls.");
        match (name, value.to_ascii_lowercase().as_str()) {
            ("router.entrypoints", _) => {
                let reason = "may restrict access to a private address, and the built-in ingress would serve the route on \
                              the public ports: use web or websecure, with an ipAllowList Middleware";
                self.entry_points = EntryPoints::parse(value).ok_or_else(|| refuse(reason))?;
                self.is_tls_only |= self.entry_points == EntryPoints::Tls;
            }
            ("router.pathmatcher", "path") => self.matcher = Some(PathMatcher::Exact),
            ("router.pathmatcher", "pathprefix") => self.matcher = Some(PathMatcher::Prefix),
            ("router.pathmatcher", "pathregexp") => self.matcher = Some(PathMatcher::Regex),
            ("router.tls", "true") => self.is_tls_only = true,
            ("router.tls", "false") | ("router.tls.options", "default") | ("router.rulesyntax", "v3") => {}
            // `check_priorities` reads it.
            ("router.priority", _) if value.parse::<i64>().is_ok() => {}
            _ if name == "router.tls.certresolver" || name.starts_with("router.tls.domains.") => {
                self.ignore(name, RESOLVER_REMEDY);
            }
            _ if name.starts_with("router.observability.") => {
                self.ignore(name, "the ingress has its own access log and metrics")
            }
            _ if name.starts_with("service.") => self.ignore(name, "as with Traefik, set it on the Service"),
            _ => {
                return Err(refuse(
                    "may restrict access, and the built-in ingress does not support this annotation or its value: \
                     remove it, or use the class of another controller",
                ));
            }
        }
        Ok(())
    }

    fn ignore(&mut self, name: &str, remedy: &str) {
        self.warnings.push(format!("{}: has no effect: {remedy}", field(name)));
    }

    /// Returns the response for a reference to a missing object, which may be created next. Any other error refuses the write.
    fn fail(&mut self, path: &str, error: &ReferenceError) -> Result<FixedResponse, FieldError> {
        if !matches!(error.cause, ConfigError::Undefined(_)) {
            return Err(FieldError::forbidden(path, error));
        }
        let reason = truncate(&error.to_string(), MESSAGE_BYTES_MAX).to_string();
        self.warnings
            .push(format!("{path}: requests fail with 500, because of {reason}"));
        Ok(FixedResponse { status: 500, reason })
    }

    /// Returns the pattern of a path if Traefik reads it differently from Kubernetes.
    pub(crate) fn pattern(&self, path: &Value) -> Option<PathPattern> {
        let text = path.text("path");
        let expression = match (path.text("pathType"), self.matcher?, text) {
            ("Exact", ..) | (.., "") | ("Prefix", _, "/") | (_, PathMatcher::Prefix, "/") => return None,
            // The prefix may end inside a segment.
            ("Prefix", ..) | (_, PathMatcher::Prefix, _) => escape(text),
            (_, PathMatcher::Exact, _) => return Some(PathPattern::Exact(text.to_string())),
            (_, PathMatcher::Regex, _) => format!(".*(?:{text})"),
        };
        Some(PathPattern::Regex(expression, RegexScope::Start))
    }

    /// Applies the annotations of the rules' Services.
    pub(crate) fn apply_services(
        &mut self,
        resources: &Resources<'_>,
        rules: &mut [IngressRule],
    ) -> Result<(), FieldError> {
        let mut services = BTreeMap::new();
        for rule in rules {
            let Some(name) = rule
                .backends
                .first()
                .and_then(|backend| backend.target.as_ref()?.frontend.clone())
            else {
                continue;
            };
            let read = services
                .entry(name)
                .or_insert_with_key(|name| ServiceOptions::read(resources, name));
            let options = read.as_ref().map_err(FieldError::clone)?;
            options.apply(rule, self.matcher.is_some());
            if let Some(transport) = &options.transport
                && let Err(error) = apply_transport(resources, transport, rule)
            {
                rule.filters.fixed_response = Some(self.fail("spec.rules", &error)?);
            }
        }
        Ok(())
    }

    /// Completes the rules, and returns the warnings.
    pub(crate) fn finish(mut self, rules: &mut Vec<IngressRule>, has_default_certificate: bool) -> Vec<String> {
        // Such an Ingress accompanies one for `websecure`. Over HTTPS, it would take that one's requests without its middlewares.
        let is_plain = self.entry_points == EntryPoints::Plain && !self.is_tls_only && self.failure.is_none();
        if is_plain && self.matcher.is_some() && rules.iter().all(|rule| rule.filters.requires_https) {
            rules.clear();
            let remedy =
                "an Ingress that only redirects to HTTPS gets no route, since one for websecure redirects by itself";
            self.warnings.push(format!("{}: {remedy}", field("router.entrypoints")));
        }
        let uncovered = rules
            .iter()
            .find(|rule| !rule.is_stream && !rule.asks_for_certificate());
        if let Some(rule) = uncovered.filter(|_| self.is_tls_only && !has_default_certificate) {
            self.warnings.push(format!(
                "spec.tls: {} is served only over HTTPS, and the namespace has no default certificate: unless another Ingress \
                 has one for the host, name a Secret, or ask an admin to run `gantry cluster update --default-tls`",
                rule.host
            ));
        }
        for rule in rules {
            if self.is_tls_only && rule.tls.is_none() && !rule.is_stream {
                rule.filters.wants_default_certificate = true;
            }
            if self.failure.is_some() {
                rule.filters.fixed_response.clone_from(&self.failure);
            }
        }
        self.warnings
    }
}
