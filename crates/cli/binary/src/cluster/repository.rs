//! Stores backups of the cluster in a restic repository, with the credentials in restic's environment variables.

use gantry_cli_library::stderr_is_tty;
use gantry_dialer::Dialer;
use gantry_model::{ApiError, ErrorCode};
use gantry_volume_backup::{Credentials, Error, INTERACTIVE_LOCK_WAIT, Location, Repository, UNATTENDED_LOCK_WAIT};

/// The snapshots have the path `/cluster`.
const SERIES: &str = "gantry/cluster";

/// The name of their only file.
const FILE_NAME: &str = "cluster.backup";

/// Saves a backup, creating the repository if necessary, and returns the ID of the snapshot.
pub async fn save(location: &Location, file: Vec<u8>) -> Result<String, ApiError> {
    with_credentials(location, move |location, credentials| {
        let repository = Repository::open_or_create(location, credentials, &Dialer::unrestricted())?;
        let lock_wait = match stderr_is_tty() {
            true => INTERACTIVE_LOCK_WAIT,
            false => UNATTENDED_LOCK_WAIT,
        };
        Ok(repository
            .backup_file(SERIES, FILE_NAME, file.as_slice(), lock_wait)?
            .id)
    })
    .await
}

/// Returns the backup in the snapshot with this ID prefix, or in the latest.
pub async fn load(location: &Location, snapshot: Option<&str>) -> Result<Vec<u8>, ApiError> {
    let selector = snapshot.unwrap_or("latest").to_string();
    with_credentials(location, move |location, credentials| {
        let repository = Repository::open(location, credentials, &Dialer::unrestricted())?;
        let mut file = Vec::new();
        repository.dump_file(&repository.find(SERIES, &selector)?, &mut file)?;
        Ok(file)
    })
    .await
}

async fn with_credentials<T: Send + 'static>(
    location: &Location,
    work: impl FnOnce(&Location, &Credentials) -> Result<T, Error> + Send + 'static,
) -> Result<T, ApiError> {
    let object = format!("repository {location}");
    let location = location.clone();
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let missing = || {
        ApiError::invalid(&object, "RESTIC_PASSWORD is not set")
            .hint("set it in the environment, and for S3 also AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
    };
    let credentials = Credentials {
        password: variable("RESTIC_PASSWORD").ok_or_else(missing)?,
        access_key_id: variable("AWS_ACCESS_KEY_ID"),
        secret_access_key: variable("AWS_SECRET_ACCESS_KEY"),
        region: variable("AWS_DEFAULT_REGION").or_else(|| variable("AWS_REGION")),
    };
    let done = tokio::task::spawn_blocking(move || work(&location, &credentials)).await;
    let done = done.map_err(|error| ApiError::internal(&object, error.to_string()))?;
    done.map_err(|error| ApiError::new(code(&error), "backup", error.to_string()))
}

const fn code(error: &Error) -> ErrorCode {
    match error {
        Error::NoRepository { .. } | Error::NoSnapshot { .. } => ErrorCode::NotFound,
        Error::WrongPassword { .. } | Error::Denied { .. } => ErrorCode::Denied,
        Error::Unreachable { .. } | Error::Request { .. } => ErrorCode::Unavailable,
        Error::Locked { .. } | Error::LockLost => ErrorCode::Conflict,
        _ => ErrorCode::Invalid,
    }
}
