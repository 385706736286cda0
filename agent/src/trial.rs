//! Finds out whether this build can read the agent's files, before an upgrade relies on that.
//!
//! An agent repairs a file that it cannot read: it replaces the replica of a record, for example. A new binary that lacks a migration
//! would do that to every replica of every node. So it runs this check first, and exits, which brings the previous binary back. That
//! one runs the check before it stops, so that it refuses the upgrade, and restarts nothing, if a file is really damaged.
//!
//! **Invariant:** the check changes nothing, and covers every durable record in `docs/design/agent-files.md`.

use std::path::{Path, PathBuf};

use gantry_model::ApiError;
use gantry_pki::{IDENTITY_FILE, Identity};

use crate::engine::store::RecordStore;
use crate::host::blocking;
use crate::session::membership;
use crate::{csi, data_dir, drivers, volume_moves};

/// The check of a new binary on trial.
pub(crate) async fn check_as_new_binary(data_dir: PathBuf, run_dir: PathBuf) -> Result<(), ApiError> {
    let checked = blocking(move || check_files(&data_dir, &run_dir)).await;
    checked.map_err(|error| {
        error.hint("nothing was changed; run the upgrade again, and if it fails in the same way, use a release that reads this file")
    })
}

/// The check of the running agent `object`, before it stops for an upgrade.
pub(crate) async fn check_before_upgrade(object: String, data_dir: PathBuf, run_dir: PathBuf) -> Result<(), ApiError> {
    let checked = blocking(move || check_files(&data_dir, &run_dir)).await;
    checked.map_err(|error| {
        ApiError::conflict(object, format!("has a damaged file: {}", error.reason)).hint(
            "follow the remedy of `gantry doctor` if it has one; otherwise restore the file, or delete it and restart the agent, which \
             may replace the replica that it belongs to; then upgrade again",
        )
    })
}

fn check_files(data_dir: &Path, run_dir: &Path) -> Result<(), ApiError> {
    let identity_dir = data_dir.join("identity");
    if Identity::exists(&identity_dir) {
        let path = identity_dir.join(IDENTITY_FILE);
        let loaded = Identity::load(&identity_dir);
        loaded.map_err(|error| ApiError::internal("agent", format!("failed to load {}: {error}", path.display())))?;
    }
    membership::check_files(&identity_dir)?;
    data_dir::check::assignments(data_dir, run_dir)?;
    RecordStore::check_files(data_dir)?;
    csi::recovery::check_files(&data_dir.join("csi"))?;
    volume_moves::check_files(data_dir)?;
    drivers::file_check::check_files(data_dir)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use gantry_env::with_checksum;

    use super::*;

    const DURABLE: [&str; 26] = [
        "identity/identity.pem",
        "identity/instance.json",
        "identity/token-id.json",
        "identity/rejected.json",
        "identity/revocations.json",
        "servers.json",
        "set.json",
        "secrets.json",
        "replicas/1/record.json",
        "replicas/1/user-ids",
        "containers/synced/record.json",
        "networks/1",
        "csi/volume-1.json",
        "images/tags.json",
        "images/roots/registry.json",
        "kept.json",
        "names.json",
        "names-recovery",
        "volumes/data/labels.json",
        "volumes/data/device.json",
        "volumes/data/shipped.json",
        "volumes/data/lineage.json",
        "volumes/.anonymous.1/data/lineage.json",
        "volumes/.moves/1/staged.json",
        "volumes/.moves/1/complete/taken_at",
        "volumes/.moves/1/complete/volumes/data/lineage.json",
    ];

    const DISPOSABLE: [&str; 7] = [
        "replicas/1/boot.json",
        "replicas/1/bundle/container.json",
        "replicas/1/bundle/process.json",
        "containers/1/bundle/root.json",
        "containers/1/record.json",
        "containers/1/starting.json",
        "volumes/data/quota.json",
    ];

    /// Returns whether a directory with this file fails the check, which must then name the file.
    fn is_refused(file: &str, content: &[u8]) -> bool {
        let dir = tempfile::tempdir().expect("a temp dir");
        let path = dir.path().join(file);
        for (path, content) in [
            (&dir.path().join("containers/synced/synced"), &[][..]),
            (&path, content),
        ] {
            fs::create_dir_all(path.parent().expect("it has a directory")).expect("created");
            fs::write(path, content).expect("written");
        }
        let checked = check_files(dir.path(), dir.path());
        assert_eq!(fs::read(&path).expect("it is kept"), content);
        checked
            .inspect_err(|error| assert!(error.to_string().contains(file), "{file}: {error}"))
            .is_err()
    }

    #[test]
    fn a_record_of_another_format_is_refused_by_its_name() {
        for file in DURABLE.into_iter().chain(DISPOSABLE) {
            assert!(is_refused(file, &with_checksum(b"0.5")), "{file}");
        }
        assert!(is_refused("replicas/1/bundle/exit.json", b"0.5"));
    }

    #[test]
    fn only_a_disposable_record_may_be_torn() {
        for file in DURABLE {
            assert!(is_refused(file, b"{"), "{file}");
        }
        for file in DISPOSABLE {
            assert!(!is_refused(file, b"{"), "{file}");
        }
    }
}
