//! `gantry docker-context`: writes a context of the docker CLI, for this machine's socket or for any node through a server.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use clap::Args;
use gantry_client::{AGENT_RUN_DIR, Client, Config, Context, DOCKER_SOCKET, Engine, docker, file_error, session};
use gantry_env::{Env, System, WriteOptions, write_atomic};
use gantry_model::{ApiError, ErrorCode, NodeId};
use gantry_proto::api::{Empty, EngineInfo};
use gantry_registry_client::DockerConfig;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::args::Global;
use crate::complete;
use crate::failure::Outcome;
use crate::output::{self, age};
use crate::value_error::ValueError;

/// The key in a context's metadata that allows this command to replace it.
const MARKER: &str = "ManagedByGantry";

// Arguments of `gantry docker-context`.
#[derive(Debug, Args)]
pub struct DockerContextArgs {
    /// Name of the Docker context [default: gantry, or gantry-NODE through a server]
    #[arg(value_parser = context_name)]
    name: Option<String>,
    /// Node to reach through a server, with your identity [default: this machine's socket, or else the cluster's only node]
    #[arg(long, value_name = "NODE", add = clap_complete::engine::ArgValueCompleter::new(complete::nodes))]
    node: Option<String>,
    /// Do not make it the current context of the docker CLI
    #[arg(long)]
    no_use: bool,
}

/// How a Docker client reaches a node.
struct Target {
    default_name: String,
    /// The value of `DOCKER_HOST`.
    host: String,
    /// The value of `DOCKER_CERT_PATH`.
    tls_dir: Option<PathBuf>,
}

/// Creates or updates the context, and prints its name.
pub async fn run(global: &Global, args: &DockerContextArgs) -> Outcome {
    let config = DockerConfig::for_user().ok_or_else(|| {
        ApiError::invalid("Docker configuration", "has no directory").hint("set HOME or DOCKER_CONFIG")
    })?;
    let socket = match args.node {
        None => local_socket().await?,
        Some(_) => None,
    };
    let target = match socket {
        Some(socket) => Target {
            default_name: "gantry".to_string(),
            host: format!("unix://{}", socket.display()),
            tls_dir: None,
        },
        None => remote(global, args.node.as_deref()).await?,
    };
    let name = args.name.as_ref().unwrap_or(&target.default_name);
    save(&config.path().with_file_name("contexts"), name, &target)?;
    if !args.no_use {
        config.use_context(name)?;
        output::note(&format!(
            "The docker CLI now uses {}; `docker context use default` switches back.",
            target.host
        ));
        let is_set = |variable: &&str| std::env::var_os(variable).is_some_and(|value| !value.is_empty());
        if let Some(variable) = ["DOCKER_HOST", "DOCKER_CONTEXT"].into_iter().find(is_set) {
            output::warn(&format!(
                "{variable} is set, and takes precedence over the current context"
            ));
        }
    }
    let tls = target
        .tls_dir
        .as_ref()
        .map(|dir| format!(" DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH={}", dir.display()));
    output::note(&format!(
        "For clients that read no contexts: export DOCKER_HOST={}{}",
        target.host,
        tls.unwrap_or_default()
    ));
    let json = json!({"name": name, "host": target.host, "cert_path": target.tls_dir});
    global.print(name, &json, || format!("{name}\n"))
}

fn context_name(text: &str) -> Result<String, ValueError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.+-".contains(&byte);
    match text {
        "default" => Err(ValueError::ReservedContextName),
        _ if text.len() > 1 && text.starts_with(char::is_alphanumeric) && text.bytes().all(is_allowed) => {
            Ok(text.to_string())
        }
        _ => Err(ValueError::ContextName),
    }
}

/// Returns the Docker socket of this machine's agent; `None` if the caller has access to no agent here.
async fn local_socket() -> Result<Option<PathBuf>, ApiError> {
    let Some(engine) = Engine::local().await else {
        // The members of the socket's group cannot ask the agent.
        let default = Path::new(AGENT_RUN_DIR).join(DOCKER_SOCKET);
        return Ok(std::os::unix::net::UnixStream::connect(&default)
            .is_ok()
            .then_some(default));
    };
    let info = engine.describe_engine(Empty {}).await?;
    if info.docker_socket.is_empty() {
        let hint = format!(
            "start `gantry dev` or `gantry agent` with --docker-socket, or connect through a server with --node {}",
            info.node
        );
        return Err(ApiError::not_found(format!("node {}", info.node), "has no Docker socket").hint(hint));
    }
    Ok(Some(info.docker_socket.into()))
}

async fn remote(global: &Global, node: Option<&str>) -> Result<Target, ApiError> {
    let config = Config::from(global);
    if config.has_token() {
        let error = ApiError::invalid(
            "bearer token",
            "cannot be used by Docker's clients, which need a certificate",
        );
        return Err(error.hint("unset GANTRY_ACCESS_TOKEN, and join with a token from `gantry user token NAME --join`"));
    }
    let engine = Engine::open(global, node).await?;
    // This also checks the caller's permission.
    let info = engine.describe_engine(Empty {}).await?;
    let client = Client::open(global).await?;
    let (id, name) = identify(&client, node, &info).await?;
    let server = client.reachable_server().await?;
    let (identity, _) = Context::load(&config)?;
    let dir = config.read_dir_path();
    let dir = std::path::absolute(&dir).map_err(|error| file_error("be resolved", &dir, &error))?;
    let tls_dir = docker::save(&dir, &identity, id)?;
    let expiry = age::until(System.now(), identity.peer()?.not_after);
    let renewal = match session::Target::read(&config) {
        Some(_) => "each `gantry auth login` renews it",
        None => "any gantry command renews it in the second half of its lifetime",
    };
    output::note(&format!("The certificate expires {expiry}; {renewal}."));
    output::note(&format!(
        "A Docker context has one address. If {server} is down, run this command again; with --server NAME:PORT, a DNS name that \
         lists all servers avoids that."
    ));
    Ok(Target {
        default_name: format!("gantry-{name}"),
        host: format!("tcp://{server}"),
        tls_dir: Some(tls_dir),
    })
}

/// Returns the ID and the name of the node. They select where Docker's clients connect and which context is replaced, so they come
/// from a server if the caller may read nodes.
async fn identify(client: &Client, given: Option<&str>, info: &EngineInfo) -> Result<(NodeId, String), ApiError> {
    let invalid = |_| ApiError::invalid("node", format!("has reported the invalid ID {:?}", info.node_id));
    let reported: NodeId = info.node_id.parse().map_err(invalid)?;
    let selector = given.map_or_else(|| reported.to_string(), String::from);
    match client.node(&selector).await {
        Ok(node) => Ok((node.id, node.name)),
        Err(error) if error.code == ErrorCode::Denied => Ok((reported, selector)),
        Err(error) => Err(error),
    }
}

/// Writes a context into the docker CLI's store, which names its directories after the digest of the name.
fn save(store: &Path, name: &str, target: &Target) -> Result<(), ApiError> {
    let id = format!("{:x}", base16ct::HexDisplay(&Sha256::digest(name)));
    let dir = store.join("meta").join(&id);
    let path = dir.join("meta.json");
    let is_own =
        |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).is_ok_and(|saved| saved["Metadata"][MARKER] == true);
    if fs::read(&path).is_ok_and(|bytes| !is_own(&bytes)) {
        let error = ApiError::conflict(
            format!("Docker context {name}"),
            "exists, and was not created by gantry",
        );
        return Err(error.hint(format!(
            "choose another name, or remove it with `docker context rm {name}`"
        )));
    }
    let links = store.join("tls").join(&id).join("docker");
    link(&links, target.tls_dir.as_deref()).map_err(|error| file_error("be written", &links, &error))?;
    // Docker reports a lost server in its own words, and its users then look at `docker context ls`.
    let description = match target.tls_dir {
        Some(_) => "Gantry; if unreachable, run `gantry docker-context` again",
        None => "Gantry",
    };
    let meta = json!({
        "Name": name,
        "Metadata": {"Description": description, (MARKER): true},
        "Endpoints": {"docker": {"Host": target.host, "SkipTLSVerify": false}},
    });
    let write = |()| write_atomic(&path, meta.to_string().as_bytes(), WriteOptions::PUBLIC.concurrent());
    fs::create_dir_all(&dir)
        .and_then(write)
        .map_err(|error| file_error("be written", &path, &error))
}

/// Replaces the TLS files of a context with links to those in `tls_dir`.
fn link(links: &Path, tls_dir: Option<&Path>) -> io::Result<()> {
    for name in docker::FILES {
        match fs::remove_file(links.join(name)) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        if let Some(dir) = tls_dir {
            fs::create_dir_all(links)?;
            std::os::unix::fs::symlink(dir.join(name), links.join(name))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_context_of_gantry_is_replaced() {
        let store = tempfile::tempdir().unwrap();
        let target = |tls_dir: Option<&str>| Target {
            default_name: String::new(),
            host: "tcp://10.0.0.1:7600".to_string(),
            tls_dir: tls_dir.map(PathBuf::from),
        };
        let id = format!("{:x}", base16ct::HexDisplay(&Sha256::digest("prod")));
        let key = store.path().join(format!("tls/{id}/docker/key.pem"));
        save(store.path(), "prod", &target(Some("/context"))).unwrap();
        assert_eq!(fs::read_link(&key).unwrap(), Path::new("/context/key.pem"));
        save(store.path(), "prod", &target(None)).unwrap();
        assert!(fs::read_link(&key).is_err());
        fs::write(store.path().join(format!("meta/{id}/meta.json")), r#"{"Metadata":{}}"#).unwrap();
        assert!(save(store.path(), "prod", &target(None)).is_err());
    }
}
