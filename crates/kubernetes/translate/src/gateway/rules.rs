//! Expands the rules of a route into native ones, of which each has one host and one match.

use std::collections::BTreeSet;

use gantry_kube_objects::Json;
use gantry_model::limits::truncate;
use gantry_model::spec::{FixedResponse, HostPattern, IngressRule};
use serde_json::Value;

use super::backends::Backends;
use super::rule_error::RuleError;
use super::subject::Type;
use super::{filters, matches};

/// Maximum size of the expanded backends and filters of a route as JSON, in bytes.
const ACTIONS_BYTES_MAX: usize = 1 << 20;

/// Maximum length of the reason in a rule that is not served, in bytes. Each of its hosts and matches repeats it.
const REASON_BYTES_MAX: usize = 256;

/// The fields of the experimental channel that only tune a rule.
const IGNORED_FIELDS: [&str; 2] = ["retry", "sessionPersistence"];

/// Checks native rules as admission will.
pub(super) type Validate<'a> = &'a dyn Fn(&[IngressRule]) -> Result<(), RuleError>;

/// The translated rules of a route.
#[derive(Default)]
pub(super) struct Rules {
    /// Each with the index of the rule that it comes from.
    pub(super) native: Vec<(usize, IngressRule)>,
    /// Describes each rule or match that is not carried out.
    pub(super) dropped: Vec<String>,
    pub(super) ignored: Vec<String>,
    pub(super) warnings: BTreeSet<String>,
    /// Whether any rule is carried out.
    pub(super) is_served: bool,
    bytes: usize,
}

impl Rules {
    pub(super) fn translate(
        kind: Type,
        spec: &Value,
        hosts: &[HostPattern],
        backends: &mut Backends<'_, '_>,
        validate: Validate<'_>,
    ) -> Self {
        let mut rules = Self::default();
        for (index, written) in or_default(spec.items("rules")).iter().enumerate() {
            let matching = rules.matches(kind, index, written);
            let action = filters::translate(kind, written, backends);
            let action = action.and_then(|action| rules.reserve(action, matching.len() * hosts.len()));
            let checked = |action: IngressRule| {
                let native = Vec::from_iter(matching.iter().map(|matching| IngressRule {
                    path: matching.path.clone(),
                    conditions: matching.conditions.clone(),
                    ..action.clone()
                }));
                validate(&native).map(|()| native)
            };
            let native = match action.and_then(checked) {
                _ if matching.is_empty() => continue,
                Ok(native) => {
                    rules.is_served = true;
                    native
                }
                Err(why) => {
                    rules.dropped.push(format!("spec.rules[{index}]: {why}"));
                    checked(refusal(kind, &why.to_string())).unwrap_or_default()
                }
            };
            for rule in native {
                let describe = |(warning, remedy): (String, &str)| format!("spec.rules[{index}]: {warning}: {remedy}");
                rules.warnings.extend(rule.warnings().into_iter().map(describe));
                let for_host = |host: &HostPattern| IngressRule {
                    host: host.clone(),
                    ..rule.clone()
                };
                rules.native.extend(hosts.iter().map(|host| (index, for_host(host))));
            }
            let ignored = IGNORED_FIELDS.iter().filter(|field| written.has(field));
            rules
                .ignored
                .extend(ignored.map(|field| format!("spec.rules[{index}].{field}")));
        }
        rules
    }

    /// Returns a rule without backends for each valid match.
    fn matches(&mut self, kind: Type, index: usize, written: &Value) -> Vec<IngressRule> {
        let mut matching = Vec::new();
        for (position, entry) in or_default(written.items("matches")).iter().enumerate() {
            match matches::translate(kind, entry) {
                Ok(rule) => matching.push(rule),
                Err(why) => self
                    .dropped
                    .push(format!("spec.rules[{index}].matches[{position}]: {why}")),
            }
        }
        matching
    }

    /// Counts the copies of a rule against the route's size before they are made.
    fn reserve(&mut self, action: IngressRule, copies: usize) -> Result<IngressRule, RuleError> {
        let bytes = self.bytes + copies * serde_json::to_vec(&action).map_or(0, |json| json.len());
        if bytes > ACTIONS_BYTES_MAX {
            return Err(RuleError::RouteTooLarge);
        }
        self.bytes = bytes;
        Ok(action)
    }
}

/// A route without rules has one with the defaults, and a rule without matches one for all requests.
fn or_default(items: &[Value]) -> &[Value] {
    static DEFAULT: [Value; 1] = [Value::Null];
    if items.is_empty() { &DEFAULT } else { items }
}

fn refusal(kind: Type, why: &str) -> IngressRule {
    let mut rule = filters::empty_rule(kind);
    rule.filters.fixed_response = Some(FixedResponse {
        status: 500,
        reason: truncate(why, REASON_BYTES_MAX).to_string(),
    });
    rule
}
