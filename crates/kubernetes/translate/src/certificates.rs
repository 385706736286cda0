//! CertificateSigningRequests, which the cluster or an external signer such as cert-manager fulfils. See `docs/reference/kubernetes/access.md`.

mod client_signer;

use gantry_kube_objects::json::{format_time, parse_time};
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::{DurationMs, Timestamp};
use serde_json::{Value, json};

use crate::{Handler, Put, Write, document};

const GROUP: &str = "certificates.k8s.io";

/// The signers of the kubelet's certificates. An agent gets its own when it joins.
const KUBELET_SIGNERS: [&str; 2] = [
    "kubernetes.io/kube-apiserver-client-kubelet",
    "kubernetes.io/kubelet-serving",
];

/// How long a request is kept after its outcome, and without one, as in kube-controller-manager.
const RETENTION_FINISHED: DurationMs = DurationMs::secs(3600);
const RETENTION_PENDING: DurationMs = DurationMs::secs(24 * 3600);

/// The handler of CertificateSigningRequests.
pub(crate) struct SigningRequests;

impl Handler for SigningRequests {
    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put {
            resource,
            subresource,
            old,
            new,
        } = put;
        let mut stored = new.clone();
        let Some(old) = old else {
            let caller = write.principal;
            // Approvers rely on these fields, so the client's values do not count.
            stored.set("spec.username", caller.name.as_str());
            stored.set("spec.groups", caller.groups.clone());
            stored.remove_at("spec.uid");
            stored.remove_at("spec.extra");
            return document::put(write, resource, &stored);
        };
        match subresource {
            "approval" => authorize(write, resource, "approve", new)?,
            "status" if old.at("status") != new.at("status") => authorize(write, resource, "sign", new)?,
            _ => {}
        }
        let mut conditions = new.items("status.conditions").to_vec();
        let is_due = has_condition(new, "Approved") && !has_outcome(new);
        let failure = match new.text("spec.signerName") {
            client_signer::NAME if is_due => match client_signer::sign(write, resource, new)? {
                Ok(certificate) => {
                    stored.set("status.certificate", certificate);
                    None
                }
                Err(error) => Some(("SignerValidationFailure", error.to_string())),
            },
            signer if is_due && KUBELET_SIGNERS.contains(&signer) => Some((
                "SignerNotImplemented",
                "a node gets its certificate when its agent joins".to_string(),
            )),
            _ => None,
        };
        if let Some((reason, message)) = failure {
            write.warn(message.as_str());
            conditions.push(json!({"type": "Failed", "status": "True", "reason": reason, "message": message}));
        }
        let now = format_time(write.env.now().millis());
        for condition in &mut conditions {
            let mut earlier = old.items("status.conditions").iter();
            let same = earlier.find(|earlier| {
                ["type", "status"]
                    .iter()
                    .all(|field| earlier[field] == condition[field])
            });
            let since = same.map_or(now.as_str(), |same| same.text("lastTransitionTime"));
            condition.set_default("lastUpdateTime", now.as_str());
            condition.set_default("lastTransitionTime", since);
        }
        stored.set_or_omit("status.conditions", conditions);
        document::put(write, resource, &stored)
    }
}

/// Checks that the caller has a verb on the signer of a request, or on all signers of its domain.
fn authorize(write: &Write<'_>, resource: &ResourceType, verb: &str, request: &Value) -> Result<(), Status> {
    let signer = request.text("spec.signerName");
    let domain = signer.split('/').next().unwrap_or_default();
    let allows = |name: &str| write.allows(verb, (GROUP, "signers"), "", name);
    if allows(signer) || allows(&format!("{domain}/*")) {
        return Ok(());
    }
    let why = format!("user not permitted to {verb} requests with signerName {signer:?}");
    Err(Status::forbidden(resource, request.text("metadata.name"), why))
}

fn has_condition(request: &Value, kind: &str) -> bool {
    let mut conditions = request.items("status.conditions").iter();
    conditions.any(|condition| condition.text("type") == kind)
}

fn has_outcome(request: &Value) -> bool {
    request.has("status.certificate") || has_condition(request, "Denied") || has_condition(request, "Failed")
}

/// Whether a request has been kept for long enough.
pub(crate) fn is_expired(request: &Value, now: Timestamp) -> bool {
    let conditions = request.items("status.conditions").iter();
    let times = conditions.map(|condition| condition.text("lastUpdateTime"));
    let latest = times
        .chain([request.text("metadata.creationTimestamp")])
        .filter_map(parse_time)
        .max();
    let retention = if has_outcome(request) {
        RETENTION_FINISHED
    } else {
        RETENTION_PENDING
    };
    latest.is_some_and(|latest| now > Timestamp(latest).after(retention))
}
