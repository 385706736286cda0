//! The metrics that every server and agent has. One that cannot be read is left out.

use std::fs;
use std::path::Path;
use std::time::Duration;

use gantry_pki::{Identity, Validity};
use nix::sys::statvfs::statvfs;
use nix::time::{ClockId, clock_gettime};

use crate::{Scrape, seconds};

/// Adds the build, resource usage, certificates and free disk space of this process. Blocks on the file system.
pub fn describe_process(scrape: &mut Scrape, identity: &Identity, data_dir: &Path) {
    let build = scrape.rows([(vec![("version", env!("CARGO_PKG_VERSION").to_string())], ())]);
    scrape.gauges("build_info", "The release of this process", &build, |()| Some(1.0));

    if let Ok(time) = clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID) {
        let used = Duration::from(time).as_secs_f64();
        scrape.counter("process_cpu_seconds", "CPU time of this process", used);
    }
    if let Some(kib) = resident_kib() {
        scrape.gauge(
            "process_resident_memory_bytes",
            "Resident memory of this process",
            kib * 1024.0,
        );
    }
    if let Ok(descriptors) = fs::read_dir("/proc/self/fd") {
        scrape.gauge("process_open_fds", "Open file descriptors", descriptors.count() as f64);
    }

    if let Ok(stat) = statvfs(data_dir) {
        let block = stat.fragment_size() as f64;
        let available = stat.blocks_available() as f64 * block;
        let size = stat.blocks() as f64 * block;
        scrape.gauge(
            "data_dir_available_bytes",
            "Free space in the data directory",
            available,
        );
        scrape.gauge("data_dir_size_bytes", "Size of the data directory's file system", size);
    }

    let certificates = [("member", &identity.cert_pem), ("ca", &identity.ca_pem)];
    let certificates = scrape.rows(certificates.into_iter().filter_map(|(certificate, pem)| {
        Some((
            vec![("certificate", certificate.to_string())],
            Validity::from_pem(pem).ok()?,
        ))
    }));
    scrape.gauges(
        "certificate_start_timestamp_seconds",
        "When a certificate of this member became valid",
        &certificates,
        |validity| Some(seconds(validity.not_before)),
    );
    scrape.gauges(
        "certificate_expiry_timestamp_seconds",
        "When a certificate of this member expires",
        &certificates,
        |validity| Some(seconds(validity.not_after)),
    );
}

fn resident_kib() -> Option<f64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.split_whitespace().next()?.parse().ok()
}
