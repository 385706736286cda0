//! The `AdmissionReview` that a webhook is sent, and its response.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::{Attributes, Operation, Webhook, selects};
use crate::custom::{ExpressionError, conversion};
use crate::kind::KubeKind;
use crate::normalize::normalize;
use crate::schema::Schemas;
use crate::types::split_api_version;
use crate::{Json, ResourceType, Status, convert, decode, defaults, patch};

/// The reasons of a denial that clients branch on. Any other is only shown.
const REASONS: [&str; 7] = [
    "AlreadyExists",
    "BadRequest",
    "Conflict",
    "Forbidden",
    "InternalError",
    "Invalid",
    "NotFound",
];

/// Why a body is not the response of an admission webhook to a [`Review`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResponseError {
    /// The body is not JSON.
    #[error(transparent)]
    Undecodable(Status),
    /// The review has no `response`.
    #[error("webhook response was absent")]
    Absent,
    /// A field does not repeat that of the request.
    #[error("expected {field}=\"{expected}\", got \"{found:.64}\"")]
    Mismatch {
        /// The path of the field.
        field: &'static str,
        /// The value in the request.
        expected: String,
        /// The value in the response.
        found: String,
    },
    /// The patch is not declared as a JSON patch.
    #[error("a patch requires response.patchType=\"JSONPatch\"")]
    PatchType,
    /// The patch is not base64.
    #[error("response.patch: {0}")]
    PatchEncoding(base64::DecodeError),
    /// A validating webhook has returned a patch.
    #[error("validating webhook may not return response.patch")]
    UnexpectedPatch,
}

/// One call of a webhook.
#[derive(Debug)]
pub struct Review<'a> {
    webhook: &'a Webhook,
    attributes: &'a Attributes<'a>,
    /// The version of the type that the webhook asks for.
    resource: ResourceType,
    /// The body of the call.
    pub document: Value,
}

/// A valid response of a webhook.
#[derive(Debug)]
pub struct Response {
    /// Warnings for the client.
    pub warnings: Vec<String>,
    /// Keys and values for the audit record.
    pub annotations: Vec<(String, String)>,
    /// The object in the requested version if the webhook has patched it, or the error for the client.
    pub verdict: Result<Option<Value>, Status>,
}

impl<'a> Review<'a> {
    /// Returns the call for a request, if the webhook applies to it. `old` and `new` are in the requested version, or null.
    ///
    /// # Errors
    /// Fails if no match condition is false and one cannot be evaluated.
    pub fn new(
        webhook: &'a Webhook,
        attributes: &'a Attributes<'a>,
        old: &Value,
        new: &Value,
        uid: &str,
    ) -> Result<Option<Self>, ExpressionError> {
        let resource = webhook.matching_type(&attributes.action());
        let Some(resource) = resource.filter(|_| selects(&webhook.spec, attributes, old, new)) else {
            return Ok(None);
        };
        let mut request = describe(attributes, &resource, old, new);
        request.set("uid", uid);
        if !webhook.conditions_hold(&request, &attributes.authorizer)? {
            return Ok(None);
        }
        let mut versions = webhook
            .spec
            .items("admissionReviewVersions")
            .iter()
            .map(|version| version.text(""));
        let version = versions
            .find(|version| ["v1", "v1beta1"].contains(version))
            .unwrap_or("v1");
        let mut document = json!({"kind": "AdmissionReview", "apiVersion": format!("admission.k8s.io/{version}")});
        document.set("request", request);
        Ok(Some(Self {
            webhook,
            attributes,
            resource,
            document,
        }))
    }

    /// Interprets the body of the response.
    ///
    /// # Errors
    /// Fails if it is not a response to this call. The failure policy applies to that.
    pub fn read(&self, body: &[u8]) -> Result<Response, ResponseError> {
        let review = decode::json(body).map_err(ResponseError::Undecodable)?.value;
        let response = review.at("response");
        if !response.is_object() {
            return Err(ResponseError::Absent);
        }
        // Version v1beta1 requires none of these.
        if self.document["apiVersion"] == "admission.k8s.io/v1" {
            for (field, sent) in [
                ("apiVersion", "apiVersion"),
                ("kind", "kind"),
                ("response.uid", "request.uid"),
            ] {
                let found = review.text(field);
                let expected = self.document.text(sent);
                if found != expected {
                    return Err(ResponseError::Mismatch {
                        field,
                        expected: expected.to_string(),
                        found: found.to_string(),
                    });
                }
            }
            if !response.text("patch").is_empty() && response.text("patchType") != "JSONPatch" {
                return Err(ResponseError::PatchType);
            }
        }
        let patch = BASE64_STANDARD.decode(response.text("patch"));
        let patch = patch.map_err(ResponseError::PatchEncoding)?;
        if !patch.is_empty() && !self.webhook.is_mutating {
            return Err(ResponseError::UnexpectedPatch);
        }
        let verdict = if response.is_true("allowed") {
            self.patched(&patch).map_err(|status| {
                let name = self.webhook.name();
                Status::internal(format_args!(
                    "admission webhook {name:?} returned an invalid patch: {status}"
                ))
            })
        } else {
            Err(self.denial(response.at("status")))
        };
        let annotations = response.string_map("auditAnnotations").into_iter();
        Ok(Response {
            warnings: response.strings("warnings"),
            annotations: annotations
                .map(|(key, value)| (format!("{}/{key}", self.webhook.name()), value))
                .collect(),
            verdict,
        })
    }

    fn patched(&self, patch: &[u8]) -> Result<Option<Value>, Status> {
        let patch = if patch.is_empty() {
            Value::Null
        } else {
            decode::json(patch)?.value
        };
        if patch.is_null() || patch == json!([]) {
            return Ok(None);
        }
        let sent = self.document.at("request.object");
        if sent.is_null() {
            return Err(Status::bad_request("this operation has no object to modify"));
        }
        let mut object = patch::json(sent, &patch)?;
        if ["apiVersion", "kind"].iter().any(|field| object[field] != sent[field]) {
            return Err(Status::bad_request("it changes the type of the object"));
        }
        if is_of_type(&object, &self.resource) {
            normalize(Schemas::of(&self.resource).root(), &mut object)?;
            defaults::apply(&self.resource, &mut object);
        } else if let Some(schemas) = Schemas::of_kind(sent.text("apiVersion"), sent.text("kind")) {
            normalize(schemas.root(), &mut object)?;
        }
        Ok(Some(converted(&self.resource, self.attributes.resource, object)))
    }

    fn denial(&self, status: &Value) -> Status {
        let code = status.integer("code").and_then(|code| u16::try_from(code).ok());
        let reason = REASONS.into_iter().find(|known| *known == status.text("reason"));
        let why = match (status.text("message"), status.text("reason")) {
            ("", "") => " without explanation".to_string(),
            ("", why) | (why, _) => format!(": {why:.16384}"),
        };
        let message = format!("admission webhook {:?} denied the request{why}", self.webhook.name());
        let code = code.filter(|code| (400..600).contains(code)).unwrap_or(400);
        let mut denial = Status::new(code, reason.unwrap_or_default(), message);
        *denial.details = status
            .get("details")
            .filter(|details| details.is_object())
            .cloned()
            .unwrap_or_default();
        denial
    }
}

/// Returns an `AdmissionRequest` without its uid. `resource` is the version that is asked for.
pub(super) fn describe(attributes: &Attributes<'_>, resource: &ResourceType, old: &Value, new: &Value) -> Value {
    let subject = if new.is_null() { old } else { new };
    let mut request = json!({
        "operation": attributes.operation.as_str(),
        "userInfo": attributes.user,
        "dryRun": attributes.is_dry_run,
        "options": null,
    });
    for (kind_field, resource_field, resource_type) in [
        ("kind", "resource", resource),
        ("requestKind", "requestResource", attributes.resource),
    ] {
        let (group, version) = if is_of_type(subject, attributes.resource) || is_of_type(subject, resource) {
            (resource_type.group.as_str(), resource_type.version.as_str())
        } else {
            split_api_version(subject.text("apiVersion"))
        };
        request[kind_field] = json!({"group": group, "version": version, "kind": subject["kind"]});
        request[resource_field] =
            json!({"group": resource_type.group, "version": resource_type.version, "resource": resource_type.plural});
    }
    request.set("object", converted(attributes.resource, resource, new.clone()));
    request.set("oldObject", converted(attributes.resource, resource, old.clone()));
    let name = attributes.name_of(old, new);
    let is_namespace = resource.built_in_kind() == KubeKind::Namespace;
    request.set_or_omit("name", name);
    request.set_or_omit("namespace", if is_namespace { name } else { attributes.namespace });
    request.set_or_omit("subResource", attributes.subresource);
    request.set_or_omit("requestSubResource", attributes.subresource);
    let options = match attributes.operation {
        Operation::Create => "CreateOptions",
        Operation::Update => "UpdateOptions",
        Operation::Delete => "DeleteOptions",
        Operation::Connect => return request,
    };
    request.set("options", attributes.options.clone());
    request.set("options.kind", options);
    request.set("options.apiVersion", "meta.k8s.io/v1");
    request.set_or_omit("options.dryRun", Vec::from_iter(attributes.is_dry_run.then_some("All")));
    request
}

/// Returns false for null, and for the body of a subresource such as a `Scale`.
fn is_of_type(object: &Value, resource: &ResourceType) -> bool {
    object["kind"] == resource.kind && object["apiVersion"] == resource.api_version()
}

/// The caller of a review converts the objects whose type has a conversion webhook.
fn converted(from: &ResourceType, to: &ResourceType, object: Value) -> Value {
    if is_of_type(&object, from) && !is_of_type(&object, to) && conversion::webhook(to).is_none() {
        convert::from_storage(to, convert::to_storage(from, object))
    } else {
        object
    }
}
