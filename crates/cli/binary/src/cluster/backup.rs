//! `gantry cluster backup` and `restore`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use gantry_cli_library::output::{self, age};
use gantry_cli_library::{Global, Outcome, address, file_error, short_id};
use gantry_client::{Client, Config, Context, stream_error};
use gantry_control_plane::SERVER_PORT;
use gantry_control_plane::backup::{Backup, Encryption, Recipient, decrypt, encrypt, is_encrypted};
use gantry_env::{Env, System, WriteOptions, write_atomic};
use gantry_model::{ApiError, plural};
use gantry_pki::{CaDigest, certificate_der};
use gantry_proto::api::backups_client::BackupsClient;
use gantry_proto::api::{BackupSummary, ConfirmBackupRequest, CreateBackupRequest};
use gantry_rpc::BearerChannel;
use gantry_volume_backup::Location;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::repository;
use crate::daemon;
use crate::daemon::data_owner::AsOwner;
use crate::daemon::server::AdvertisedFile;

// Arguments of `gantry cluster backup`.
#[derive(Debug, Args)]
pub struct BackupArgs {
    /// File to write; an existing one is replaced only by a complete backup
    #[arg(required_unless_present = "to")]
    file: Option<PathBuf>,
    /// Save to this restic repository instead: /DIRECTORY or s3:URL/BUCKET, with RESTIC_PASSWORD and AWS_* in the environment
    #[arg(long, value_name = "REPOSITORY", conflicts_with = "file")]
    to: Option<Location>,
    /// Encrypt to this public key from age-keygen; may be repeated
    #[arg(long, value_name = "KEY", conflicts_with = "passphrase_file")]
    recipient: Vec<Recipient>,
    /// Encrypt with the passphrase in this file, or - for stdin
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

// Arguments of `gantry cluster restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Backup file
    #[arg(required_unless_present = "from")]
    file: Option<PathBuf>,
    /// Read from this restic repository instead, as for `cluster backup --to`
    #[arg(long, value_name = "REPOSITORY", conflicts_with = "file")]
    from: Option<Location>,
    /// Snapshot ID in that repository [default: the latest]
    #[arg(long, value_name = "ID", requires = "from", conflicts_with = "file")]
    snapshot: Option<String>,
    /// Server data directory, which must not contain a server
    #[arg(long, value_name = "DIR", default_value = daemon::SERVER_DIR)]
    data_dir: PathBuf,
    /// Address advertised to other machines [default: this machine's address, port 7600]
    #[arg(long, value_name = "HOST:PORT", value_parser = daemon::parse_advertised)]
    advertise: Option<String>,
    /// File with the backup's passphrase, age identity or unlock key, or - for stdin
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Let the server start without the unlock key that the cluster had, for example because it is lost
    #[arg(long)]
    remove_unlock_key: bool,
    /// Only verify the backup and describe it
    #[arg(long)]
    dry_run: bool,
}

/// Writes a backup, and then records that in the cluster.
pub async fn backup(global: &Global, args: &BackupArgs) -> Outcome {
    let passphrase = args.passphrase_file.as_deref().map(read_secret).transpose()?;
    let encryption = match &passphrase {
        Some(passphrase) => Some(Encryption::Passphrase(passphrase)),
        None => (!args.recipient.is_empty()).then_some(Encryption::Recipients(&args.recipient)),
    };
    if let Some(file) = &args.file {
        check_target(file, args.passphrase_file.as_deref())?;
    }
    let mut backups = connect(&Client::open(global).await?).await?;
    let (mut file, summary) = download(&mut backups, encryption.is_some()).await?;
    if let Some(encryption) = encryption {
        file = encrypt(&file, encryption)?;
    }
    let (name, place, mut json) = store(args, &file).await?;
    let confirmation = ConfirmBackupRequest {
        taken_at_ms: summary.taken_at_ms,
    };
    if let Err(status) = backups.confirm(confirmation).await {
        let error = stream_error(&status);
        output::note(&format!(
            "warning: the backup is complete, but its time was not recorded: {error}"
        ));
    }
    let protection = match (is_encrypted(&file), encryption) {
        (true, Some(_)) => "encrypted",
        (true, None) => "encrypted with the unlock key",
        (false, _) if args.to.is_some() => {
            output::note("the repository's password now gives access to the CA key and all secrets; see --recipient");
            "encrypted with the repository's password"
        }
        (false, _) => {
            output::note(
                "warning: the backup holds the CA key and all secrets; encrypt it with --recipient or --passphrase-file",
            );
            "not encrypted"
        }
    };
    let bytes = file.len();
    let revision = summary.revision;
    json["bytes"] = json!(bytes);
    json["revision"] = json!(revision);
    json["taken_at"] = json!(summary.taken_at_ms);
    json["encrypted"] = json!(is_encrypted(&file) || args.to.is_some());
    let text = || format!("Saved revision {revision} to {place}: {bytes} bytes, {protection}.\n");
    global.print(&name, &json, text)
}

/// Writes a backup to its file or repository. Returns its name, and where it is as text and as JSON.
async fn store(args: &BackupArgs, file: &[u8]) -> Result<(String, String, Value), ApiError> {
    if let Some(location) = &args.to {
        let id = repository::save(location, file.to_vec()).await?;
        let place = format!("snapshot {} in {location}", short_id(&id));
        let json = json!({ "repository": location.to_string(), "snapshot": id });
        return Ok((id, place, json));
    }
    let path = args.file.clone().unwrap_or_default();
    write_atomic(&path, file, WriteOptions::PRIVATE).map_err(|error| file_error("be written", &path, &error))?;
    let path = path.display().to_string();
    Ok((path.clone(), path.clone(), json!({ "file": path })))
}

/// Fails unless the backup can be written to `file` and read again.
fn check_target(file: &Path, passphrase_file: Option<&Path>) -> Result<(), ApiError> {
    let invalid = |reason: &str| ApiError::invalid(file.display().to_string(), reason);
    if file == Path::new("-") {
        return Err(invalid("a backup cannot be written to standard output").hint("name a file"));
    }
    if fs::metadata(file).is_ok_and(|found| !found.is_file()) {
        return Err(invalid("is not a regular file"));
    }
    let passphrase_file = passphrase_file.and_then(|path| fs::canonicalize(path).ok());
    if passphrase_file.is_some() && passphrase_file == fs::canonicalize(file).ok() {
        return Err(invalid("is the passphrase file, which the backup would replace").hint("name another file"));
    }
    Ok(())
}

async fn connect(client: &Client) -> Result<BackupsClient<BearerChannel>, ApiError> {
    client.channel().await.map(BackupsClient::new)
}

/// Receives a backup and verifies its checksum.
async fn download(
    backups: &mut BackupsClient<BearerChannel>,
    client_encrypts: bool,
) -> Result<(Vec<u8>, BackupSummary), ApiError> {
    let response = backups.create(CreateBackupRequest { client_encrypts }).await;
    let mut parts = response.map_err(|status| stream_error(&status))?.into_inner();
    let mut file = Vec::new();
    let mut summary = None;
    while let Some(part) = parts.message().await.map_err(|status| stream_error(&status))? {
        file.extend_from_slice(&part.data);
        summary = part.summary;
    }
    match summary {
        Some(summary) if summary.sha256[..] == Sha256::digest(&file)[..] => Ok((file, summary)),
        Some(_) | None => Err(ApiError::unavailable("backup", "arrived incomplete or corrupt").hint("try again")),
    }
}

/// Writes a backup to a new data directory, and saves an admin context for the restored cluster.
pub async fn restore(global: &Global, args: RestoreArgs) -> Outcome {
    let versions = gantry_rpc::supported_versions()?;
    let (file, object) = read_backup(&args).await?;
    let backup = Backup::decode(&object, &file, versions)?;
    let cluster = backup.state.cluster().cloned();
    let cluster = cluster.ok_or_else(|| ApiError::invalid("backup", "contains no cluster"))?;
    let state = &backup.state;
    let name = cluster.name;
    let nodes = state.nodes().count();
    let services = state.services().count();
    let replicas = state.replicas().count();
    let mut json = json!({
        "cluster": name, "revision": state.revision(), "taken_at": backup.taken_at,
        "nodes": nodes, "services": services, "replicas": replicas,
    });
    let description = format!(
        "Backup of cluster {name} at revision {}, taken {}: {}, {}, {}.\n",
        state.revision(),
        age::ago(System.now(), backup.taken_at),
        plural(nodes, "node"),
        plural(services, "service"),
        plural(replicas, "replica"),
    );
    if args.dry_run {
        return global.print(&name, &json, || description);
    }
    let config = Config::from(global);
    let ca = certificate_der(&cluster.root.certificate_pem).map_err(ApiError::from)?;
    config.check_overwrite(Some(CaDigest::of(&ca)))?;
    let advertise = match &args.advertise {
        Some(advertise) => address::with_port(advertise, SERVER_PORT),
        None => daemon::local_address(&[], SERVER_PORT),
    };
    // The snapshot holds the CA key and every secret.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let as_owner = AsOwner::of(&args.data_dir)?;
    let admin = gantry_control_plane::restore(
        backup,
        &args.data_dir,
        &advertise,
        args.remove_unlock_key,
        versions,
        &System,
    )
    .await?;
    if args.advertise.is_some() {
        AdvertisedFile::of(&args.data_dir).write(&advertise);
    }
    drop(as_owner);
    if cluster.keys.unlock_key.is_some() && !args.remove_unlock_key {
        output::note(
            "the server needs the unlock key that the cluster had when the backup was taken; if that is lost, empty the data \
             directory and restore again with --remove-unlock-key",
        );
    }
    let context = Context {
        cluster: name.clone(),
        servers: vec![advertise.clone()],
    };
    let saved = context.save(&config, &admin);
    let dir =
        saved.map_err(|error| error.hint("empty the data directory, and restore again with a writable --context"))?;
    json["advertise"] = json!(advertise);
    json["context"] = json!(dir);
    global.print(&name, &json, || {
        format!(
            "{description}Changes after it are lost, including revocations, and its servers and join tokens are revoked. Your identity is in {}.\n\n\
             Start the server here; it contacts the nodes:\n    gantry server --data-dir {} --advertise {advertise}\n\n\
             Then check whether the cluster waits for you:\n    gantry cluster status\n",
            dir.display(),
            args.data_dir.display(),
        )
    })
}

/// Returns the content of the backup file, decrypted, and its name in errors.
async fn read_backup(args: &RestoreArgs) -> Result<(Vec<u8>, String), ApiError> {
    let (file, object) = if let Some(location) = &args.from {
        let file = repository::load(location, args.snapshot.as_deref()).await?;
        (file, format!("backup in {location}"))
    } else {
        let path = args.file.clone().unwrap_or_default();
        let file = fs::read(&path).map_err(|error| file_error("be read", &path, &error))?;
        (file, path.display().to_string())
    };
    match (&args.key_file, is_encrypted(&file)) {
        (Some(key_file), true) => Ok((decrypt(&file, &read_secret(key_file)?)?, object)),
        (None, false) => Ok((file, object)),
        (None, true) => Err(ApiError::invalid(object, "is encrypted")
            .hint("name a file with its passphrase, age identity or unlock key with --key-file")),
        // Otherwise anyone could substitute a file for one that a passphrase authenticates.
        (Some(_), false) => Err(ApiError::invalid(object, "is not encrypted").hint("omit --key-file")),
    }
}

/// Reads a file, or stdin for `-`, without its final line break.
fn read_secret(path: &Path) -> Result<String, ApiError> {
    let text = match path == Path::new("-") {
        true => io::read_to_string(io::stdin()),
        false => fs::read_to_string(path),
    };
    let text = text.map_err(|error| file_error("be read", path, &error))?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err(ApiError::invalid(path.display().to_string(), "is empty")),
        secret => Ok(secret.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_needs_a_file_of_its_own() {
        let dir = tempfile::tempdir().expect("a directory");
        let phrase = dir.path().join("phrase");
        let file = dir.path().join("backup");
        fs::write(&phrase, "secret").expect("written");
        check_target(&file, Some(phrase.as_path())).expect("another file");
        check_target(&file, Some(Path::new("-"))).expect("a passphrase from stdin");
        for target in [phrase.as_path(), dir.path(), Path::new("-")] {
            assert!(
                check_target(target, Some(phrase.as_path())).is_err(),
                "{}",
                target.display()
            );
        }
    }
}
