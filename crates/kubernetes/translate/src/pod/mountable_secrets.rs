//! The annotation of a service account that limits its pods to the Secrets that it lists.

use gantry_kube_objects::Json;
use serde_json::Value;

const ANNOTATION: &str = "kubernetes.io/enforce-mountable-secrets";

/// The values that Go's `ParseBool` takes for true.
const TRUE_VALUES: [&str; 6] = ["1", "t", "T", "true", "True", "TRUE"];

/// The error for a pod that uses a Secret that its service account does not list.
#[derive(Debug, thiserror::Error)]
#[error("secret {secret:?} is not allowed because service account {account} does not reference it in {list}")]
pub(crate) struct UnlistedSecret {
    secret: String,
    account: String,
    list: &'static str,
}

/// Checks a `PodSpec`, or returns why it is rejected. As in Kubernetes, the sources of a projected volume are not checked.
pub(crate) fn check(account: &Value, pod: &Value) -> Result<(), UnlistedSecret> {
    if !TRUE_VALUES.contains(&account.at("metadata.annotations")[ANNOTATION].text("")) {
        return Ok(());
    }
    let require = |list: &'static str, secret: &str| {
        if secret.is_empty() || account.items(list).iter().any(|listed| listed.text("name") == secret) {
            return Ok(());
        }
        Err(UnlistedSecret {
            secret: secret.to_string(),
            account: account.text("metadata.name").to_string(),
            list,
        })
    };
    for volume in pod.items("volumes") {
        require("secrets", volume.text("secret.secretName"))?;
    }
    let lists = ["initContainers", "containers", "ephemeralContainers"];
    for container in lists.into_iter().flat_map(|list| pod.items(list)) {
        for variable in container.items("env") {
            require("secrets", variable.text("valueFrom.secretKeyRef.name"))?;
        }
        for source in container.items("envFrom") {
            require("secrets", source.text("secretRef.name"))?;
        }
    }
    let mut pull_secrets = pod.items("imagePullSecrets").iter();
    pull_secrets.try_for_each(|secret| require("imagePullSecrets", secret.text("name")))
}
