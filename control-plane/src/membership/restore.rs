//! Turns a backup, or the log of a surviving server, into the first state of a cluster of one. `recovery` continues from there.
//!
//! **Invariant:** the former servers are revoked in that state, and its revision exceeds all of theirs.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use futures::future::join_all;
use gantry_env::{Env, FreshIds, WriteOptions, sync_dir, write_atomic};
use gantry_kube_translate::csi_volumes::recovery::retain_released;
use gantry_model::event::EventKind;
use gantry_model::object::{ClusterRecord, IdentityRecord, Recovery, RecoveryHold, Role};
use gantry_model::version::VersionRange;
use gantry_model::{ApiError, KeyEpoch, ObjectRef, ServerId, Timestamp, plural};
use gantry_pki::{CertificateAuthority, Identity, Subject, Validity};
use gantry_raft::{Keyring, Options};
use gantry_rpc::{Channels, Credentials, Remote};
use gantry_state::{Key, NewEvent, Op, Outcome, State, Transaction};

use crate::membership::config::{ServerConfig, host_of};
use crate::membership::identities::add_revocation;
use crate::membership::init::{ADMIN_LIFETIME, identity_dir, raft_dir, raft_options};
use crate::recovery::backup::Backup;
use crate::recovery::liveness;

/// Added to the revision, so that watches, preconditions and revocation lists never mistake a new revision for one of the lost
/// history. etcd recommends the same figure.
const REVISION_GAP: u64 = 1_000_000_000;

/// Added to the Raft term and to the tunnel key epoch. It is even, so that the same link stays active.
const EPOCH_GAP: u64 = 1_000_000;

/// Exists while `--force-new-cluster` has been carried out and is still given.
const FORCED_FILE: &str = "FORCED";

/// Exists while a restore writes the directory.
const RESTORING_FILE: &str = "RESTORING";

/// Writes a backup to a new data directory, as a cluster of one server at `advertise`. Returns a new admin identity.
///
/// # Errors
/// Fails if the directory contains a server, a former server is still running, or a write fails. It can then be repeated.
pub async fn restore(
    backup: Backup,
    data_dir: &Path,
    advertise: &str,
    removes_unlock_key: bool,
    versions: VersionRange,
    env: &dyn Env,
) -> Result<Identity, ApiError> {
    let raft_dir = raft_dir(data_dir);
    let marker = data_dir.join(RESTORING_FILE);
    check_unused(data_dir)?;
    let cluster = cluster_of(&backup.state)?;
    let now = env.now();
    let id = env.server_id();
    let issue = |role, id: String, hosts: &[String], lifetime| -> Result<Identity, ApiError> {
        let ca = CertificateAuthority::signer(cluster, role)?;
        Ok(ca.issue_for_hosts(&Subject { role, id }, hosts, Validity::starting(now, lifetime), env)?)
    };
    let lifetime = cluster.config.certificate_lifetime;
    let server = issue(Role::Server, id.to_string(), &[host_of(advertise)], lifetime)?;
    let admin = issue(Role::Admin, env.node_id().to_string(), &[], ADMIN_LIFETIME)?;
    check_stopped(&Channels::new(Credentials::new(server.clone())?), &backup.servers).await?;

    let mut message = format!(
        "restored from a backup of revision {}, taken at {}; later changes are lost",
        backup.state.revision(),
        time(backup.taken_at)
    );
    let mut cluster = cluster.clone();
    cluster.last_backup_at = Some(backup.taken_at);
    if removes_unlock_key && cluster.keys.unlock_key.take().is_some() {
        cluster.keys.data_key_generation += 1;
        message.push_str("; removed the unlock key");
    }
    let mut transaction = takeover(&backup.state, cluster, id, backup.servers, env);
    transaction.ops.push(warning(message));
    for (identity, name) in [(&server, advertise), (&admin, "restored-admin")] {
        let record = IdentityRecord::new(identity.role, &identity.id, name, now, identity.peer()?.not_after);
        transaction.ops.push(Op::put(record));
    }
    let term = backup.term + EPOCH_GAP;
    let state = apply(backup.state, term, &transaction)?;

    gantry_pki::ensure_private_dir(data_dir)?;
    write_atomic(&marker, b"", WriteOptions::PRIVATE).map_err(|error| failed(&marker, &error))?;
    // Leftovers of a restore that was interrupted.
    ignore_missing(gantry_sys::tree::remove_all(&raft_dir)).map_err(|error| failed(&raft_dir, &error))?;
    ignore_missing(fs::remove_file(data_dir.join("keys"))).map_err(|error| failed(data_dir, &error))?;
    let keys = Keyring::open(data_dir, &[])?;
    keys.rotate(&cluster_of(&state)?.key_policy())?;
    let options = Options {
        versions,
        keys: keys.clone(),
        ..raft_options(data_dir, id, advertise)
    };
    gantry_raft::write_new_cluster(&options, state, term).await?;
    // Last, because a server does not start without it.
    crate::membership::keys::save_identity(&keys, data_dir, &server)?;
    fs::remove_file(&marker).map_err(|error| failed(&marker, &error))?;
    Ok(admin)
}

/// Fails if a restore would replace anything but the files of an interrupted one.
fn check_unused(data_dir: &Path) -> Result<(), ApiError> {
    let is_foreign = |name: &str| data_dir.join(name).exists() && !data_dir.join(RESTORING_FILE).exists();
    let conflict = |reason: &str| ApiError::conflict(data_dir.display().to_string(), reason);
    if Identity::exists(&identity_dir(data_dir)) || is_foreign("raft") {
        return Err(conflict("already contains a server").hint(
            "specify an empty --data-dir, or keep this server's state with `gantry server --force-new-cluster`",
        ));
    }
    if is_foreign("keys") {
        return Err(conflict("contains the file `keys`, which a restore would replace")
            .hint("specify an empty --data-dir, or move that file away"));
    }
    Ok(())
}

/// Makes this server the only member of its cluster, with what remains of its log, if `--force-new-cluster` is given. It acts only
/// once while the flag is given.
///
/// # Errors
/// Fails without changing the membership if another member is still running or the directory has no state.
pub(crate) async fn force_new_cluster(
    config: &ServerConfig,
    options: &Options,
    channels: &Channels,
    env: &dyn Env,
) -> Result<(), ApiError> {
    let marker = config.data_dir.join(FORCED_FILE);
    match (config.force_new_cluster, marker.exists()) {
        (false, false) => Ok(()),
        (false, true) => {
            let removed = fs::remove_file(&marker).and_then(|()| sync_dir(&config.data_dir));
            removed.map_err(|error| failed(&marker, &error))
        }
        (true, true) => {
            tracing::warn!(
                "ignoring --force-new-cluster, which an earlier start has carried out: remove the flag; to force a new cluster \
                 again, delete {}",
                marker.display()
            );
            Ok(())
        }
        (true, false) => {
            drop_other_members(options, channels, env).await?;
            // After a crash before this write, the next start finds no other member.
            write_atomic(&marker, b"", WriteOptions::PRIVATE).map_err(|error| failed(&marker, &error))
        }
    }
}

async fn drop_other_members(options: &Options, channels: &Channels, env: &dyn Env) -> Result<(), ApiError> {
    let history = gantry_raft::read_history(options).await?;
    let cluster = cluster_of(&history.state)?.clone();
    if history.state.is_revoked(&options.id.to_string()) {
        return Err(gantry_rpc::status::revoked(Role::Server, &options.id.to_string()));
    }
    let mut former = history.servers;
    former.retain(|(id, _)| *id != options.id);
    if former.is_empty() && history.damage.is_none() {
        tracing::warn!("--force-new-cluster has no effect: this server is the only member already");
        return Ok(());
    }
    check_stopped(channels, &former).await?;
    let names: Vec<String> = former.iter().map(|(id, address)| format!("{id} ({address})")).collect();
    let mut causes = Vec::new();
    if !names.is_empty() {
        causes.push(format!("and revoked the servers {}", names.join(", ")));
    }
    causes.extend(history.damage.as_ref().map(|damage| format!("although {damage}")));
    let last_event = history
        .state
        .events()
        .next_back()
        .map_or(cluster.created_at, |event| event.at);
    let message = format!(
        "forced a new cluster from server {} {}; changes that were accepted after revision {} are lost \
         (the last event here is from {}); kept {} that may never have been acknowledged",
        options.id,
        causes.join(", "),
        history.state.revision(),
        time(last_event),
        plural(history.unconfirmed, "write")
    );
    let mut transaction = takeover(&history.state, cluster, options.id, former, env);
    transaction.ops.push(warning(message.clone()));
    let term = history.term + 1;
    gantry_raft::write_new_cluster(options, apply(history.state, term, &transaction)?, term).await?;
    tracing::warn!("{message}");
    Ok(())
}

fn cluster_of(state: &State) -> Result<&ClusterRecord, ApiError> {
    state.cluster().ok_or_else(|| {
        ApiError::not_found("this server", "has no state of a cluster")
            .hint("use another server, or `gantry cluster restore`")
    })
}

/// Fails if one of the servers accepts a connection, because two clusters would then compete for the nodes.
async fn check_stopped(channels: &Channels, servers: &[(ServerId, String)]) -> Result<(), ApiError> {
    let probes = servers
        .iter()
        .map(|(id, address)| channels.probe(address, Remote::Server(*id)));
    let Some(running) = join_all(probes).await.iter().position(Result::is_ok) else {
        return Ok(());
    };
    let (id, address) = &servers[running];
    let reason = format!("is still running at {address}");
    Err(ApiError::conflict(format!("server {id}"), reason).hint(
        "if `gantry cluster status` shows a leader, no recovery is needed; otherwise stop all other servers first",
    ))
}

/// Returns the transaction that revokes all servers but `own` and all join tokens, and starts the hold.
fn takeover(
    state: &State,
    mut cluster: ClusterRecord,
    own: ServerId,
    former_servers: Vec<(ServerId, String)>,
    env: &dyn Env,
) -> Transaction {
    let now = env.now();
    let mut transaction = Transaction::new(now, Vec::new());
    let enrolled = state.identities().filter(|record| record.role == Role::Server);
    let members = former_servers.iter().map(|(id, _)| id.to_string());
    let mut revoked: BTreeSet<String> = enrolled.map(|record| record.id.clone()).chain(members).collect();
    revoked.remove(&own.to_string());
    for id in &revoked {
        add_revocation(&mut transaction, state, Role::Server, id);
    }
    // The lost history may have used or revoked any of them.
    let tokens = state.tokens().map(|token| Op::Delete(Key::Token(token.id)));
    transaction.ops.extend(tokens);
    transaction.ops.extend(gantry_leader::suspend_volumes(state, now));
    transaction.ops.extend(retain_released(state, env));
    transaction
        .ops
        .extend(gantry_leader::tasks::machines::suspend(state, now));
    // Nodes may be sending on either link, so none may be rekeyed until all have acknowledged this epoch.
    cluster.tunnels.epoch = KeyEpoch {
        number: cluster.tunnels.epoch.number + EPOCH_GAP,
        is_settled: false,
    };
    cluster.recovery = Some(Recovery {
        at: now,
        former_servers,
        hold: Some(RecoveryHold {
            reason: "contacting the nodes".to_string(),
            is_confirmed: false,
        }),
        is_reconciled: false,
    });
    transaction.ops.push(Op::put(cluster));
    transaction
}

fn apply(mut state: State, term: u64, transaction: &Transaction) -> Result<State, ApiError> {
    let index = state.revision() + REVISION_GAP;
    let expected = state.nodes().filter(|node| liveness::is_expected(&state, node));
    let expected = expected.map(|node| node.id).collect();
    match state.apply_or_reject(index, term, transaction).0 {
        Outcome::Committed { .. } => {
            liveness::reset(&mut state, term, &expected);
            Ok(state)
        }
        Outcome::Rejected(reason) => Err(ApiError::internal("recovery", reason.to_string())),
    }
}

fn warning(message: String) -> Op {
    Op::Record(NewEvent::new(ObjectRef::cluster(), EventKind::Warning, message))
}

fn time(at: Timestamp) -> jiff::Timestamp {
    jiff::Timestamp::from_second((at.0 / 1000).cast_signed()).unwrap_or_default()
}

fn ignore_missing(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn failed(path: &Path, error: &io::Error) -> ApiError {
    ApiError::internal(path.display().to_string(), error.to_string()).hint("check the directory's owner and free space")
}

#[cfg(test)]
mod tests {
    use gantry_model::ErrorCode;

    use super::*;

    #[test]
    fn only_the_keys_of_an_interrupted_restore_are_replaced() {
        let dir = tempfile::tempdir().expect("a directory");
        check_unused(dir.path()).expect("empty");
        fs::write(dir.path().join("keys"), "other").expect("written");
        assert_eq!(check_unused(dir.path()).expect_err("in use").code, ErrorCode::Conflict);
        fs::write(dir.path().join(RESTORING_FILE), "").expect("written");
        check_unused(dir.path()).expect("interrupted");
    }
}
