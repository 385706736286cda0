//! The conversion settings of a definition. The calls of its webhook are in `conversion_review`.

use serde_json::Value;

use crate::{Json, ResourceType};

/// Returns `spec.conversion.webhook` if a webhook converts the objects of a type.
#[must_use]
pub fn webhook(resource: &ResourceType) -> Option<&Value> {
    let conversion = resource.definition.as_deref()?.at("spec.conversion");
    conversion
        .get("webhook")
        .filter(|_| conversion["strategy"] == "Webhook")
}

/// Returns the first version of `ConversionReview` that both a webhook and this server know.
pub(crate) fn review_version(webhook: &Value) -> Option<&str> {
    let mut versions = webhook
        .items("conversionReviewVersions")
        .iter()
        .filter_map(Value::as_str);
    versions.find(|version| matches!(*version, "v1" | "v1beta1"))
}
