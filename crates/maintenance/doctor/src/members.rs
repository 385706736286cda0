//! Checks the quorum, the members that do not take part, and the age of the last backup.

use gantry_model::notification::AlertKind;
use gantry_model::{DurationMs, Remedy, Timestamp, hint};

use super::findings::{Check, Status};
use super::survey::{Survey, object, server_object};
use crate::age;

/// A daily schedule may miss one backup.
const BACKUP_AGE_MAX: DurationMs = DurationMs::secs(48 * 3600);

const START_SERVER: &str = "on its machine, run `systemctl start gantry-server` and read `journalctl -u gantry-server`; if it is \
                            running, check its clock and allow its TCP port in the firewall";
const SERVER_LOG: &str = "see the checks of disks and ports, and read `journalctl -u gantry-server` on its machine";

pub fn quorum(survey: &Survey) -> Check {
    let (Some(best), Some(status)) = (survey.best(), survey.status()) else {
        let mut check = Check::new("quorum", Some("no server responds".to_string()));
        let reason = "no quorum is visible from this machine; replicas keep running";
        let remedy = hint!(
            "start the servers, or run {} on one of them to rule out this machine's network; \
             if all servers are lost, use `gantry cluster restore`",
            Remedy::Doctor
        );
        check.add(Status::Error, "cluster", reason, remedy);
        return check;
    };
    let voters = status.servers.iter().filter(|server| server.voter);
    let total = voters.clone().count();
    let responding = voters.filter(|server| survey.responds(&server.id)).count();
    let needed = total / 2 + 1;
    let summary = format!("voters responding: {responding} of {total}, needed: {needed}");
    let mut check = Check::new("quorum", Some(summary));
    if !survey.has_quorum() {
        let remedy = if responding < needed {
            format!(
                "bring back the servers that do not respond; only if they are lost for good, restart {}, which has the newest \
                 state of those that were asked (revision {}), with `gantry server --force-new-cluster`",
                server_object(&best.address),
                status.applied
            )
        } else {
            format!("enough servers run, but they elect no leader: {SERVER_LOG}")
        };
        let reason = "no quorum: no change is accepted and no failed replica is replaced; replicas keep running";
        check.add(Status::Error, "cluster", reason, remedy);
    } else if !status.recovery_hold.is_empty() {
        let reason = format!("nothing is scheduled after its recovery: {}", status.recovery_hold);
        check.add(Status::Error, "cluster", reason, "see `gantry cluster resume --help`");
    } else if total > 1 && responding <= needed {
        let remedy = match responding == total {
            true => "add a third server",
            false => "bring back or replace the servers that do not respond",
        };
        check.add(
            Status::Warning,
            "cluster",
            "the failure of one more server loses the quorum",
            remedy,
        );
    }
    check
}

pub fn servers(survey: &Survey) -> Check {
    let members = survey.servers();
    let responding = members.iter().filter(|server| survey.responds(&server.id)).count();
    let total = if survey.best().is_some() {
        members.len()
    } else {
        survey.failures.len()
    };
    let mut check = Check::new("servers", Some(format!("responding: {responding} of {total}")));
    if survey.best().is_none() {
        for (address, error) in &survey.failures {
            check.add(
                Status::Error,
                &server_object(address),
                error.reason.as_str(),
                START_SERVER,
            );
        }
    }
    for server in members {
        let name = server_object(&server.address);
        let is_cut_off = survey.view_of(&server.id).is_some_and(|view| !view.has_quorum());
        if !survey.responds(&server.id) {
            let probes = survey.probes_of(&server.id);
            let reason = probes.first().map_or("does not respond", |probe| probe.error.as_str());
            let remedy = match survey.has_quorum() {
                true => hint!(
                    "{START_SERVER}; if it is lost for good, run {}",
                    Remedy::RemoveServer(server.id.clone())
                ),
                false => START_SERVER.into(),
            };
            check.add(Status::Error, &name, reason, remedy);
        } else if survey.has_quorum() && (is_cut_off || !(server.reachable || server.unknown || server.lagging)) {
            check.add(Status::Error, &name, "runs, but does not follow the leader", SERVER_LOG);
        } else if server.lagging {
            let remedy = "wait if it has just started; otherwise check its disk, its CPU load and its network";
            check.add(Status::Warning, &name, "lags behind the leader", remedy);
        }
    }
    check
}

pub fn nodes(survey: &Survey) -> Check {
    let nodes = survey.nodes();
    let responding = nodes.iter().filter(|node| node.error.is_empty()).count();
    let is_measured = survey.best().is_some() && survey.nodes_failure.is_none();
    let mut summary = format!("responding: {responding} of {}", nodes.len());
    if let Some(total) = survey.sampled_from {
        summary.push_str(&format!(", a sample of the {total} nodes; `gantry doctor` checks all"));
    }
    let mut check = Check::new("nodes", is_measured.then_some(summary));
    if let Some(error) = &survey.nodes_failure {
        let reason = format!("failed to probe the nodes: {}", error.reason);
        check.add(
            Status::Error,
            &error.object,
            reason,
            hint!("run {} again", Remedy::Doctor),
        );
    }
    if let Some(best) = survey.best().filter(|best| best.reply.nodes_skipped > 0) {
        let reason = format!("nodes not probed for lack of time: {}", best.reply.nodes_skipped);
        let remedy = hint!(
            "repair or remove the members that do not respond, and run {} again",
            Remedy::Doctor
        );
        check.add(Status::Warning, "cluster", reason, remedy);
    }
    if survey.best().is_some_and(|best| best.reply.is_ingress_unserved) {
        let reason = "has ingress rules, but no ready node runs the ingress";
        let remedy =
            "run `gantry node update NODE --label-add gantry.ingress=true` for the nodes that may have the TLS keys";
        check.add(Status::Error, "cluster", reason, remedy);
    }
    // Otherwise a missing session is an effect of what `quorum` reports.
    let accepts_sessions = survey.has_quorum() && survey.status().is_some_and(|status| status.recovery_hold.is_empty());
    for node in nodes {
        let name = object(node);
        let has_no_session = node.report.as_ref().is_some_and(|report| !report.has_session);
        if !node.error.is_empty() {
            let reason = match node.down_since_ms {
                Some(since) => format!("went down {}: {}", age::ago(survey.now, Timestamp(since)), node.error),
                None => format!("its agent at {} does not respond: {}", node.address, node.error),
            };
            let remedy = "on its machine, run `systemctl start gantry-agent` and read `journalctl -u gantry-agent`; if it is running, \
                          allow it to connect to every server; if it is lost for good, `gantry explain NODE` shows how to remove it";
            check.add(Status::Error, &name, reason, remedy);
        } else if accepts_sessions && (has_no_session || node.down_since_ms.is_some()) {
            let remedy = "see the check of ports, and read `journalctl -u gantry-agent` on its machine";
            check.add(Status::Error, &name, "runs, but has no session with the leader", remedy);
        }
        for condition in node.conditions.iter().filter(|_| node.down_since_ms.is_none()) {
            let remedy = hint!(
                "{} has the effect and the remedy",
                Remedy::ExplainNode(node.name.clone())
            );
            check.add(Status::Warning, &name, condition.as_str(), remedy);
        }
    }
    check
}

pub fn backup(survey: &Survey) -> Check {
    const REMEDY: &str = "run `gantry cluster backup FILE`, and schedule backups";
    let Some(best) = survey.best() else {
        return Check::new("backup", None);
    };
    // The time of a backup is from a server's clock.
    let report = best.reply.report.as_ref();
    let now = report.map_or(survey.now, |report| Timestamp(report.finished_at_ms));
    let taken_at = best.reply.last_backup_at_ms.map(Timestamp);
    let summary = taken_at.map_or_else(|| "none".to_string(), |at| format!("last taken {}", age::ago(now, at)));
    let mut check = Check::new("backup", Some(summary));
    let mut intervals_ms = Vec::new();
    for (name, report) in survey.reports() {
        let Some(schedule) = &report.backup_schedule else {
            continue;
        };
        intervals_ms.push(schedule.interval_ms);
        if !schedule.failure.is_empty() {
            let reason = format!("its scheduled backup failed: {}", schedule.failure);
            let remedy =
                "check the permissions and the free space of its --backup-dir; the backup is retried every minute";
            check.add_alerting(Some(AlertKind::BackupFailed), Status::Warning, &name, reason, remedy);
        }
    }
    let interval_ms = intervals_ms.into_iter().min().unwrap_or_default();
    match taken_at {
        None => check.add(Status::Warning, "cluster", "no backup is recorded", REMEDY),
        Some(at) if now.since(at) > BACKUP_AGE_MAX.max(DurationMs(interval_ms.saturating_mul(2))) => {
            let reason = format!("the last backup was taken {}", age::ago(now, at));
            check.add_alerting(
                Some(AlertKind::BackupOverdue),
                Status::Warning,
                "cluster",
                reason,
                REMEDY,
            );
        }
        Some(_) => {}
    }
    check
}

/// Returns a check only if an ingress rule cannot be served.
pub fn routes(survey: &Survey) -> Option<Check> {
    let broken = &survey.best()?.reply.broken_routes;
    let mut check = Check::new("routes", Some(format!("routes broken: {}", broken.len())));
    for route in broken {
        let remedy = "`gantry route ls` shows all rules, and `gantry explain URL` how a request is handled";
        check.add(Status::Warning, &route.object, route.reason.clone(), remedy);
    }
    (!broken.is_empty()).then_some(check)
}

/// Returns a check only if a channel fails, because it cannot report that itself.
pub fn notifications(survey: &Survey) -> Option<Check> {
    let failing = &survey.best()?.reply.failing_channels;
    let mut check = Check::new("notifications", Some(format!("channels failing: {}", failing.len())));
    for name in failing {
        let reason = "its receiver has not accepted the last message";
        check.add(
            Status::Warning,
            &format!("channel {name}"),
            reason,
            "`gantry notify ls` has the reason",
        );
    }
    (!failing.is_empty()).then_some(check)
}
