//! Credential helpers: `docker-credential-NAME` programs that store passwords in a keyring (docker-credential-helpers
//! protocol).

use std::io;
use std::process::Stdio;

use gantry_model::build::RegistryAuth;
use gantry_model::{ApiError, ErrorCode};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::limits::HELPER_TIMEOUT;

/// The user name that marks the secret as an identity token.
const TOKEN_USER: &str = "<token>";
/// The error that helpers report for unknown credentials; part of the protocol.
const NOT_FOUND: &str = "credentials not found";
/// An older form of that error, from helpers without a keyring.
const NOT_INITIALISED: &str = "credentials server URL is missing";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    #[serde(rename = "ServerURL", default)]
    server_url: String,
    #[serde(default)]
    username: String,
    #[serde(default)]
    secret: String,
}

/// Returns the helper's credentials for a registry.
pub(crate) async fn get(helper: &str, server: &str) -> Result<Option<RegistryAuth>, ApiError> {
    let output = match run(helper, "get", server.as_bytes()).await {
        Err(error) if is_not_found(&error.reason) => return Ok(None),
        output => output?,
    };
    let entry: Entry = serde_json::from_slice(&output)
        .map_err(|error| failure(helper, format!("credential helper returned invalid JSON: {error}")))?;
    if entry.secret.is_empty() && entry.username.is_empty() {
        return Ok(None);
    }
    Ok(Some(if entry.username == TOKEN_USER {
        RegistryAuth::Identity(entry.secret)
    } else {
        RegistryAuth::Basic {
            user: entry.username,
            password: entry.secret,
        }
    }))
}

/// Stores credentials in the helper.
pub(crate) async fn store(helper: &str, server: &str, auth: &RegistryAuth) -> Result<(), ApiError> {
    let (username, secret) = match auth {
        RegistryAuth::Basic { user, password } => (user.clone(), password.clone()),
        RegistryAuth::Identity(token) | RegistryAuth::Bearer(token) => (TOKEN_USER.to_string(), token.clone()),
    };
    let entry = Entry {
        server_url: server.to_string(),
        username,
        secret,
    };
    let input = serde_json::to_vec(&entry).expect("strings always serialize");
    run(helper, "store", &input).await.map(drop)
}

/// Erases a registry's credentials from the helper. Returns whether they existed.
pub(crate) async fn erase(helper: &str, server: &str) -> Result<bool, ApiError> {
    match run(helper, "erase", server.as_bytes()).await {
        Err(error) if is_not_found(&error.reason) => Ok(false),
        output => output.map(|_| true),
    }
}

fn is_not_found(reason: &str) -> bool {
    reason.contains(NOT_FOUND) || reason.contains(NOT_INITIALISED)
}

fn program(helper: &str) -> String {
    format!("docker-credential-{helper}")
}

fn failure(helper: &str, reason: String) -> ApiError {
    ApiError::new(ErrorCode::Denied, program(helper), reason)
        .hint("fix the helper, or remove credsStore or credHelpers from ~/.docker/config.json")
}

async fn run(helper: &str, action: &str, input: &[u8]) -> Result<Vec<u8>, ApiError> {
    let failed = |reason: String| failure(helper, reason);
    // The name becomes part of a program name, so a path in it would run a different program.
    if helper.is_empty() || helper.contains(['/', '\0']) {
        return Err(failed("invalid credential helper name".to_string()));
    }
    let child = Command::new(program(helper))
        .arg(action)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn();
    let mut child = child.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => {
            failed("executable not found; install it, or remove it from config.json".to_string())
        }
        _ => failed(error.to_string()),
    })?;
    let mut stdin = child.stdin.take().expect("stdin is piped");
    let exchange = async {
        // If the helper does not read its input, its exit status reports the failure.
        let _ = stdin.write_all(input).await;
        drop(stdin);
        child.wait_with_output().await
    };
    let output = tokio::time::timeout(HELPER_TIMEOUT, exchange).await;
    let output = output.map_err(|_| failed(format!("timed out after {} s", HELPER_TIMEOUT.as_secs())))?;
    let output = output.map_err(|error| failed(error.to_string()))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    // Helpers write their errors to standard output.
    let message = [output.stdout, output.stderr].concat();
    Err(failed(format!(
        "{}: {}",
        output.status,
        String::from_utf8_lossy(&message).trim()
    )))
}
