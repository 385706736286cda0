//! Canary Ingresses, which divert some requests from the Ingress of their namespace that has the same host and path.
//!
//! **Invariant:** a canary has no route. Its backends join the rules of the main Ingress, whose protections therefore apply to them.

use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType};
use gantry_model::resource::Spec;
use gantry_model::spec::{BACKEND_WEIGHT_MAX, IngressRule, RegexScope, ValueMatch, WeightedBackend, compile_regex};
use gantry_state::State;
use serde_json::Value;

use super::annotations::{Annotations, PREFIX, boolean};
use super::unread;
use crate::document;

const KEY: &str = "nginx.ingress.kubernetes.io/canary";

/// The requests that a canary Ingress asks for.
pub(super) struct Canary<'a> {
    ingress: &'a Value,
    /// Headers in order of precedence, each with whether it selects the canary or the main backend.
    selectors: Vec<(ValueMatch, bool)>,
    weight: u32,
    weight_total: u32,
}

pub(crate) fn is_canary(ingress: &Value) -> bool {
    boolean(ingress["metadata"]["annotations"][KEY].text("").trim()) == Some(true)
}

/// Returns the canaries of a namespace, without parsing the documents of most other Ingresses.
pub(super) fn all(state: &State, namespace: &str) -> Vec<Value> {
    let resource = ResourceType::named(KubeKind::Ingress);
    let entries = document::list(state, resource, Some(namespace));
    let stored = entries.iter().filter_map(|entry| document::source(state, entry));
    let likely = stored.filter(|stored| match &stored.spec {
        Spec::Generic(generic) => std::str::from_utf8(&generic.body.0).is_ok_and(|text| text.contains(KEY)),
        _ => false,
    });
    let parsed = likely.map(|stored| document::value_of(resource, stored));
    parsed.filter(is_canary).collect()
}

/// Returns the Ingresses from which a canary diverts requests.
pub(super) fn mains(state: &State, canary: &Value) -> Vec<Value> {
    let mut all = document::read_all(state, KubeKind::Ingress, Some(canary.text("metadata.namespace")));
    all.retain(|other| !is_canary(other) && shares_path(canary, other));
    all
}

pub(super) fn shares_path(canary: &Value, main: &Value) -> bool {
    paths(main).any(|(rule, path)| backend(canary, rule, path).is_some())
}

/// Iterates over the paths of an Ingress, each with its rule.
fn paths(ingress: &Value) -> impl Iterator<Item = (&Value, &Value)> {
    let rules = ingress.items("spec.rules").iter();
    rules.flat_map(|rule| rule.items("http.paths").iter().map(move |path| (rule, path)))
}

fn backend<'a>(canary: &'a Value, rule: &Value, path: &Value) -> Option<&'a Value> {
    let (_, found) = paths(canary).find(|(own_rule, own)| {
        own_rule["host"] == rule["host"] && own["path"] == path["path"] && own["pathType"] == path["pathType"]
    })?;
    Some(&found["backend"])
}

/// Validates a canary, and returns the warnings.
pub(super) fn check(state: &State, ingress: &Value) -> Result<Vec<String>, FieldError> {
    Canary::read(ingress)?;
    let mains = mains(state, ingress);
    let mut warnings = Vec::new();
    if mains.is_empty() || ingress.has("spec.defaultBackend") {
        let warning =
            "spec: a canary only gets requests for a host, path and pathType that another Ingress of its namespace has";
        warnings.push(warning.to_string());
    }
    for (key, value) in ingress.string_map("metadata.annotations") {
        let is_inherited = mains.iter().any(|main| main["metadata"]["annotations"][&key] == value);
        if !key.starts_with(PREFIX) && !is_inherited && !mains.is_empty() {
            warnings.extend(unread::check(&key, &value)?);
        }
        if key.starts_with(PREFIX) && !key.starts_with(KEY) && !is_inherited {
            // Helm may create the canary first.
            let is_missing = mains.iter().any(|main| main["metadata"]["annotations"][&key].is_null());
            if is_missing && unread::check(&key, &value).is_err() {
                let reason = "a canary has the protections of the main Ingress: set it there";
                return Err(FieldError::forbidden(format!("metadata.annotations[{key}]"), reason));
            }
            warnings.push(format!(
                "metadata.annotations[{key}]: has no effect on a canary: set it on the main Ingress"
            ));
        }
    }
    Ok(warnings)
}

impl<'a> Canary<'a> {
    pub(super) fn read(ingress: &'a Value) -> Result<Self, FieldError> {
        let mut annotations = Annotations::of(ingress);
        let mut selectors = Vec::new();
        let mut select = |name: &str, value: String, is_regex: bool, is_canary: bool| {
            let name = name.to_ascii_lowercase();
            selectors.push((ValueMatch { name, value, is_regex }, is_canary));
        };
        let choices = [("always", true), ("never", false)];
        if let Some(header) = annotations.text("canary-by-header") {
            let pattern = annotations.read("canary-by-header-pattern", |text| {
                compile_regex(text, RegexScope::Anywhere).map(|_| format!(".*(?:{text}).*"))
            })?;
            if let Some(value) = annotations.text("canary-by-header-value") {
                select(header, value.to_string(), false, true);
            } else if let Some(pattern) = pattern {
                select(header, pattern, true, true);
            } else {
                for (value, is_canary) in choices {
                    select(header, value.to_string(), false, is_canary);
                }
            }
        }
        if let Some(cookie) = annotations.text("canary-by-cookie") {
            let escape = |byte: u8| match byte.is_ascii_alphanumeric() {
                true => char::from(byte).to_string(),
                false => format!(r"\x{byte:02x}"),
            };
            let cookie: String = cookie.bytes().map(escape).collect();
            for (value, is_canary) in choices {
                select("cookie", format!("(?:.*; *)?{cookie}={value}(?:;.*)?"), true, is_canary);
            }
        }
        let weight_total = annotations.number::<u32>("canary-weight-total")?.unwrap_or(0).max(100);
        if weight_total > BACKEND_WEIGHT_MAX {
            return Err(annotations.invalid("canary-weight-total", format!("must be at most {BACKEND_WEIGHT_MAX}")));
        }
        Ok(Self {
            ingress,
            selectors,
            weight: annotations
                .number::<u32>("canary-weight")?
                .unwrap_or(0)
                .min(weight_total),
            weight_total,
        })
    }

    /// Returns its backend for a rule and path of the main Ingress.
    pub(super) fn backend(&self, rule: &Value, path: &Value) -> Option<&'a Value> {
        backend(self.ingress, rule, path)
    }

    /// Returns the rules that replace one of the main Ingress.
    pub(super) fn split(&self, mut main: IngressRule, canary: &WeightedBackend) -> Vec<IngressRule> {
        let mut rules = Vec::new();
        for (selector, is_canary) in &self.selectors {
            let mut rule = main.clone();
            rule.conditions.headers.push(selector.clone());
            if *is_canary {
                rule.backends = vec![canary.clone()];
            }
            rules.push(rule);
        }
        if self.weight > 0 {
            for backend in &mut main.backends {
                backend.weight = self.weight_total - self.weight;
            }
            main.backends.push(WeightedBackend {
                weight: self.weight,
                ..canary.clone()
            });
        }
        rules.push(main);
        rules
    }
}
