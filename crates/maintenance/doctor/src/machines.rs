//! Checks what each server and agent reports about itself: versions, certificates, clock and disks.

use std::collections::BTreeSet;

use gantry_model::{DurationMs, Timestamp};
use gantry_proto::api::MemberProbe;

use super::findings::{Check, Status};
use super::survey::{Survey, object, server_object};
use crate::age;

/// Members renew their certificates before 80 % of the lifetime has passed.
const CERTIFICATE_USED_PERCENT_MAX: u64 = 90;

/// Time to plan a rotation of the CA.
const CA_REMAINING_MIN: DurationMs = DurationMs::secs(180 * 24 * 3600);

/// From this skew on, logs and events of different machines are out of order.
const SKEW_WARNING_MS: u64 = 1000;

/// From this skew on, cron jobs and the expiry of tokens are off by a noticeable time.
const SKEW_ERROR_MS: u64 = 60_000;

/// A file system is low if both the percentage and the amount of bytes or inodes are below these. The first row matches the agent's
/// threshold for disk pressure.
const DISK_LIMITS: [(Status, u64, u64, u64); 2] = [
    (Status::Error, 5, 1 << 30, 50_000),
    (Status::Warning, 15, 5 << 30, 250_000),
];

/// Returns the probes that the best informed server has made.
fn probes(survey: &Survey) -> impl Iterator<Item = &MemberProbe> {
    let best = survey.best().into_iter();
    best.flat_map(|best| best.reply.servers.iter().chain(&best.reply.nodes))
}

fn members_checked(count: usize) -> Option<String> {
    (count > 0).then(|| format!("members checked: {count}"))
}

pub fn versions(survey: &Survey) -> Check {
    const UPGRADE: &str = "finish the upgrade with `gantry cluster upgrade`";
    let reports = survey.reports();
    let releases: BTreeSet<&str> = reports.iter().map(|(_, report)| report.release.as_str()).collect();
    let releases = Vec::from_iter(releases).join(", ");
    let summary = survey
        .status()
        .map(|status| format!("release {releases}, cluster version {}", status.version));
    let mut check = Check::new("versions", summary);
    let Some(reference) = survey.best().and_then(|best| best.reply.report.as_ref()) else {
        return check;
    };
    let newest = reports
        .iter()
        .filter_map(|(_, report)| report.cluster_versions)
        .map(|range| range.max)
        .max();
    for (name, report) in &reports {
        if report.release != reference.release {
            let reason = format!("runs release {}, not {}", report.release, reference.release);
            check.add(Status::Warning, name, reason, UPGRADE);
        } else if let Some(range) = report.cluster_versions.filter(|range| Some(range.max) < newest) {
            let reason = format!("supports only up to cluster version {}", range.max);
            check.add(Status::Warning, name, reason, UPGRADE);
        }
    }
    for probe in probes(survey).filter(|probe| probe.unsupported) {
        check.add(
            Status::Warning,
            &object(probe),
            "runs a release that is too old to be checked",
            UPGRADE,
        );
    }
    if let Some(next) = survey.status().and_then(|status| status.available_version) {
        let remedy = format!("once no downgrade is needed, run `gantry cluster update --cluster-version {next}`");
        check.add(
            Status::Warning,
            "cluster",
            format!("can be raised to version {next}"),
            remedy,
        );
    }
    check
}

pub fn certificates(survey: &Survey) -> Check {
    let reports = survey.reports();
    let mut check = Check::new("certificates", members_checked(reports.len()));
    for (name, report) in &reports {
        let now = Timestamp(report.finished_at_ms);
        if let Some(reason) = certificate_problem(Timestamp(report.not_before_ms), Timestamp(report.not_after_ms), now)
        {
            let remedy = "renewal needs a quorum and a correct clock; the member's log has the reason why it fails";
            check.add(Status::Error, name, reason, remedy);
        }
    }
    if let Some(report) = survey.best().and_then(|best| best.reply.report.as_ref()) {
        let now = Timestamp(report.finished_at_ms);
        let end = Timestamp(report.ca_not_after_ms);
        if end.since(now) < CA_REMAINING_MIN {
            let reason = format!("its certificate expires in {}", age::short(end.since(now)));
            check.add(Status::Warning, "CA", reason, "run `gantry cluster ca rotate`");
        }
    }
    if let Some(started_at) = survey.ca_rotation_started_at {
        let started = age::ago(survey.now, started_at);
        let reason = format!("its rotation started {started} and is not finished, so the old root is still trusted");
        let remedy = "see `gantry cluster ca status`, then run `gantry cluster ca rotate`";
        check.add(Status::Warning, "CA", reason, remedy);
    }
    if let Some(own) = &survey.own_certificate
        && let Some(reason) = certificate_problem(own.not_before, own.not_after, survey.now)
    {
        let remedy = "check this machine's clock; after the expiry, run `gantry cluster join` with a new token";
        check.add(Status::Warning, "this client", reason, remedy);
    }
    check
}

fn certificate_problem(not_before: Timestamp, not_after: Timestamp, now: Timestamp) -> Option<String> {
    if now < not_before {
        return Some("its certificate is not valid yet".to_string());
    }
    if now >= not_after {
        return Some(format!("its certificate expired {}", age::ago(now, not_after)));
    }
    let is_overdue = now.since(not_before).0 > not_after.since(not_before).0 / 100 * CERTIFICATE_USED_PERCENT_MAX;
    is_overdue.then(|| {
        format!(
            "its certificate was not renewed and expires in {}",
            age::short(not_after.since(now))
        )
    })
}

pub fn clocks(survey: &Survey) -> Check {
    const REMEDY: &str = "synchronize the clocks of both machines, for example with `timedatectl set-ntp true`";
    let Some(best) = survey.best() else {
        return Check::new("clocks", None);
    };
    let reference = server_object(&best.address);
    let mut check = Check::new("clocks", Some(format!("compared with {reference}")));
    let members = probes(survey).map(|probe| (object(probe), probe.clock_skew_ms, Status::Error));
    let own = (
        "this machine".to_string(),
        best.clock_skew_ms.saturating_neg(),
        Status::Warning,
    );
    for (name, skew_ms, worst) in members.chain([own]) {
        let status = match skew_ms.unsigned_abs() {
            0..SKEW_WARNING_MS => continue,
            SKEW_WARNING_MS..SKEW_ERROR_MS => Status::Warning,
            SKEW_ERROR_MS.. => worst,
        };
        let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
        let amount = age::short(DurationMs(skew_ms.unsigned_abs()));
        check.add(
            status,
            &name,
            format!("its clock is {amount} {direction} that of {reference}"),
            REMEDY,
        );
    }
    if best.reply.stored_time_lead_ms > 0 {
        let lead = age::short(DurationMs(best.reply.stored_time_lead_ms));
        let reason = format!("has stored times that are up to {lead} in the future, so schedules wait");
        let remedy = "correct the clocks; the leader resets these times once most nodes agree with its clock";
        check.add(Status::Error, &reference, reason, remedy);
    }
    check
}

pub fn disks(survey: &Survey) -> Check {
    const REMEDY: &str =
        "enlarge the file system or delete files; on a node, `gantry system prune` removes unused images";
    let reports = survey.reports();
    let mut check = Check::new("disks", members_checked(reports.len()));
    for (name, report) in &reports {
        if !report.write_error.is_empty() {
            let reason = format!("cannot write to its disk: {}", report.write_error);
            let remedy = "check its disk and file system with `dmesg` and `df`; the node recovers when they do";
            check.add(Status::Error, name, reason, remedy);
        }
        for space in &report.file_systems {
            if !space.error.is_empty() {
                let reason = format!("failed to measure {}: {}", space.path, space.error);
                check.add(
                    Status::Error,
                    name,
                    reason,
                    "check that the file system is mounted and intact",
                );
                continue;
            }
            let is_low = |available: u64, total: u64, percent: u64, amount: u64| {
                available < (total.saturating_mul(percent) / 100).min(amount)
            };
            let reached = DISK_LIMITS.into_iter().find(|&(_, percent, bytes, inodes)| {
                is_low(space.available_bytes, space.total_bytes, percent, bytes)
                    || is_low(space.available_inodes, space.total_inodes, percent, inodes)
            });
            if let Some((status, ..)) = reached {
                let reason = format!(
                    "{} has {} of {} MiB and {} of {} inodes available",
                    space.path,
                    space.available_bytes >> 20,
                    space.total_bytes >> 20,
                    space.available_inodes,
                    space.total_inodes
                );
                check.add(status, name, reason, REMEDY);
            }
        }
    }
    check
}
