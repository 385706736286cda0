//! `gantry server`: runs a control plane server.

use std::net::SocketAddr;
use std::num::{NonZeroU64, NonZeroUsize};
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use gantry_cli_library::{Outcome, address};
use gantry_control_plane::backup::{BackupSchedule, Recipient};
use gantry_control_plane::{JoinConfig, MachinePool, SERVER_PORT, ServerConfig};
use gantry_env::{WriteOptions, read_checksummed, write_checksummed};
use gantry_model::{ApiError, DurationMs};

use super::data_owner::become_owner;
use super::{JoinArgs, LogArgs, RemoteUpgradeArgs};
use crate::daemon;

// Arguments of `gantry server`.
#[derive(Debug, Args)]
pub struct ServerArgs {
    /// Configuration file, whose keys are these flags [default: /etc/gantry/server.yaml, if it exists]
    // Read by `config_file` before the command line is parsed.
    #[arg(long = "config", id = "config", value_name = "FILE")]
    _config: Option<PathBuf>,
    /// Server data directory
    #[arg(long, value_name = "DIR", default_value = daemon::SERVER_DIR)]
    data_dir: PathBuf,
    /// Address to listen on; 0.0.0.0 includes IPv6 if the advertised address is IPv6
    #[arg(long, value_name = "ADDRESS:PORT", default_value_t = SocketAddr::from(([0, 0, 0, 0], SERVER_PORT)))]
    listen: SocketAddr,
    /// Address advertised to other machines [default: the previous value, or this machine's address and the listen
    /// port]
    #[arg(long, value_name = "HOST:PORT", value_parser = daemon::parse_advertised)]
    advertise: Option<String>,
    /// Additional name or IP address for the TLS certificate that registry and Docker clients verify, such as a load balancer's
    #[arg(long = "tls-name", value_name = "HOST")]
    name: Vec<String>,
    /// File with the cluster's unlock key, if it has one; may list several [default: wait for `gantry cluster unlock`]
    #[arg(long, value_name = "FILE")]
    unlock_key_file: Option<PathBuf>,
    /// Pool of machines that a provider program creates and deletes: name=NAME,provider=PATH,max=COUNT,cpu=CORES,memory=BYTES[,KEY=VALUE...]
    #[arg(long, value_name = "SETTINGS")]
    machine_pool: Vec<MachinePool>,
    /// Let users sign in with a device code; anyone who gets a user to confirm such a code gets that user's session
    #[arg(long)]
    device_flow: bool,
    /// After the permanent loss of a majority or of log entries, make this server the only member and revoke the others; acts only once
    #[arg(long)]
    force_new_cluster: bool,
    /// Log entries between two Raft snapshots
    // For tests, which would otherwise need 20,000 writes to see one.
    #[arg(long, value_name = "COUNT", env = "GANTRY_SNAPSHOT_ENTRIES", hide = true)]
    snapshot_entries: Option<NonZeroU64>,
    /// Instead of serving, install the signed release on stdin
    // For `gantry-upgrade@.service`. As a flag of this command, it gets the release keys from the server's configuration file.
    #[arg(long, hide = true)]
    install_upgrade: bool,
    #[command(flatten)]
    backups: ScheduleArgs,
    #[command(flatten)]
    join: JoinArgs,
    #[command(flatten)]
    upgrade: RemoteUpgradeArgs,
    #[command(flatten)]
    log: LogArgs,
}

// Options of scheduled backups.
#[derive(Debug, Args)]
struct ScheduleArgs {
    /// Write backups to this directory on a schedule
    #[arg(long, value_name = "DIR")]
    backup_dir: Option<PathBuf>,
    /// Time between scheduled backups
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_interval, requires = "backup_dir")]
    backup_interval: DurationMs,
    /// Number of scheduled backups to retain
    #[arg(long, value_name = "COUNT", default_value = "48", requires = "backup_dir")]
    backup_keep: NonZeroUsize,
    /// Encrypt scheduled backups to this public key from age-keygen; may be repeated
    #[arg(long, value_name = "KEY", requires = "backup_dir")]
    backup_recipient: Vec<Recipient>,
}

impl ScheduleArgs {
    fn into_schedule(self) -> Option<BackupSchedule> {
        Some(BackupSchedule {
            dir: self.backup_dir?,
            interval: self.backup_interval,
            keep: self.backup_keep,
            recipients: self.backup_recipient,
        })
    }
}

/// File names have a resolution of one second.
fn parse_interval(text: &str) -> Result<DurationMs, &'static str> {
    let interval = text.parse::<DurationMs>().ok();
    let interval = interval.filter(|interval| *interval >= DurationMs::secs(1));
    interval.ok_or("expected a duration of at least 1s, such as 6h")
}

/// Runs the server until it receives a signal.
pub async fn run(args: ServerArgs) -> Outcome {
    if args.install_upgrade {
        return Ok(gantry_upgrade::run_installer(&args.upgrade.policy())?);
    }
    // The Raft log and snapshots hold the CA key and every secret.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let _traces = args.log.start("gantry-server")?;
    daemon::check_not_dev(&args.data_dir)?;
    gantry_pki::ensure_private_dir(&args.data_dir)?;
    let join = args.join.resolve(SERVER_PORT, &args.data_dir)?;
    become_owner(&args.data_dir)?;
    if gantry_upgrade::is_on_trial() && args.advertise.is_none() {
        let checked = AdvertisedFile::of(&args.data_dir).check();
        checked.inspect_err(gantry_upgrade::report_trial_error)?;
    }
    let servers = join.as_ref().map(|(servers, _)| servers.clone()).unwrap_or_default();
    let advertise = advertised(&args, &servers);
    let config = ServerConfig {
        listen: gantry_rpc::local_address::listen_address(args.listen, &advertise),
        advertise,
        is_advertise_detected: args.advertise.is_none() && AdvertisedFile::of(&args.data_dir).read().is_none(),
        data_dir: args.data_dir,
        backups: args.backups.into_schedule(),
        machine_pools: distinct(args.machine_pool)?,
        snapshot_entries: args.snapshot_entries,
        force_new_cluster: args.force_new_cluster,
        allows_device_flow: args.device_flow,
        console: gantry_console_assets::FILES,
        manifest_trial: Some(gantry_upgrade::RUNNING_BINARY.into()),
        unlock_key_file: args.unlock_key_file,
        names: [vec![address::host_name()], args.name].concat(),
        join: join.map(|(servers, token)| JoinConfig { servers, token }),
        versions: gantry_rpc::supported_versions()?,
        remote_upgrade: args.upgrade.policy(),
    };
    let shutdown = daemon::shutdown_on_signal()?;
    let outcome = gantry_control_plane::run(config, shutdown.clone()).await;
    outcome.inspect_err(gantry_upgrade::report_trial_error)?;
    Ok(daemon::restart_if_upgrading(&shutdown)?)
}

fn distinct(pools: Vec<MachinePool>) -> Result<Vec<MachinePool>, ApiError> {
    for (index, pool) in pools.iter().enumerate() {
        if pools[..index].iter().any(|other| other.name == pool.name) {
            return Err(
                ApiError::invalid(format!("machine pool {}", pool.name), "is defined twice").hint("rename one of them"),
            );
        }
    }
    Ok(pools)
}

/// Returns the advertised address. An address given here or to `cluster init` is saved and used until another one is
/// given.
fn advertised(args: &ServerArgs, servers: &[String]) -> String {
    let saved = AdvertisedFile::of(&args.data_dir);
    match &args.advertise {
        Some(advertise) => {
            let advertise = address::with_port(advertise, args.listen.port());
            // The installed binary saves it after the trial.
            if !gantry_upgrade::is_on_trial() {
                saved.write(&advertise);
            }
            advertise
        }
        None => saved.read().unwrap_or_else(|| daemon::advertised(args.listen, servers)),
    }
}

/// The file that stores the server's advertised address.
pub struct AdvertisedFile(PathBuf);

impl AdvertisedFile {
    /// Returns the file in a server's data directory.
    pub fn of(data_dir: &Path) -> Self {
        Self(data_dir.join("advertise"))
    }

    /// Saves the address. A failure is not fatal, but the address must then be given again on the next start.
    pub fn write(&self, advertise: &str) {
        let dir = self.0.parent().map_or(Ok(()), fs::create_dir_all);
        if let Err(error) = dir.and_then(|()| write_checksummed(&self.0, advertise.as_bytes(), WriteOptions::PRIVATE)) {
            tracing::warn!(%error, file = %self.0.display(), "failed to save the advertised address");
        }
    }

    /// Fails if the file exists and is unreadable, in which case the server might advertise another address.
    fn check(&self) -> Result<(), ApiError> {
        match read_checksummed(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let reason = format!("failed to read {}: {error}", self.0.display());
                Err(ApiError::internal("server", reason).hint("restart the server with --advertise, and upgrade again"))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn read(&self) -> Option<String> {
        match read_checksummed(&self.0) {
            Ok(address) => String::from_utf8(address).ok(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                let file = self.0.display();
                tracing::warn!(%error, %file, "ignoring the saved address; specify --advertise once to save it again");
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_address_persists_until_replaced() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = AdvertisedFile::of(&dir.path().join("server"));
        assert_eq!(file.read(), None);
        file.write("10.0.0.1:7600");
        file.write("10.0.0.2:7600");
        assert_eq!(file.read().as_deref(), Some("10.0.0.2:7600"));
    }
}
