//! Reports what isolated namespaces still share: whatever a process reaches if it takes over the kernel of one of their nodes.

use gantry_proto::api::IsolationDiagnosis;

use super::findings::{Check, Status};
use super::survey::Survey;

/// Maximum number of names in a finding.
const NAMES_MAX: usize = 5;

/// Returns a check only if a namespace is isolated.
pub fn isolation(survey: &Survey) -> Option<Check> {
    let isolated = &survey.best()?.reply.isolated_namespaces;
    let summary = format!(
        "isolated namespaces: {}; all share the API, the ingress and the DNS servers",
        isolated.len()
    );
    let mut check = Check::new("isolation", Some(summary));
    for namespace in isolated {
        add_findings(&mut check, namespace);
    }
    (!isolated.is_empty()).then_some(check)
}

fn add_findings(check: &mut Check, isolated: &IsolationDiagnosis) {
    let object = format!("namespace {}", isolated.namespace);
    let update = format!("gantry namespace update {}", isolated.namespace);
    if isolated.nodes == 0 {
        let remedy = format!("run `{update} --add-node NODE`");
        check.add(
            Status::Warning,
            &object,
            "has no node, so nothing of it can run",
            remedy,
        );
    }
    if !isolated.revoked_nodes.is_empty() {
        let nodes = list(&isolated.revoked_nodes);
        let reason = format!("still has replicas on nodes that were taken from it: {nodes}");
        let remedy = "move their volumes to one of its nodes with `gantry volume move VOLUME NODE`; other replicas leave by themselves";
        check.add(Status::Warning, &object, reason, remedy);
    }
    if !isolated.server_nodes.is_empty() {
        let nodes = list(&isolated.server_nodes);
        let reason = format!("shares a kernel with a server, which has every secret, on {nodes}");
        let remedy = format!("give it only nodes without a server: `{update} --unset nodes --add-node NODE`");
        check.add(Status::Warning, &object, reason, remedy);
    }
    if !isolated.has_quota {
        let reason = "has no quota, so it can use up the CPU and memory of its nodes";
        let remedy = format!("run `{update} --max-cpus CPUS --max-memory BYTES`");
        check.add(Status::Warning, &object, reason, remedy);
    }
    // A small cluster shares its nodes on purpose, so these do not make it unhealthy.
    if !isolated.ingress_nodes.is_empty() {
        let nodes = list(&isolated.ingress_nodes);
        let reason = format!("shares a kernel with the ingress, which has every namespace's TLS keys, on {nodes}");
        let remedy = "if its users may be hostile, label its nodes gantry.ingress=false";
        check.add(Status::Ok, &object, reason, remedy);
    }
    if !isolated.neighbors.is_empty() {
        let reason = format!(
            "shares a kernel and a disk with the replicas of {}",
            list(&isolated.neighbors)
        );
        let remedy =
            "if its users may be hostile, reserve its nodes with `gantry node update NODE --reserve-add NAMESPACE`";
        check.add(Status::Ok, &object, reason, remedy);
    }
}

fn list(names: &[String]) -> String {
    let listed = names[..names.len().min(NAMES_MAX)].join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => listed,
        omitted => format!("{listed} and {omitted} more"),
    }
}
