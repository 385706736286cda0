//! The steps that turn one machine into a member. Each does nothing if its result exists, so an interrupted command can be repeated.
//!
//! **Invariant:** a member's binary, identity and data are never replaced, except for the identity of a removed or expired agent.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::object::{NodeStatus, Role};
use gantry_model::system_ports::host_of;
use gantry_model::{ApiError, DurationMs, ErrorCode};
use gantry_pki::{Peer, Token, certificate_der};
use gantry_upgrade::{RELEASE_KEYS_FILE, ReleaseKeys};

use super::preflight::{self, Requirements};
use super::ssh::{Destination, Reply, Ssh};
use crate::failure::file_error;
use crate::output;
use crate::workflows::tokens;

/// The name and the content of each unit.
const UNITS: [[&str; 2]; 4] = [
    [
        "gantry-agent.service",
        include_str!("../../../../../../deploy/systemd/gantry-agent.service"),
    ],
    [
        "gantry-server.service",
        include_str!("../../../../../../deploy/systemd/gantry-server.service"),
    ],
    [
        "gantry-upgrade.socket",
        include_str!("../../../../../../deploy/systemd/gantry-upgrade.socket"),
    ],
    [
        "gantry-upgrade@.service",
        include_str!("../../../../../../deploy/systemd/gantry-upgrade@.service"),
    ],
];

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How much longer than `--timeout` a token is valid, if this process is killed before it revokes the token.
const TOKEN_MARGIN: DurationMs = DurationMs::secs(600);

/// Why a new member is not ready yet.
#[derive(Debug, thiserror::Error)]
enum NotReady {
    #[error("no response from the cluster")]
    NoResponse,
    #[error(transparent)]
    Request(#[from] ApiError),
    #[error("the node is {status}")]
    Node { status: NodeStatus },
    #[error("the leader has not added it")]
    NotAdded,
    #[error("the leader cannot reach it at {address}")]
    Unreachable { address: String },
    #[error("it is still catching up")]
    CatchingUp,
}

// Options of the commands that install Gantry over SSH.
#[derive(Debug, Args)]
pub struct InstallArgs {
    /// Debian package to install over SSH [default: copy this binary and the systemd units]
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,
    /// Minisign public keys to pin for `gantry cluster upgrade`, replacing those of the machine [default: the package's, or those of this machine]
    #[arg(long, value_name = "FILE")]
    release_key: Option<PathBuf>,
    /// Option for ssh, such as IdentityFile=FILE or StrictHostKeyChecking=accept-new
    #[arg(long, value_name = "KEY=VALUE")]
    ssh_option: Vec<String>,
    /// Install only a server over SSH, so that the machine runs no containers
    #[arg(long)]
    pub no_agent: bool,
    /// Time to wait for a server or agent that was installed over SSH to become ready
    #[arg(long, value_name = "DURATION", default_value = "2m")]
    timeout: DurationMs,
}

/// Returns the content of a file with public keys. Anything else, such as a secret key, is never sent to a machine.
fn read_release_keys(path: &Path) -> Result<String, ApiError> {
    let text = std::fs::read_to_string(path).map_err(|error| file_error("be read", path, &error))?;
    ReleaseKeys::parse(&text).map_err(|error| {
        ApiError::invalid(path.display().to_string(), error.to_string())
            .hint("use the release.pub that `cargo xtask package` writes")
    })?;
    Ok(text)
}

/// Returns the keys that this machine has pinned, or else the key with which `cargo xtask package` signs on it.
fn local_release_keys() -> Option<PathBuf> {
    let signing = std::env::home_dir().map(|home| home.join(".minisign/gantry.pub"));
    let mut files = [PathBuf::from(RELEASE_KEYS_FILE)].into_iter().chain(signing);
    files.find(|file| file.exists())
}

/// A machine and its state before this command changed it.
pub struct Machine<'a> {
    pub ssh: Ssh<'a>,
    pub facts: Reply,
    args: &'a InstallArgs,
    servers: &'a [String],
    time_ms: std::ops::RangeInclusive<u64>,
}

impl<'a> Machine<'a> {
    /// Connects to the machine and gathers its facts.
    pub async fn inspect(
        destination: &'a Destination,
        args: &'a InstallArgs,
        servers: &'a [String],
    ) -> Result<Self, ApiError> {
        let ssh = Ssh {
            destination,
            options: &args.ssh_option,
        };
        let words: Vec<&str> = ["facts"]
            .into_iter()
            .chain(servers.iter().map(String::as_str))
            .collect();
        let before = System.now();
        let facts = ssh.call("connect", &words).await?;
        Ok(Self {
            ssh,
            facts,
            args,
            servers,
            time_ms: before.0..=System.now().0,
        })
    }

    /// Returns whether the machine has an identity for the role, of any cluster.
    pub fn has_identity(&self, role: Role) -> bool {
        self.facts.has(&format!("{role}.certificate"))
    }

    /// Returns an error about this machine.
    pub fn error(&self, code: ErrorCode, reason: impl Into<String>) -> ApiError {
        ApiError::new(code, self.ssh.name(), reason)
    }

    /// Reports progress.
    pub fn note(&self, text: &str) {
        output::note(&format!("{}: {text}", self.ssh.name()));
    }

    /// Returns the ID of the machine's member with this role, or `None` if it can join as a new one.
    ///
    /// # Errors
    /// Fails if joining would require deleting data.
    pub async fn member(&self, client: &Client, role: Role) -> Result<Option<String>, ApiError> {
        if !self.has_identity(role) {
            return Ok(None);
        }
        if self.facts.has("dev") {
            let error = self.error(ErrorCode::Conflict, "has the data of `gantry dev`");
            return Err(error.hint("if that is not needed, run `gantry dev reset` there, and try again"));
        }
        let id = self.id(client, &self.facts, role).await?;
        let identities = client.identities().await?;
        let is_duplicate = role == Role::Agent && self.facts.has("agent.duplicate");
        let reason = match identities.iter().find(|record| Some(&record.id) == id.as_ref()) {
            // The node that the cluster reports as ready would be the other machine.
            Some(record) if is_duplicate && record.revoked_at.is_none() => {
                format!("its agent was rejected as a copy of node {}", record.id)
            }
            // With a new token, an agent whose certificate has expired keeps its ID.
            Some(record) if role == Role::Agent && record.expires_at <= System.now() => return Ok(None),
            Some(record) if record.revoked_at.is_none() => return Ok(id),
            Some(_) if role == Role::Agent => return Ok(None),
            Some(_) => format!("its {role} was removed from the cluster"),
            None => format!("its {role} has an identity that this cluster does not know"),
        };
        let dir = self.facts.get(&format!("{role}.dir"));
        Err(self.error(ErrorCode::Conflict, reason).hint(format!(
            "if its data is not needed, run `systemctl disable --now gantry-{role}` there, delete {dir}, and try again"
        )))
    }

    /// Reads a member's ID from its certificate. An unlock key encrypts a server's, so that is found by its address.
    async fn id(&self, client: &Client, reply: &Reply, role: Role) -> Result<Option<String>, ApiError> {
        let pem = reply.get(&format!("{role}.certificate")).replace(',', "\n");
        if let Ok(peer) = certificate_der(&pem).and_then(|der| Peer::from_der(&der)) {
            return Ok(Some(peer.id));
        }
        if role != Role::Server {
            return Ok(None);
        }
        let is_own = |address: &str| {
            self.facts
                .get("addresses")
                .split(' ')
                .any(|own| own == host_of(address))
        };
        let mut servers = client.status().await?.servers.into_iter();
        Ok(servers.find(|server| is_own(&server.address)).map(|server| server.id))
    }

    /// Runs the preflight checks for the roles that the machine is to get.
    pub fn check(&self, roles: &[Role]) -> Result<(), ApiError> {
        let copies_binary = self.args.package.is_none() && !self.keeps_installation();
        let platform = if cfg!(target_os = "linux") {
            std::env::consts::ARCH
        } else {
            std::env::consts::OS
        };
        let required = Requirements {
            roles,
            architecture: copies_binary.then_some(platform),
            servers: self.servers,
            time_ms: self.time_ms.clone(),
        };
        let failures = preflight::check(&self.facts, &required);
        if roles.is_empty() || failures.is_empty() {
            return Ok(());
        }
        let reason = format!(
            "preflight checks failed, and nothing was changed:\n  {}",
            failures.join("\n  ")
        );
        Err(self.error(ErrorCode::Invalid, reason))
    }

    fn keeps_installation(&self) -> bool {
        self.facts.has("installed") && (self.has_identity(Role::Server) || self.has_identity(Role::Agent))
    }

    /// Pins the keys of `--release-key`, or those of this machine if neither the machine nor a package provides any.
    async fn pin_release_keys(&self) -> Result<(), ApiError> {
        let installs_package = self.args.package.is_some() && !self.keeps_installation();
        if self.args.release_key.is_none() && (installs_package || self.facts.has("release_keys")) {
            return Ok(());
        }
        let Some(path) = self.args.release_key.clone().or_else(local_release_keys) else {
            self.note(
                "warning: no release key is pinned, so `gantry cluster upgrade` will skip this machine; \
                 to pin one, repeat this command with --release-key FILE",
            );
            return Ok(());
        };
        let keys = read_release_keys(&path)?;
        self.note(&format!("pinning the release keys of {}", path.display()));
        let words = ["pin_release_keys", RELEASE_KEYS_FILE, keys.as_str()];
        self.ssh.call("pin the release keys", &words).await.map(drop)
    }

    /// Pins the release keys, and installs the package, or this binary and the units.
    pub async fn install(&self) -> Result<(), ApiError> {
        self.pin_release_keys().await?;
        if self.keeps_installation() {
            self.note("keeping the installed version; change it with `gantry cluster upgrade`");
            return Ok(());
        }
        self.note("installing Gantry");
        let path = self.args.package.as_deref().unwrap_or(Path::new("/proc/self/exe"));
        let unreadable = |error: std::io::Error| file_error("be read", path, &error);
        let file = tokio::fs::File::open(path).await.map_err(unreadable)?;
        let size = file.metadata().await.map_err(unreadable)?.len().to_string();
        let words = if self.args.package.is_some() {
            vec!["install_package", &size]
        } else {
            [&["install_binary", &size], UNITS.as_flattened()].concat()
        };
        self.ssh.run("install Gantry", &words, file).await.map(drop)
    }

    /// Enables and starts the unit of an existing member.
    pub async fn start(&self, role: Role) -> Result<(), ApiError> {
        let action = format!("start the {role}");
        self.ssh.call(&action, &["start", role.as_str()]).await.map(drop)
    }

    /// Restarts the agent if it runs.
    pub async fn restart_agent(&self) -> Result<(), ApiError> {
        self.ssh.call("restart the agent", &["restart_agent"]).await.map(drop)
    }

    /// Starts the existing member, or joins a new one. Returns its ID once the cluster reports it as ready.
    pub async fn ensure_ready(&self, client: &Client, role: Role, member: Option<String>) -> Result<String, ApiError> {
        let is_new = member.is_none();
        let id = match member {
            Some(id) => {
                // The operator may have corrected its host name or configuration after an earlier attempt.
                if role == Role::Agent && self.readiness(client, role, &id, is_new).await.is_err() {
                    self.restart_agent().await?;
                }
                self.start(role).await?;
                id
            }
            None => self.join(client, role).await?,
        };
        let mut last = NotReady::NoResponse;
        let wait = async {
            while let Err(reason) = self.readiness(client, role, &id, is_new).await {
                last = reason;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(self.args.timeout.to_std(), wait).await.is_ok() {
            return Ok(id);
        }
        let words = ["log", role.as_str()];
        let log = self.ssh.run("read the log", &words, tokio::io::empty()).await;
        let log = log
            .unwrap_or_else(|error| error.reason)
            .trim_end()
            .replace('\n', "\n  ");
        let reason = format!(
            "its {role} is not ready after {}: {last}; its log ends with:\n  {log}",
            self.args.timeout
        );
        Err(self
            .error(ErrorCode::Timeout, reason)
            .hint("it keeps trying; remove the cause, and repeat this command"))
    }

    async fn readiness(&self, client: &Client, role: Role, id: &str, is_new: bool) -> Result<(), NotReady> {
        if role == Role::Agent {
            let status = client.node(id).await?.status;
            return (status == NodeStatus::Ready)
                .then_some(())
                .ok_or(NotReady::Node { status });
        }
        let status = client.status().await?;
        match status.servers.iter().find(|server| server.id == id) {
            None => Err(NotReady::NotAdded),
            Some(server) if !server.reachable => Err(NotReady::Unreachable {
                address: server.address.clone(),
            }),
            // An operator may have demoted an existing server.
            Some(server) if is_new && !server.voter => Err(NotReady::CatchingUp),
            Some(_) => Ok(()),
        }
    }

    /// Enrolls a member with a single-use token, which is deleted and revoked afterwards.
    async fn join(&self, client: &Client, role: Role) -> Result<String, ApiError> {
        self.note(&format!("joining the {role}"));
        let ttl = DurationMs(self.args.timeout.0.saturating_add(TOKEN_MARGIN.0));
        let secret = tokens::create_single_use(client, role, ttl).await?;
        let servers = serde_json::json!(self.servers).to_string();
        let seconds = self.timeout_seconds();
        let key = format!("{role}.certificate");
        let known = self.facts.has(&key).then(|| format!("{key}={}", self.facts.get(&key)));
        let known = known.unwrap_or_default();
        let words = ["join", role.as_str(), &servers, &secret, &seconds, &known];
        let joined = self.ssh.call(&format!("join the {role}"), &words).await;
        self.revoke(client, &secret.parse::<Token>()?).await;
        let reply = joined?;
        let find = async {
            loop {
                match self.id(client, &reply, role).await {
                    Ok(Some(id)) => return id,
                    Ok(None) | Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        };
        tokio::time::timeout(self.args.timeout.to_std(), find)
            .await
            .map_err(|_| {
                self.error(
                    ErrorCode::Timeout,
                    format!("its {role} has enrolled, but the cluster does not list it"),
                )
                .hint(format!("see `journalctl -u gantry-{role}` there"))
            })
    }

    /// Revokes a token that has served its purpose. It expires soon anyway, so a failure is only reported.
    pub async fn revoke(&self, client: &Client, token: &Token) {
        if let Err(error) = tokens::revoke(client, None, &token.id.to_string()).await {
            self.note(&format!("warning: failed to revoke join token {}: {error}", token.id));
        }
    }

    /// Returns `--timeout` as an argument for `remote.sh`.
    pub fn timeout_seconds(&self) -> String {
        self.args.timeout.0.div_ceil(1000).to_string()
    }
}
