//! Rewrites the messages of the leader in the terms of Kubernetes. The leader itself already names pods as Kubernetes does.
//!
//! **Invariant:** no hint names a setting that a manifest does not have. The messages of agents are not rewritten, because they contain
//! the output of programs.

use std::borrow::Cow;

use gantry_model::ApiError;
use gantry_model::claim_volumes::claim_of;
use gantry_model::explain::Explanation;
use gantry_model::object::{Replica, Service, StopCause};
use gantry_model::phase::Phase;

/// Native phrases and their replacements.
const TERMS: [(&str, &str); 14] = [
    ("node is paused", "node is cordoned"),
    ("nodes are paused", "nodes are cordoned"),
    ("which is paused", "which is cordoned"),
    (": is paused", ": is cordoned"),
    ("gantry node activate", "kubectl uncordon"),
    ("satisfy node.labels.", "satisfy "),
    ("across node.labels.", "across "),
    ("satisfy node.hostname", "satisfy kubernetes.io/hostname"),
    ("lower the reservation", "lower the request"),
    ("raise max_skew", "raise maxSkew"),
    ("no replica of", "no pod of"),
    ("the service's placement", "the pod's placement"),
    ("quota for replicas", "quota for pods"),
    ("scale down or delete services", "scale down or delete workloads"),
];

/// A hint that contains the first text is replaced by the second, or dropped if that is empty. The first match applies.
const HINTS: [(&str, &str); 18] = [
    (
        "placement.tolerations",
        "add a toleration, or remove the taint from a node",
    ),
    (
        "placement.service_affinity",
        "change podAffinity or podAntiAffinity, or add a node",
    ),
    (
        "--label-add",
        "label a node with 'kubectl label node', or change nodeName, nodeSelector or nodeAffinity",
    ),
    (
        "make the node with the volumes",
        "make the node with the volumes available again",
    ),
    ("use separate volumes", "use separate claims"),
    (
        "per_slot",
        "give each pod its own claim with the volumeClaimTemplates of a StatefulSet",
    ),
    ("x-gantry.autoscale", "change its HorizontalPodAutoscaler"),
    ("--with-registry-auth", "if it is private, set imagePullSecrets"),
    ("in ingress mode", "use another hostPort, or add a node"),
    (
        "deploy.resources.limits",
        "set resources.limits for every container, and sizeLimit for every emptyDir in memory",
    ),
    (
        "deploy.resources.reservations",
        "set resources.requests for every container, and scale up after the rollout has completed",
    ),
    ("x-gantry", ""),
    ("endpoint_mode", ""),
    ("gantry apply", ""),
    ("gantry delete", ""),
    ("gantry explain", ""),
    ("gantry service", ""),
    ("gantry volume", ""),
];

/// Rewrites a message, in which hints follow semicolons.
pub(crate) fn message(text: &str) -> String {
    let (reason, hints) = text.split_once("; ").unwrap_or((text, ""));
    match hint(hints) {
        hints if hints.is_empty() => terms(reason),
        hints => format!("{}; {hints}", terms(reason)),
    }
}

/// Rewrites a message about a service, unless that is from a Compose file, to which the native hints apply.
pub(crate) fn about(service: &Service, text: &str) -> String {
    match service.spec.source.is_empty() {
        false => message(text),
        true => text.to_string(),
    }
}

/// Rewrites an explanation like [`about`].
pub(crate) fn explanation(service: &Service, why: &Explanation) -> String {
    match service.spec.source.is_empty() {
        false => with_hint(terms(&why.summary), &why.hint),
        true => why.to_string(),
    }
}

/// Rewrites an error about the object `name`, which the status already names.
pub(crate) fn error(name: &str, error: &ApiError) -> String {
    let service = error
        .object
        .strip_prefix("service ")
        .and_then(|own| own.split_once('/'));
    let text = if error.object.is_empty() || service.is_some_and(|(_, own)| own == name) {
        terms(&error.reason)
    } else {
        terms(&format!("{}: {}", error.object, error.reason))
    };
    with_hint(text, &error.hint)
}

/// Returns why the leader has stopped a replica. It is empty if the leader has not.
pub(crate) fn stop_reason(replica: &Replica) -> String {
    let reason = replica.desired_reason.to_string();
    match reason.split_once(" (priority ") {
        // The native priority is not the value of the PriorityClass.
        Some((by, _)) if replica.desired_reason.is(StopCause::Preempted) => format!("{by}, whose priority is higher"),
        _ if replica.desired_reason.is(StopCause::ServiceDeleted) => "deleted".to_string(),
        _ => terms(&reason),
    }
}

/// Returns the message of a replica's phase, with the reason for a stop, which the agent does not know.
pub(crate) fn outcome(replica: &Replica) -> String {
    let how = replica.observed.message.as_str();
    match replica.observed.phase {
        Phase::Stopped if how.is_empty() => stop_reason(replica),
        Phase::Stopped if !replica.desired_reason.is_empty() => format!("{} ({how})", stop_reason(replica)),
        _ => how.to_string(),
    }
}

fn with_hint(text: String, native: &str) -> String {
    match hint(native) {
        hint if hint.is_empty() => text,
        hint => format!("{text} ({hint})"),
    }
}

fn hint(text: &str) -> String {
    let clauses = text.split("; ").map(|clause| {
        let known = HINTS.iter().find(|(native, _)| clause.contains(native));
        known.map_or(clause, |(_, replacement)| *replacement)
    });
    terms(&Vec::from_iter(clauses.filter(|clause| !clause.is_empty())).join("; "))
}

/// Replaces native phrases, and the names of volumes by those of their claims.
fn terms(text: &str) -> String {
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !"._-".contains(letter);
    let words = text.split_inclusive(is_separator).map(|piece| {
        let word = piece.trim_end_matches(is_separator);
        match claim_of(word) {
            Some((_, claim)) => Cow::Owned(format!("claim {claim}{}", &piece[word.len()..])),
            None => Cow::Borrowed(piece),
        }
    });
    let replace = |text: String, (native, term): &(&str, &str)| match text.contains(native) {
        true => text.replace(native, term),
        false => text,
    };
    TERMS.iter().fold(words.collect(), replace)
}
