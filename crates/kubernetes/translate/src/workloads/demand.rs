//! The annotations with which a Deployment or StatefulSet sleeps, or limits its concurrent requests.

use std::str::FromStr;

use gantry_kube_objects::{FieldError, Json};
use gantry_model::spec::DemandSpec;
use serde_json::Value;

/// Returns the settings in the annotations of a workload.
pub(super) fn settings(object: &Value) -> Result<DemandSpec, FieldError> {
    let duration = "a duration such as 15m";
    Ok(DemandSpec {
        sleep_after: annotation(object, "gantry.io/sleep-after", duration)?,
        max_concurrency: annotation(object, "gantry.io/max-concurrency", "a number")?,
        queue_size: annotation(object, "gantry.io/queue-size", "a number")?,
        queue_timeout: annotation(object, "gantry.io/queue-timeout", duration)?,
    })
}

/// Returns whether an object or a pod template has any of the annotations.
pub(super) fn is_annotated(object: &Value) -> bool {
    !settings(object).is_ok_and(|settings| settings == DemandSpec::default())
}

/// Parses an annotation of a workload.
pub(super) fn annotation<T: FromStr>(object: &Value, key: &str, expected: &str) -> Result<Option<T>, FieldError> {
    let annotations = object.at("metadata.annotations");
    // The spelling of Compose.
    let misspelled = key.replace('-', "_");
    if let Some(value) = annotations.get(&misspelled).filter(|_| misspelled != key) {
        return Err(FieldError::invalid(
            format!("metadata.annotations[{misspelled}]"),
            value,
            format!("did you mean {key}?"),
        ));
    }
    let Some(value) = annotations.get(key) else {
        return Ok(None);
    };
    match value.as_str().and_then(|text| text.parse().ok()) {
        Some(parsed) => Ok(Some(parsed)),
        None => Err(FieldError::invalid(
            format!("metadata.annotations[{key}]"),
            value,
            format!("expected {expected}"),
        )),
    }
}
