//! Status conditions, and how they are merged with what a status has.
//!
//! **Invariant:** merging keeps the entries of others and the order of all, so that two controllers do not rewrite each other's status.

use std::collections::BTreeSet;
use std::fmt::Display;

use gantry_kube_objects::Json;
use gantry_kube_objects::json::format_time;
use gantry_model::Timestamp;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use serde_json::{Value, json};

use super::subject::CONTROLLER;

pub(super) const ACCEPTED: &str = "Accepted";
pub(super) const PROGRAMMED: &str = "Programmed";
pub(super) const RESOLVED_REFS: &str = "ResolvedRefs";
pub(super) const CONFLICTED: &str = "Conflicted";
pub(super) const PARTIALLY_INVALID: &str = "PartiallyInvalid";
pub(super) const INSECURE_VALIDATION: &str = "InsecureFrontendValidationMode";
/// An older route gets the traffic of a rule. The API has no condition for that.
pub(super) const OVERRIDDEN: &str = "gantry.io/Overridden";

const OWN_TYPES: [&str; 7] = [
    ACCEPTED,
    PROGRAMMED,
    RESOLVED_REFS,
    CONFLICTED,
    PARTIALLY_INVALID,
    INSECURE_VALIDATION,
    OVERRIDDEN,
];

/// Why something is not carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl Failure {
    pub(super) fn new(reason: &'static str, message: impl Display) -> Self {
        let message = truncate(&message.to_string(), MESSAGE_BYTES_MAX).to_string();
        Self { reason, message }
    }
}

/// A condition without its generation and time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Condition {
    kind: &'static str,
    status: &'static str,
    cause: Failure,
}

impl Condition {
    /// Returns a condition that is true, with its type as the reason, unless there is a failure.
    pub(super) fn unless(kind: &'static str, failure: Option<&Failure>) -> Self {
        match failure {
            Some(failure) => Self {
                kind,
                status: "False",
                cause: failure.clone(),
            },
            None => Self::raised(kind, Failure::new(kind, "")),
        }
    }

    /// Returns a true condition.
    pub(super) const fn raised(kind: &'static str, cause: Failure) -> Self {
        let status = "True";
        Self { kind, status, cause }
    }

    pub(super) fn pending(kind: &'static str, message: &str) -> Self {
        Self {
            kind,
            status: "Unknown",
            cause: Failure::new("Pending", message),
        }
    }

    /// Adds warnings about a route's rules to the message of a true condition.
    pub(super) fn warning(mut self, warnings: &BTreeSet<String>) -> Self {
        if self.status == "True" && !warnings.is_empty() {
            let earlier = Some(self.cause.message.as_str()).filter(|message| !message.is_empty());
            let all = Vec::from_iter(earlier.into_iter().chain(warnings.iter().map(String::as_str)));
            self.cause = Failure::new(self.cause.reason, all.join("; "));
        }
        self
    }

    /// Names the fields that have no effect in the message of a condition that has none.
    pub(super) fn ignoring(mut self, fields: &[String]) -> Self {
        if self.cause.message.is_empty() && !fields.is_empty() {
            let message = format!("these fields have no effect: {}", fields.join(", "));
            self.cause = Failure::new(self.cause.reason, message);
        }
        self
    }
}

/// The generation that conditions describe, and the time of those that change.
pub(super) struct Stamp {
    pub(super) generation: i64,
    pub(super) now: Timestamp,
}

impl Stamp {
    /// Returns the `conditions` of `old` with the controller's own replaced.
    pub(super) fn conditions(&self, old: &Value, conditions: &[Condition]) -> Vec<Value> {
        let old = old.items("conditions");
        let render = |condition: &Condition| {
            let same = old
                .iter()
                .find(|old| old.text("type") == condition.kind && old.text("status") == condition.status);
            let since = same.and_then(|same| same.at("lastTransitionTime").as_str());
            json!({
                "type": condition.kind,
                "status": condition.status,
                "observedGeneration": self.generation,
                "lastTransitionTime": since.map_or_else(|| format_time(self.now.0), str::to_string),
                "reason": condition.cause.reason,
                "message": condition.cause.message,
            })
        };
        let is_own = |condition: &Value| OWN_TYPES.contains(&condition.text("type"));
        merge(old, is_own, "type", conditions.iter().map(render).collect())
    }

    /// Returns the parents of a route or the ancestors of a policy with the controller's own replaced. `field` holds an entry's reference.
    pub(super) fn entries(&self, old: &[Value], field: &str, entries: &[(Value, Vec<Condition>)]) -> Vec<Value> {
        let is_own = |entry: &Value| entry.text("controllerName") == CONTROLLER;
        let render = |(reference, conditions): &(Value, Vec<Condition>)| {
            let same = old.iter().find(|old| is_own(old) && old.at(field) == reference);
            let conditions = self.conditions(same.unwrap_or(&Value::Null), conditions);
            json!({field: reference, "controllerName": CONTROLLER, "conditions": conditions})
        };
        merge(old, is_own, field, entries.iter().map(render).collect())
    }
}

fn merge(old: &[Value], is_own: impl Fn(&Value) -> bool, key: &str, mut own: Vec<Value>) -> Vec<Value> {
    let mut merged = Vec::new();
    for entry in old {
        if !is_own(entry) {
            merged.push(entry.clone());
        } else if let Some(position) = own.iter().position(|new| new.at(key) == entry.at(key)) {
            merged.push(own.remove(position));
        }
    }
    merged.extend(own);
    merged
}
