//! Hides the confidential texts of a spec from those who may only view it.
//!
//! Out of scope: names, images, ports, hosts and paths. They identify things throughout the cluster, and are never hidden.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::{Container, EnvValue, HealthTest, Hook, HttpGet, MountKind, ProbeAction, ServiceSpec};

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

    /// Visits every text that can be confidential.
    fn visit_texts(&mut self, visit: Visit<'_>) {
        let labels = self.labels.values_mut().chain(self.template.labels.values_mut());
        labels.for_each(&mut *visit);
        for container in self.template.all_mut() {
            visit_settings(container, visit);
            visit_actions(container, visit);
        }
        if !self.volume_policies.is_empty() {
            let policies = self.volume_policies.iter_mut();
            for backup in policies.filter_map(|policy| policy.backup.as_mut()) {
                backup.before.iter_mut().chain(&mut backup.after).for_each(&mut *visit);
            }
        }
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
