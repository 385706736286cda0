//! Submits the deletions of the garbage collector and of a namespace's contents.

use std::sync::Mutex;

use gantry_kube_objects::webhook::Operation;
use gantry_kube_objects::{Json, Status};
use gantry_kube_translate::{ObjectKey, accounts, deleted_objects};
use gantry_state::Key;
use serde_json::{Value, json};

use super::{Admission, Submission};
use crate::context::Context;

/// Asks webhooks and policies whether a service account of `kube-system` may delete a record.
///
/// # Errors
/// Fails with the first denial.
pub async fn admit_collection(context: &Context, key: &Key, account: &str) -> Result<(), Status> {
    let state = context.raft.state();
    let controller = accounts::principal("kube-system", account);
    for (resource, object) in deleted_objects(&state, key) {
        let name = ObjectKey::of(&object);
        let submission = Submission {
            operation: Operation::Delete,
            resource: &resource,
            subresource: "",
            namespace: &name.namespace,
            name: &name.name,
            controller: Some(&controller),
            is_dry_run: false,
        };
        let warnings = Mutex::default();
        if let Some(admission) = Admission::of_call(context, None, &state, submission, &warnings) {
            let admission = admission.with_options(json!({"propagationPolicy": "Background"}));
            admission.check(&object, &Value::Null).await.map_err(|mut status| {
                status.message = format!(
                    "failed to delete {} {:?}: {}",
                    object.text("kind"),
                    name.name,
                    status.message
                );
                status
            })?;
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}
