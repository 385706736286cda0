//! Checks that the servers have the same state, and reports those that have replaced their own.

use gantry_model::notification::AlertKind;
use gantry_proto::api::{RepairReport, StateComparison};

use super::findings::{Check, Status};
use super::survey::{Survey, server_object};

/// Returns no check for a single server without a repair, which has nothing to be compared with.
pub fn state(survey: &Survey) -> Option<Check> {
    let total = survey.servers().len();
    let comparison = survey
        .views
        .iter()
        .find_map(|view| view.reply.state_comparison.as_ref());
    let comparison = comparison.filter(|comparison| comparison.agreeing.len() + comparison.differing.len() > 1);
    let summary = comparison.map(|comparison| {
        let agreeing = comparison.agreeing.len();
        format!("servers agreeing at index {}: {agreeing} of {total}", comparison.index)
    });
    let mut check = Check::new("state", summary);
    if comparison.is_none() {
        check.summary = format!("not compared: {}", why_not_compared(survey));
    }
    if let Some(comparison) = comparison {
        add_differences(&mut check, survey, comparison);
    }
    for (name, report) in survey.reports() {
        if report.is_recovering {
            let reason = "may have lost acknowledged writes, and has not caught up with a leader yet";
            let remedy =
                "start all other servers; if they are lost or damaged too, see `gantry server --force-new-cluster`";
            check.add(Status::Warning, &name, reason, remedy);
        }
        for repair in &report.repairs {
            add_repair(&mut check, &name, repair);
        }
    }
    (total > 1 || !check.findings.is_empty()).then_some(check)
}

/// Returns why there is no comparison. A busy server may respond to a probe, and still be too late with its checksum.
fn why_not_compared(survey: &Survey) -> &'static str {
    let responding = survey.servers().iter().filter(|server| survey.responds(&server.id));
    match survey.has_quorum() && responding.count() > 1 {
        true => "the servers sent no checksums in time; run `gantry doctor` again when they are less busy",
        false => "that takes a leader and a second server",
    }
}

fn add_differences(check: &mut Check, survey: &Survey, comparison: &StateComparison) {
    let name = |id: &String| {
        let server = survey.servers().iter().find(|server| server.id == *id);
        server_object(server.map_or(id, |server| &server.address))
    };
    let others: Vec<String> = comparison.agreeing.iter().map(name).collect();
    let reason = format!(
        "its state at index {} differs from that of {}",
        comparison.index,
        others.join(" and ")
    );
    let remedy = if comparison.has_majority {
        "none: it exports its differing objects and fetches the state of the majority"
    } else {
        "no majority agrees, so nothing is changed: start the missing servers; if there are none, stop all servers, keep copies of their \
         data directories, and start the one whose state you want with `gantry server --force-new-cluster`"
    };
    let is_compared = |id: &String| comparison.agreeing.contains(id) || comparison.differing.contains(id);
    for server in survey
        .servers()
        .iter()
        .filter(|server| survey.responds(&server.id) && !is_compared(&server.id))
    {
        let remedy = "wait if it is catching up; otherwise read `journalctl -u gantry-server` on its machine";
        check.add(
            Status::Unknown,
            &name(&server.id),
            "responds, but was not compared",
            remedy,
        );
    }
    for id in &comparison.differing {
        check.add_alerting(
            Some(AlertKind::StateDiverged),
            Status::Error,
            &name(id),
            &reason,
            remedy,
        );
    }
}

fn add_repair(check: &mut Check, server: &str, repair: &RepairReport) {
    let (kind, advice) = if repair.is_divergence {
        (
            AlertKind::StateDiverged,
            "review the exported objects, and apply again what the cluster lacks",
        )
    } else {
        (AlertKind::ServerDamaged, "check its disk")
    };
    let remedy = format!("{advice}; then delete {} on its machine", repair.directory);
    check.add_alerting(Some(kind), Status::Warning, server, &repair.reason, remedy);
}
