//! Hides the confidential texts of a spec from those who may only view it.
//!
//! Out of scope: names, images, ports, hosts and paths. They identify things throughout the cluster, and are never hidden.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::{
    BasicAuth, Conditions, Container, EnvValue, Filters, ForwardAuth, HeaderChanges, HealthTest, Hook, HttpGet,
    IngressRule, MountKind, ProbeAction, Protections, ServiceSpec, WeightedBackend,
};

/// What replaces a confidential text.
pub const HIDDEN: &str = "<hidden>";

/// The label of a config whose content is [confidential](crate::resource::Resource::concealed).
pub const LABEL_CONFIDENTIAL: &str = "gantry.confidential";

type Visit<'a> = &'a mut dyn FnMut(&mut String);

impl ServiceSpec {
    /// Adds to [`Self::confidential`] those of the candidates that the spec contains.
    pub fn mark_confidential(&mut self, candidates: &BTreeSet<String>) {
        if candidates.is_empty() {
            return;
        }
        let mut found: BTreeSet<String> = self.confidential.iter().cloned().collect();
        self.visit_texts(&mut |text| found.extend(candidates.get(text.as_str()).cloned()));
        // The text of a rule may be a part of what was written, such as one of a list of users.
        let mut add_if_part = |text: &mut String| {
            if candidates.iter().any(|candidate| is_part_of(text, candidate)) {
                found.insert(text.clone());
            }
        };
        for rule in &mut self.ingress {
            visit_rule(rule, &mut add_if_part);
        }
        self.confidential = Vec::from_iter(found).into();
    }

    /// Returns the spec with [`HIDDEN`] in place of its confidential texts.
    ///
    /// ```
    /// use gantry_model::spec::{ContainerSpec, HIDDEN, ServiceSpec};
    ///
    /// let command = Some(vec!["--password".to_string(), "s3cret".to_string()]);
    /// let container = ContainerSpec { command, ..ContainerSpec::default() };
    /// let mut spec = ServiceSpec { template: container.into(), ..ServiceSpec::default() };
    /// spec.mark_confidential(&["s3cret".to_string()].into());
    /// let command = spec.concealed().template.first().spec.command.clone();
    /// assert_eq!(command.unwrap_or_default(), ["--password", HIDDEN]);
    /// ```
    #[must_use]
    pub fn concealed(&self) -> Cow<'_, Self> {
        self.concealed_with(self)
    }

    /// Like [`Self::concealed`], and also hides the texts that are confidential in another spec, such as a later revision.
    #[must_use]
    pub fn concealed_with(&self, other: &Self) -> Cow<'_, Self> {
        let texts: BTreeSet<&String> = self.confidential.iter().chain(other.confidential.iter()).collect();
        if texts.is_empty() {
            return Cow::Borrowed(self);
        }
        let mut spec = self.clone();
        spec.confidential = Vec::new().into();
        spec.visit_texts(&mut |text| {
            if texts.contains(&*text) {
                HIDDEN.clone_into(text);
            }
        });
        Cow::Owned(spec)
    }

    /// Returns those of some labels, which were derived from this spec, whose values are not confidential.
    #[must_use]
    pub fn public_labels(&self, labels: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let mut public = labels.clone();
        public.retain(|_, value| !self.confidential.contains(value));
        public
    }

    /// Returns an ingress rule of the service with [`HIDDEN`] in place of its confidential texts. This spec does not know those of a
    /// rule that a rollout has retained from an earlier revision, so such a rule has all its values hidden.
    #[must_use]
    pub fn public_rule<'a>(&self, rule: &'a IngressRule) -> Cow<'a, IngressRule> {
        let is_current = self.ingress.contains(rule);
        if is_current && self.confidential.is_empty() {
            return Cow::Borrowed(rule);
        }
        let mut public = rule.clone();
        visit_rule(&mut public, &mut |text| {
            if !is_current || self.confidential.contains(text) {
                HIDDEN.clone_into(text);
            }
        });
        Cow::Owned(public)
    }

    /// Visits every text that can be confidential.
    fn visit_texts(&mut self, visit: Visit<'_>) {
        let labels = self.labels.values_mut().chain(self.template.labels.values_mut());
        labels.for_each(&mut *visit);
        for container in self.template.all_mut() {
            visit_settings(container, visit);
            visit_actions(container, visit);
        }
        for rule in &mut self.ingress {
            visit_rule(rule, visit);
        }
        if !self.volume_policies.is_empty() {
            let policies = self.volume_policies.iter_mut();
            for backup in policies.filter_map(|policy| policy.backup.as_mut()) {
                backup.before.iter_mut().chain(&mut backup.after).for_each(&mut *visit);
            }
        }
    }
}

/// Returns whether a text of a rule may be from a confidential text. A short one is in many by chance, unless it follows an operator.
fn is_part_of(text: &str, confidential: &str) -> bool {
    const BYTES_MIN: usize = 4;
    match text.len() {
        0 => false,
        1..BYTES_MIN => confidential.strip_prefix(['=', '~']) == Some(text),
        _ => confidential.contains(text),
    }
}

fn visit_settings(container: &mut Container, visit: Visit<'_>) {
    let spec = &mut container.spec;
    for variable in spec.environment.iter_mut() {
        if let EnvValue::Text(text) = &mut variable.value {
            visit(text);
        }
    }
    let words = spec.entrypoint.iter_mut().chain(&mut spec.command).flatten();
    words.chain(spec.labels.values_mut()).for_each(&mut *visit);
    for mount in &mut spec.mounts {
        if let MountKind::Volume {
            device: Some(device), ..
        } = &mut mount.kind
        {
            visit(&mut device.options);
        }
    }
    // Mutable access would allocate the default.
    if !spec.log.is_default()
        && let Some(driver) = &mut spec.log.driver
    {
        driver.options.values_mut().for_each(visit);
    }
}

fn visit_actions(container: &mut Container, visit: Visit<'_>) {
    match container.spec.healthcheck.as_mut().map(|check| &mut check.test) {
        Some(HealthTest::Exec(words)) => words.iter_mut().for_each(&mut *visit),
        Some(HealthTest::Shell(line)) => visit(line),
        Some(HealthTest::Disabled | HealthTest::Image) | None => {}
    }
    if !container.probes.is_default() {
        let probes = &mut *container.probes;
        let all = [&mut probes.startup, &mut probes.readiness, &mut probes.liveness];
        for probe in all.into_iter().flatten() {
            match &mut probe.action {
                ProbeAction::Exec(words) => words.iter_mut().for_each(&mut *visit),
                ProbeAction::Http(request) => visit_request(request, visit),
                ProbeAction::Tcp { .. } | ProbeAction::Fail(_) | ProbeAction::Grpc { .. } => {}
            }
        }
    }
    if !container.hooks.is_default() {
        let hooks = &mut *container.hooks;
        for hook in hooks.post_start.iter_mut().chain(&mut hooks.pre_stop) {
            match hook {
                Hook::Exec(exec) => {
                    let texts = exec.command.iter_mut().chain(exec.environment.values_mut());
                    texts.for_each(&mut *visit);
                }
                Hook::Http(request) => visit_request(request, visit),
                Hook::Fail(_) | Hook::Sleep(_) => {}
            }
        }
    }
}

fn visit_request(request: &mut HttpGet, visit: Visit<'_>) {
    visit(&mut request.path);
    for (_, value) in &mut request.headers {
        visit(value);
    }
}

/// The structs of a rule are destructured, so that a new field does not compile until it is classified.
fn visit_rule(rule: &mut IngressRule, visit: Visit<'_>) {
    let IngressRule {
        conditions,
        backends,
        protections,
        filters,
        host: _,
        path: _,
        is_stream: _,
        tls: _,
        sticky: _,
        timeout: _,
        request_timeout: _,
        backend_timeout: _,
        retries: _,
        body_max: _,
    } = rule;
    if !conditions.is_default() {
        let Conditions {
            headers,
            query,
            method: _,
        } = &mut **conditions;
        for condition in headers.iter_mut().chain(query) {
            visit(&mut condition.value);
        }
    }
    for backend in backends {
        visit_backend(backend, visit);
    }
    if !protections.is_default() {
        visit_protections(protections, visit);
    }
    if !filters.is_default() {
        visit_filters(filters, visit);
    }
}

fn visit_protections(protections: &mut Protections, visit: Visit<'_>) {
    let Protections {
        basic,
        forward,
        deny: _,
        allow: _,
        rate_limits: _,
        rate_limit_status: _,
    } = protections;
    if let Some(BasicAuth {
        users,
        secret: _,
        realm: _,
        user_header: _,
        strips_authorization: _,
    }) = basic
    {
        users.iter_mut().for_each(&mut *visit);
    }
    if let Some(ForwardAuth {
        url,
        sign_in,
        backend,
        method: _,
        request_headers: _,
        response_headers: _,
        relays_denial: _,
    }) = forward
    {
        std::iter::once(url).chain(sign_in).for_each(&mut *visit);
        if let Some(backend) = backend {
            visit_backend(backend, visit);
        }
    }
}

/// Hosts and paths are never hidden, and every client sees the values of `hsts` and `cors`.
fn visit_filters(filters: &mut Filters, visit: Visit<'_>) {
    let Filters {
        request_headers,
        response_headers,
        url_redirects,
        mirrors,
        fixed_response: _,
        requires_https: _,
        https_status: _,
        has_legacy_get_statuses: _,
        redirect: _,
        rewrite_host: _,
        rewrite_path: _,
        forwards_prefix: _,
        hsts: _,
        cors: _,
    } = filters;
    visit_headers(request_headers, visit);
    visit_headers(response_headers, visit);
    for redirect in url_redirects {
        visit(&mut redirect.location);
    }
    for mirror in mirrors {
        visit_backend(&mut mirror.backend, visit);
    }
}

fn visit_backend(backend: &mut WeightedBackend, visit: Visit<'_>) {
    let WeightedBackend {
        request_headers,
        response_headers,
        target: _,
        weight: _,
        protocol: _,
        tls: _,
    } = backend;
    for headers in [request_headers, response_headers] {
        if !headers.is_default() {
            visit_headers(headers, visit);
        }
    }
}

fn visit_headers(headers: &mut HeaderChanges, visit: Visit<'_>) {
    let HeaderChanges { set, add, remove: _ } = headers;
    for (_, value) in set.iter_mut().chain(add) {
        visit(value);
    }
}
