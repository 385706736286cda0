//! CSIDrivers: documents with the settings that the leader and the nodes follow.

use gantry_kube_objects::{FieldError, Json, ResourceType, Status};
use gantry_model::DurationMs;
use gantry_model::csi::{CsiDriver, CsiFsGroupPolicy, CsiTokenRequest};
use gantry_model::resource::FIELD_SETTINGS;
use gantry_state::State;
use serde_json::{Value, json};

use crate::{Entry, Handler, Object, Put, Write, document};

/// The annotation with which an administrator states that a node cannot write to a detached volume.
const DETACH_FENCES: &str = "gantry.io/detach-fences";

pub(crate) struct Drivers;

impl Handler for Drivers {
    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let mut object = document::render(state, resource, entry)?;
        object.value.remove_at(FIELD_SETTINGS);
        Some(object)
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, new, .. } = put;
        let mut settings = settings(new);
        let path = format!("metadata.annotations[{DETACH_FENCES}]");
        let fences = &new.at("metadata.annotations")[DETACH_FENCES];
        match fences.as_str() {
            None | Some("false") => {}
            Some("true") if settings.skips_attach => write.warn(format!(
                "{path}: has no effect, because a driver without attachRequired detaches nothing"
            )),
            Some("true") => settings.detach_fences = true,
            Some(_) => {
                let error = FieldError::unsupported(path, fences, &["true", "false"]);
                return Err(Status::invalid(resource, new.text("metadata.name"), &[error]));
            }
        }
        let mut stored = new.clone();
        stored.set(FIELD_SETTINGS, json!(settings));
        document::put(write, resource, &stored)
    }
}

fn settings(driver: &Value) -> CsiDriver {
    let modes = driver.items("spec.volumeLifecycleModes");
    CsiDriver {
        skips_attach: driver.at("spec.attachRequired").as_bool() == Some(false),
        needs_pod_info: driver.is_true("spec.podInfoOnMount"),
        allows_inline: modes.iter().any(|mode| mode == "Ephemeral"),
        refuses_persistent: !modes.is_empty() && modes.iter().all(|mode| mode != "Persistent"),
        reports_capacity: driver.is_true("spec.storageCapacity"),
        requires_republish: driver.is_true("spec.requiresRepublish"),
        fs_group_policy: match driver.text("spec.fsGroupPolicy") {
            "File" => CsiFsGroupPolicy::Always,
            "None" => CsiFsGroupPolicy::Never,
            _ => CsiFsGroupPolicy::SingleNodeWithType,
        },
        token_requests: driver.items("spec.tokenRequests").iter().map(token_request).collect(),
        ..CsiDriver::default()
    }
}

fn token_request(request: &Value) -> CsiTokenRequest {
    let seconds = request.at("expirationSeconds").as_u64();
    CsiTokenRequest {
        audience: request.text("audience").to_string(),
        lifetime: seconds.map(|seconds| DurationMs(seconds.saturating_mul(1000))),
    }
}
