//! `gantry login` and `logout`: registry credentials, stored in the Docker config.

use std::path::Path;
use std::sync::Arc;

use clap::Args;
use gantry_dialer::Dialer;
use gantry_env::System;
use gantry_model::build::RegistryAuth;
use gantry_model::{ApiError, ErrorCode};
use gantry_registry_client::{Client, DockerConfig, Keychain, Options};

use crate::failure::Outcome;
use crate::output;
use crate::prompt::read_secret;
use crate::terminal;

/// The registry used for image names that have none.
const REGISTRY_DEFAULT: &str = "docker.io";

/// This machine's registry connection settings. Agents read the same file.
const SETTINGS: &str = "/etc/gantry/registries.json";

// Arguments of `gantry login`.
#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Username
    #[arg(short, long, value_name = "NAME")]
    username: Option<String>,
    /// Password (prefer --password-stdin, which hides it from other users of this machine)
    #[arg(short, long, value_name = "PASSWORD", conflicts_with = "password_stdin")]
    password: Option<String>,
    /// Read the password from stdin
    #[arg(long)]
    password_stdin: bool,
    /// Store the credentials without verifying them, for registries that only nodes can reach
    #[arg(long)]
    no_check: bool,
    /// Use plain HTTP (insecure: the password can be read in transit)
    #[arg(long)]
    plain_http: bool,
    /// Registry address, as HOST or HOST:PORT
    #[arg(default_value = REGISTRY_DEFAULT)]
    registry: String,
}

// Arguments of `gantry logout`.
#[derive(Debug, Args)]
pub struct LogoutArgs {
    /// Registry address, as HOST or HOST:PORT
    #[arg(default_value = REGISTRY_DEFAULT)]
    registry: String,
}

fn config() -> Result<DockerConfig, ApiError> {
    DockerConfig::for_user().ok_or_else(|| {
        ApiError::invalid("login", "no home directory to store credentials in").hint("set HOME or DOCKER_CONFIG")
    })
}

/// Verifies credentials with the registry and stores them.
pub async fn login(args: &LoginArgs) -> Outcome {
    let user = match &args.username {
        Some(user) => user.clone(),
        None => read_username()?,
    };
    let password = match &args.password {
        Some(password) => password.clone(),
        None => read_secret("password", args.password_stdin)?,
    };
    if password.is_empty() {
        return Err(ApiError::invalid("password", "is empty")
            .hint("provide it with --password-stdin")
            .into());
    }
    let auth = RegistryAuth::Basic { user, password };
    let config = config()?;
    if !args.no_check {
        check(args, &auth).await?;
    }
    config.login(&args.registry, &auth).await?;
    output::note(&format!(
        "credentials for {} are stored in the Docker config at {}",
        args.registry,
        config.path().display()
    ));
    Ok(())
}

/// Verifies the credentials with the registry.
async fn check(args: &LoginArgs, auth: &RegistryAuth) -> Result<(), ApiError> {
    let mut options = Options::read(Path::new(SETTINGS))?;
    if args.plain_http {
        options.plain_http.insert(args.registry.clone());
    }
    let keychain = Keychain::of(&args.registry, auth.clone());
    let client = Client::new(options, Dialer::unrestricted(), Arc::new(System));
    let checked = client.check_login(&args.registry, &keychain).await;
    checked.map_err(|error| {
        let error = ApiError::from(error);
        match error.code {
            ErrorCode::Denied => error.hint("check the username and password; nothing was stored"),
            _ if error.hint.is_empty() => error.hint("if only nodes can reach the registry, add --no-check"),
            _ => error,
        }
    })
}

fn read_username() -> Result<String, ApiError> {
    if !terminal::stdin_is_tty() {
        let error = ApiError::invalid("login", "cannot prompt for a username without a terminal");
        return Err(error.hint("add --username NAME"));
    }
    output::note("username:");
    let mut text = String::new();
    let read = std::io::stdin().read_line(&mut text);
    read.map_err(|error| ApiError::invalid("standard input", format!("cannot be read: {error}")))?;
    Ok(text.trim().to_string())
}

/// Removes stored credentials.
pub async fn logout(args: &LogoutArgs) -> Outcome {
    let was_logged_in = config()?.logout(&args.registry).await?;
    let text = if was_logged_in {
        "removed login credentials"
    } else {
        "not logged in"
    };
    output::note(&format!("{text}: {}", args.registry));
    Ok(())
}
