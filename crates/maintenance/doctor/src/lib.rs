//! The checks of `gantry doctor`: judges the measurements of servers and nodes. See `docs/reference/operations/doctor.md`.
//!
//! **Invariant:** a check without measurements is `unknown`, never `ok`. So is one that has found nothing, but lacks a member's.
//!
//! Out of scope: collecting the measurements. The CLI does that itself, because it must work when no server responds, and a server does
//! it for `Diagnostics.GetFindings`.

pub mod age;
mod data_path;
mod findings;
mod isolation;
mod machines;
mod members;
mod network;
mod pools;
mod state;
mod survey;
mod tasks;
#[cfg(test)]
mod tests;
mod volumes;

use gantry_model::notification::{Alert, AlertKind};

pub use findings::{Check, Finding, Status, render};
pub use survey::{ServerView, Survey};
pub use volumes::VolumeProblem;

/// Returns the checks, with causes before their effects.
#[must_use]
pub fn check(survey: &Survey) -> Vec<Check> {
    let nodes = survey.nodes_without_report();
    let members = nodes + survey.servers_without_report();
    let mut checks = vec![
        members::quorum(survey),
        members::servers(survey),
        members::nodes(survey),
        machines::versions(survey).lacking(members),
        machines::certificates(survey).lacking(members),
        machines::clocks(survey).lacking(members),
        machines::disks(survey).lacking(members),
        network::ports(survey).lacking(members),
        network::mtu(survey).lacking(nodes),
        network::firewall(survey).lacking(nodes),
        data_path::data_path(survey).lacking(survey.nodes_without_probes()),
        network::encryption(survey).lacking(nodes),
        pools::pools(survey).lacking(nodes),
        members::backup(survey),
        volumes::volumes(survey),
    ];
    checks.extend(network::families(survey));
    checks.extend(state::state(survey));
    checks.extend(tasks::tasks(survey));
    checks.extend(pools::floating_addresses(survey));
    checks.extend(isolation::isolation(survey));
    checks.extend(members::routes(survey));
    checks.extend(members::notifications(survey));
    checks
}

/// Returns the findings about disks, certificates, backups and the servers' states, for notifications.
#[must_use]
pub fn alerts(survey: &Survey) -> Vec<Alert> {
    let checks = [
        (machines::disks(survey), Some(AlertKind::DiskFull)),
        (machines::certificates(survey), Some(AlertKind::CertificateExpiring)),
        (members::backup(survey), None),
        (volumes::volumes(survey), None),
    ];
    let mut alerts = Vec::new();
    for (check, of_all) in checks
        .into_iter()
        .chain(state::state(survey).map(|check| (check, None)))
    {
        alerts.extend(check.findings.iter().filter_map(|finding| {
            let kind = finding.alert.or(of_all)?;
            Some(Alert::new(
                kind,
                &finding.object,
                &finding.reason,
                &finding.remedy,
                survey.now,
            ))
        }));
    }
    alerts
}
