//! The paths of the node that the helper of a repository sees.

use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use gantry_helper::VisiblePath;
use gantry_volume_backup::{Error, Location};

use super::jobs::IfMissing;

/// What identifies the holder of a lock, and the boot in which a file was last read.
const IDENTITY: [&str; 4] = [
    "/etc/machine-id",
    "/proc/1/stat",
    "/proc/self/ns/pid",
    "/proc/sys/kernel/random/boot_id",
];

/// What the resolver of the C library and the search for CA certificates read. All of `/etc` would include the node's credentials.
const NETWORK: [&str; 17] = [
    "/usr",
    "/lib",
    "/lib64",
    "/etc/ld.so.cache",
    "/etc/gai.conf",
    "/etc/host.conf",
    "/etc/hosts",
    "/etc/nsswitch.conf",
    "/etc/resolv.conf",
    "/run/systemd/resolve",
    "/etc/ca-certificates",
    "/etc/pki/ca-trust",
    "/etc/pki/tls/certs",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
    "/etc/ssl/certs",
    "/var/lib/ca-certificates",
];

/// Returns the paths for a repository, whose directory is created if it may be missing. `temporary` takes the place of `/tmp`.
pub(super) fn paths(
    location: &Location,
    if_missing: IfMissing,
    temporary: Option<&Path>,
) -> Result<Vec<VisiblePath>, Error> {
    // On a full disk, the helper finds that it cannot write, and then keeps its temporary data in memory.
    let mut paths = vec![match temporary {
        Some(temporary) => VisiblePath {
            target: std::env::temp_dir(),
            ..VisiblePath::writable(temporary)
        },
        None => VisiblePath::writable(std::env::temp_dir()),
    }];
    paths.extend(IDENTITY.map(VisiblePath::read_only));
    match location {
        Location::Directory(directory) => {
            if if_missing == IfMissing::Create {
                create(directory)?;
            }
            paths.push(VisiblePath::writable(directory));
        }
        Location::S3 { .. } => {
            paths.extend(NETWORK.map(VisiblePath::read_only));
            for variable in ["SSL_CERT_DIR", "SSL_CERT_FILE"] {
                let named = std::env::var_os(variable).unwrap_or_default();
                let named = std::env::split_paths(&named).filter(|path| path.is_absolute());
                paths.extend(named.map(VisiblePath::read_only));
            }
        }
    }
    Ok(paths)
}

fn create(directory: &Path) -> Result<(), Error> {
    if directory.is_dir() {
        return Ok(());
    }
    let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    let synced = created.and_then(|()| directory.parent().map_or(Ok(()), gantry_env::sync_dir));
    synced.map_err(|cause| match cause.kind() {
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => Error::Denied {
            location: format!("{}", directory.display()),
            reason: format!("cannot create {directory:?}: {cause}"),
        },
        _ => Error::Io {
            action: "create",
            path: directory.into(),
            cause,
        },
    })
}
