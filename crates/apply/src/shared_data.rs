//! Supplies external configs and secrets that were created without a namespace, because in Swarm every stack can use them.
//!
//! **Invariant:** no service mounts an object of another namespace. The client copies the content with its own permissions,
//! and only from objects that are marked as shared.

use gantry_model::resource::Resource;
use gantry_model::spec::{Application, DataKind};
use gantry_model::{ApiError, ErrorCode, Name};

use crate::Cluster;

/// The namespace of a config, a secret or a new service whose command names none.
pub const DEFAULT_NAMESPACE: &str = "default";

/// The annotation of a config or secret that was created without a namespace.
pub const ANNOTATION_SHARED: &str = "gantry.shared";

/// The label of a copy, which every apply refreshes.
pub const LABEL_COPIED: &str = "gantry.copied-from";

/// Maximum total size of the copies, which is that of a request. Any number of declarations can name one object.
const COPIED_BYTES_MAX: usize = 16 << 20;

/// Gives each external config and secret that the namespace lacks the content of the shared one. Returns a note for each.
///
/// # Errors
/// Fails if the cluster is unreachable or the copies are too large. An object that remains missing is reported by the apply.
pub async fn copy(cluster: &dyn Cluster, application: &mut Application) -> Result<Vec<String>, ApiError> {
    let namespace = application.namespace.as_str();
    let mut notes = Vec::new();
    if namespace == DEFAULT_NAMESPACE {
        return Ok(notes);
    }
    let mut copied_bytes = 0;
    for (kind, word, specs) in [
        (DataKind::Config, "config", &mut application.configs),
        (DataKind::Secret, "secret", &mut application.secrets),
    ] {
        for (key, spec) in specs.iter_mut() {
            if spec.content.is_some() {
                continue;
            }
            let name = spec.shared_name.clone().unwrap_or_else(|| key.clone());
            let own = match cluster.resource(kind.into(), namespace, name.as_str()).await {
                Err(error) if error.code == ErrorCode::Denied => continue,
                own => own?,
            };
            let copied = own.as_ref().and_then(Resource::data);
            if own.as_ref().is_none_or(is_copy)
                && let Some(source) = shared(cluster, kind, &name).await?
                && let Some((_, object)) = source.data()
                && object.data.len() == 1
                && copied.is_none_or(|(_, copy)| copy.data.values().ne(object.data.values()))
            {
                spec.content = object.data.values().next().cloned();
                copied_bytes += spec.content.as_ref().map_or(0, |content| content.0.len());
                if copied_bytes > COPIED_BYTES_MAX {
                    let reason = format!("the shared configs and secrets exceed {} MiB", COPIED_BYTES_MAX >> 20);
                    let error = ApiError::invalid(format!("{word} {namespace}/{key}"), reason);
                    return Err(error.hint("create them in this namespace"));
                }
                spec.labels
                    .insert(LABEL_COPIED.to_string(), DEFAULT_NAMESPACE.to_string());
                notes.push(format!(
                    "copying {word} {DEFAULT_NAMESPACE}/{name} to {namespace}, whose editors can read it"
                ));
            }
        }
    }
    Ok(notes)
}

fn is_copy(resource: &Resource) -> bool {
    resource.metadata.labels.contains_key(LABEL_COPIED)
}

/// Returns the shared object with this name, if the caller may read it.
async fn shared(cluster: &dyn Cluster, kind: DataKind, name: &Name) -> Result<Option<Resource>, ApiError> {
    let found = match cluster.resource(kind.into(), DEFAULT_NAMESPACE, name.as_str()).await {
        Err(error) if error.code == ErrorCode::Denied => None,
        found => found?,
    };
    Ok(found.filter(|resource| resource.metadata.annotations.contains_key(ANNOTATION_SHARED)))
}
