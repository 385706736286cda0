//! The measurements that servers and agents have in common. See `proto/gantry/api/v1/diagnostics.proto`.

use std::path::{Path, PathBuf};

use gantry_env::{Env, System};
use gantry_model::Timestamp;
use gantry_model::version::VersionRange;
use gantry_pki::Validity;
use gantry_proto::Convert;
use gantry_proto::api::{FileSystemSpace, MemberReport};

use crate::Credentials;

/// Reports the clock, the versions, the certificates, and the file systems of `directories`.
pub async fn report(credentials: &Credentials, versions: VersionRange, directories: Vec<PathBuf>) -> MemberReport {
    let started_at_ms = System.now().0;
    let identity = credentials.identity();
    let own = Validity::from_pem(&identity.cert_pem).ok();
    let ca = Validity::from_pem(&identity.ca_pem).ok();
    let measured = tokio::task::spawn_blocking(move || file_systems(&directories)).await;
    MemberReport {
        started_at_ms,
        finished_at_ms: System.now().0,
        release: env!("CARGO_PKG_VERSION").to_string(),
        cluster_versions: versions.to_proto(),
        not_before_ms: own.map_or(0, |own| own.not_before.0),
        not_after_ms: own.map_or(0, |own| own.not_after.0),
        ca_not_after_ms: ca.map_or(0, |ca| ca.not_after.0),
        file_systems: measured.unwrap_or_default(),
        ..MemberReport::default()
    }
}

/// Returns by how many milliseconds a member's clock is at least ahead of the local one, or behind it if negative. The report was
/// made between `sent` and `received`, so a slow response cannot appear as skew.
#[must_use]
pub fn clock_skew_ms(report: &MemberReport, sent: Timestamp, received: Timestamp) -> i64 {
    let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    signed(report.finished_at_ms.saturating_sub(received.0)) - signed(sent.0.saturating_sub(report.started_at_ms))
}

/// Measures the first directory, and those of the others that exist on a file system of another size.
fn file_systems(directories: &[PathBuf]) -> Vec<FileSystemSpace> {
    let mut all: Vec<FileSystemSpace> = Vec::new();
    for directory in directories {
        let space = space(directory);
        let is_new = space.error.is_empty() && all.iter().all(|known| known.total_bytes != space.total_bytes);
        if all.is_empty() || is_new {
            all.push(space);
        }
    }
    all
}

fn space(directory: &Path) -> FileSystemSpace {
    let path = directory.display().to_string();
    match rustix::fs::statvfs(directory) {
        Ok(stat) => FileSystemSpace {
            path,
            available_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
            available_inodes: stat.f_favail,
            total_inodes: stat.f_files,
            error: String::new(),
        },
        Err(error) => FileSystemSpace {
            path,
            error: error.to_string(),
            ..FileSystemSpace::default()
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_skew_that_delay_cannot_explain_is_reported() {
        for (started_at_ms, finished_at_ms, expected) in [
            (10_000, 15_000, 0),
            (14_000, 14_001, 0),
            (70_000, 75_000, 60_000),
            (3_000, 3_001, -7_000),
        ] {
            let report = MemberReport {
                started_at_ms,
                finished_at_ms,
                ..MemberReport::default()
            };
            assert_eq!(clock_skew_ms(&report, Timestamp(10_000), Timestamp(15_000)), expected);
        }
    }
}
