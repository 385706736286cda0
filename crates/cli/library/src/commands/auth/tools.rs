//! Points other programs at the files of a signed-in context.
//!
//! **Invariant:** what is changed is named after the address that the user has given, so a cluster cannot replace the entries of
//! another. The token is not stored as a Docker login, because pulls and builds send those to nodes.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Stdio;

use gantry_client::session::{CA_FILE, CERTS_DIR, TOKEN_FILE};
use gantry_client::{Client, file_error};
use gantry_model::ApiError;
use gantry_pki::SERVER_NAME;
use tokio::process::Command;

use crate::output;

/// Below the home directory; see containers-certs.d(5).
const REGISTRY_CERTS_DIR: &str = ".config/containers/certs.d";

/// Configures the clients of the Kubernetes API and of the registry. A failure is a warning, since the sign-in has succeeded.
pub async fn configure(client: &Client, server: &str, context: &Path) {
    match add_kubectl_context(client, server, context).await {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            output::note(
                "kubectl is not installed; `gantry kubeconfig` prints the configuration for other Kubernetes clients.",
            );
        }
        Err(error) => output::warn(&format!(
            "failed to configure kubectl: {error}; use `gantry kubeconfig`"
        )),
    }
    if let Err(error) = link_registry_certs(server, context) {
        output::warn(&format!("failed to configure Podman and skopeo: {error}"));
    }
}

/// Lets kubectl edit its own files, since it knows which ones are in use and how to lock them. The user's choices of the current
/// context and of its namespace are kept.
async fn add_kubectl_context(client: &Client, server: &str, context: &Path) -> io::Result<()> {
    let name = format!(
        "gantry-{}",
        server.replace(|character: char| !character.is_ascii_alphanumeric(), "-")
    );
    let contexts = kubectl_config(&["get-contexts", "--output=name"]).await?;
    let reachable = client.reachable_server().await;
    let url = format!("--server=https://{}", reachable.as_deref().unwrap_or(server));
    let ca = format!("--certificate-authority={}", context.join(CA_FILE).display());
    kubectl_config(&["set-cluster", &name, &url, &ca, "--tls-server-name", SERVER_NAME]).await?;
    let token_file = context.join(TOKEN_FILE).display().to_string();
    kubectl_config(&["set", &format!("users.{name}.tokenFile"), &token_file]).await?;
    if !contexts.lines().any(|existing| existing == name) {
        let namespace = client.sole_namespace().await.ok().flatten();
        let namespace = format!("--namespace={}", namespace.as_deref().unwrap_or("default"));
        kubectl_config(&["set-context", &name, "--cluster", &name, "--user", &name, &namespace]).await?;
    }
    match kubectl_config(&["current-context"]).await {
        Ok(current) if current.trim() == name => {}
        Ok(_) => output::note(&format!(
            "For kubectl and Helm, run `kubectl config use-context {name}`."
        )),
        Err(_) => {
            kubectl_config(&["use-context", &name]).await?;
            output::note(&format!("kubectl and Helm now use the context {name}."));
        }
    }
    Ok(())
}

async fn kubectl_config(arguments: &[&str]) -> io::Result<String> {
    let mut command = Command::new("kubectl");
    let output = command
        .arg("config")
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .await?;
    if !output.status.success() {
        return Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim().to_string(),
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Fails rather than replace what the user has configured for this registry.
fn link_registry_certs(server: &str, context: &Path) -> Result<(), ApiError> {
    let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
    let home = home.ok_or_else(|| ApiError::invalid("HOME", "is not set"))?;
    let dir = Path::new(&home).join(REGISTRY_CERTS_DIR);
    let link = dir.join(server);
    let certs = context.join(CERTS_DIR);
    if fs::read_link(&link).is_ok_and(|existing| existing == certs) {
        return Ok(());
    }
    let linked = fs::create_dir_all(&dir).and_then(|()| std::os::unix::fs::symlink(&certs, &link));
    linked.map_err(|error| file_error("be created", &link, &error))
}
