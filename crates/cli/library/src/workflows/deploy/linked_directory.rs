//! Detects a project that would be deployed a second time, with empty volumes, because a symbolic link gives it another name.

use std::path::Path;

use gantry_client::Client;
use gantry_compose::directory_name;
use gantry_model::ApiError;
use gantry_model::resource::Kind;

use crate::output;

/// Prints a warning if `namespace` is new and named after a link, while a project that is named after the link's target exists.
pub(super) async fn warn(client: &Client, namespace: &str, directory: &Path) {
    let Some(target) = name_of_target(namespace, directory) else {
        return;
    };
    // The user may have no access to the other namespace.
    let (own, other) = tokio::join!(exists(client, namespace), exists(client, &target));
    if let (Ok(false), Ok(true)) = (own, other) {
        output::warn(&format!(
            "'{}' is a symbolic link, so this is a new project '{namespace}' with its own volumes; \
             to update the existing project, set 'name: {target}' in the Compose file",
            directory.display()
        ));
    }
}

/// Volumes remain after `down`.
async fn exists(client: &Client, namespace: &str) -> Result<bool, ApiError> {
    Ok(!client.services(namespace).await?.is_empty()
        || !client.list_resources(Kind::Volume, namespace).await?.is_empty())
}

fn name_of_target(namespace: &str, directory: &Path) -> Option<String> {
    let target = directory_name(&directory.canonicalize().ok()?);
    (directory_name(directory) == namespace && target != namespace && !target.is_empty()).then_some(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_project_named_after_a_link_has_another_name() {
        let root = tempfile::tempdir().unwrap();
        let target = root.path().join("Shop");
        let link = root.path().join("current");
        std::fs::create_dir(&target).unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        assert_eq!(name_of_target("current", &link).as_deref(), Some("shop"));
        assert_eq!(name_of_target("explicit", &link), None);
        assert_eq!(name_of_target("shop", &target), None);
    }
}
