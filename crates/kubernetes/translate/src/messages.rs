//! Renders typed reasons in the words of Kubernetes. A text without such a reason is the same in every API.
//!
//! **Invariant:** no hint names a setting that a manifest does not have.

use gantry_model::explain::{Blocker, Explanation, Filter, NodeRejection, WaitReason};
use gantry_model::object::{Replica, StopCause};
use gantry_model::phase::Phase;
use gantry_model::spec::{ConstraintKey, ConstraintOp, ServiceSpec};
use gantry_model::{ApiError, Cause, Warning};

/// Renders why a pod has no node.
pub(crate) fn explanation(why: &Explanation, spec: &ServiceSpec) -> String {
    // A node selector or the choice of given nodes is to blame only if nothing else fails on the nodes that it allows.
    let mut others = why
        .rejections
        .iter()
        .filter(|rejection| !matches!(rejection.filter, Filter::Constraint | Filter::Isolation));
    let filter = others
        .next()
        .or(why.rejections.first())
        .map(|rejection| rejection.filter);
    let rejections = Vec::from_iter(why.rejections.iter().map(rejection)).join(", ");
    match &why.reason {
        Some(WaitReason::Unschedulable) if filter.is_some() => {
            let nodes: u32 = why.rejections.iter().map(|rejection| rejection.count).sum();
            let missing = missing_node(why, spec);
            let missing = missing.map(|node| format!("no node is named {node}: correct the name, or join that node"));
            let hint = missing
                .as_deref()
                .or_else(|| filter.and_then(scheduling_hint))
                .unwrap_or(&why.hint);
            if spec.placement.gang.is_some() {
                // The pod may fit by itself, so the rejections alone would mislead.
                return with_hint(why.summary.clone(), hint);
            }
            with_hint(format!("0/{nodes} nodes are available: {rejections}."), hint)
        }
        Some(WaitReason::Pinned { node, data }) => {
            let hint = match filter {
                Some(Filter::Availability) => format!("run `kubectl uncordon {node}`"),
                Some(Filter::Isolation) => {
                    format!("ask a cluster admin to let the namespace use {node}, or to move the volume")
                }
                Some(Filter::Ready) => format!("start node {node} again"),
                Some(Filter::DiskUnwritable | Filter::NetworkUnavailable) => {
                    format!("run `kubectl describe node {node}` for the cause")
                }
                _ => format!("free up resources on {node}, or relax the pod's placement rules"),
            };
            format!("waiting for node {node}, which has {data}: {rejections}. ({hint})")
        }
        Some(WaitReason::Image(Blocker::Failed)) => with_hint(
            why.summary.clone(),
            "check the image name; if the image is private, set imagePullSecrets",
        ),
        _ => why.to_string(),
    }
}

/// Returns the node name that is a pod's only constraint, if every node fails that constraint.
fn missing_node<'a>(why: &Explanation, spec: &'a ServiceSpec) -> Option<&'a str> {
    let [only] = spec.placement.constraints.as_slice() else {
        return None;
    };
    let is_name = only.key == ConstraintKey::Hostname
        && matches!(
            only.op,
            ConstraintOp::Equal | ConstraintOp::In | ConstraintOp::InExactly
        )
        && only.values().count() == 1;
    let is_cause = spec.placement.alternatives.is_empty()
        && why
            .rejections
            .iter()
            .all(|rejection| rejection.filter == Filter::Constraint);
    (is_name && is_cause).then_some(only.value.as_str())
}

/// Uses the words of kube-scheduler where it has the filter.
fn rejection(rejection: &NodeRejection) -> String {
    let NodeRejection { count, reason, .. } = rejection;
    let text = match rejection.filter {
        Filter::Availability => "node(s) were unschedulable",
        Filter::Isolation => return format!("{count} node(s) were closed to the namespace ({reason})"),
        Filter::Constraint => "node(s) didn't match Pod's node affinity/selector",
        Filter::ServiceAffinity => "node(s) didn't match pod affinity/anti-affinity rules",
        Filter::Spread => "node(s) didn't match pod topology spread constraints",
        Filter::Volume => "node(s) had volume node affinity conflict",
        Filter::Ready => "node(s) were not ready",
        Filter::Taint => return format!("{count} node(s) had untolerated taint ({reason})"),
        Filter::HostPort => {
            return format!("{count} node(s) didn't have free ports for the requested pod ports ({reason})");
        }
        Filter::Cpu | Filter::Memory => return format!("{count} Insufficient {} ({reason})", rejection.filter),
        _ => return format!("{count} node(s): {reason}"),
    };
    format!("{count} {text}")
}

/// Returns the hint for a filter, unless the native one applies.
const fn scheduling_hint(filter: Filter) -> Option<&'static str> {
    Some(match filter {
        Filter::Availability => "run `kubectl uncordon NODE`, or add a node",
        Filter::Constraint => {
            "label a node with `kubectl label node`, or change nodeName, nodeSelector or nodeAffinity"
        }
        Filter::Taint => "add a toleration, or remove the taint from a node",
        Filter::ServiceAffinity => "change podAffinity or podAntiAffinity, or add a node",
        Filter::Spread => "free up resources in the domains with fewer pods, or raise maxSkew",
        Filter::Volume => "make the node with the volumes available again",
        Filter::HostPort => "use another hostPort, or add a node",
        Filter::Cpu | Filter::Memory => "lower the request, free up resources, or add a node",
        _ => return None,
    })
}

/// Returns the hint for a cause, unless the native one applies. It is empty if a manifest offers no remedy.
const fn remedy(cause: &Cause) -> Option<&'static str> {
    Some(match cause {
        Cause::VersionTooOld
        | Cause::Overloaded
        | Cause::Quota
        | Cause::LostIdentity
        | Cause::StreamBroken
        | Cause::Setting(_)
        | Cause::StartFailed(_)
        | Cause::DockerfileLine(_) => return None,
        Cause::Autoscaled => "change its HorizontalPodAutoscaler",
        Cause::LimitRequired => "set it in the resources of every container",
        Cause::SharedVolume => "use separate claims, such as those from the volumeClaimTemplates of a StatefulSet",
        Cause::LocalData => "",
        Cause::Taken => "choose another one",
        Cause::NoAddress => {
            "add a pool with `gantry cluster update --add-service-pool CIDR`, or use a headless Service"
        }
    })
}

/// Renders an error about the object `name`, which the status already names.
pub(crate) fn error(name: &str, error: &ApiError) -> String {
    let details = &error.details;
    let reason = error.reason.clone();
    let is_named = details
        .reference
        .as_ref()
        .is_some_and(|object| object.service_name() == Some(name));
    let text = match is_named || error.object.is_empty() {
        true => reason,
        false => format!("{}: {reason}", error.object),
    };
    // The hints of the native validation name native fields.
    let native = if details.fields.is_empty() {
        error.hint.as_str()
    } else {
        ""
    };
    with_hint(text, details.cause.as_ref().and_then(remedy).unwrap_or(native))
}

/// Renders a warning about a write.
pub(crate) fn warning(warning: &Warning) -> String {
    let hint = warning
        .remedy
        .as_ref()
        .map(|(cause, native)| remedy(cause).unwrap_or(native));
    with_hint(warning.reason.clone(), hint.unwrap_or_default())
}

/// Renders why the leader has stopped a replica. It is empty if the leader has not.
pub(crate) fn stop_reason(replica: &Replica) -> String {
    let reason = &replica.desired_reason;
    match reason.preempted_by() {
        // The native priority is not the value of the PriorityClass.
        Some(by) => format!("preempted by {}, whose priority is higher", by.qualified_name()),
        None if reason.is(StopCause::ServiceDeleted) => "deleted".to_string(),
        None => reason.to_string(),
    }
}

/// Renders the message of a replica's phase, with the reason for a stop, which the agent does not know.
pub(crate) fn outcome(replica: &Replica) -> String {
    let how = replica.observed.message.as_str();
    match replica.observed.phase {
        Phase::Stopped if !replica.desired_reason.is_empty() => with_hint(stop_reason(replica), how),
        _ => how.to_string(),
    }
}

/// Appends a hint in parentheses, unless it is empty.
pub(crate) fn with_hint(text: String, hint: &str) -> String {
    if hint.is_empty() {
        text
    } else {
        format!("{text} ({hint})")
    }
}
