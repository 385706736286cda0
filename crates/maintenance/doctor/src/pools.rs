//! Checks that the address pools overlap no network that a node routes.

use gantry_proto::api::PoolOverlap;

use super::findings::{Check, Status};
use super::network::nodes_checked;
use super::survey::Survey;

pub fn pools(survey: &Survey) -> Check {
    let mut check = Check::new("pools", nodes_checked(survey));
    for (name, report) in survey.node_reports() {
        for overlap in &report.pool_overlaps {
            let (effect, remedy) = explain(overlap);
            let reason = format!(
                "its route to {} overlaps the pool {}{effect}",
                overlap.route, overlap.pool
            );
            check.add(Status::Warning, &name, reason, remedy);
        }
    }
    check
}

/// Returns the end of the reason, and the remedy.
fn explain(overlap: &PoolOverlap) -> (String, &'static str) {
    if overlap.is_standalone {
        let remedy = "remove the node's standalone containers, and restart its agent with another --local-pool";
        return (" of its standalone containers".to_string(), remedy);
    }
    if overlap.allocated.is_empty() {
        let remedy = "new addresses avoid the routed network while a pool has room outside it; \
                      add one with `gantry cluster update --add-replica-pool CIDR` or `--add-service-pool CIDR`";
        return (String::new(), remedy);
    }
    let remedy = "make sure that a pool has room outside the routed network (`gantry cluster update --add-replica-pool CIDR` or \
                  `--add-service-pool CIDR`); then create the service again, or drain, remove and rejoin the node";
    (format!(", and conflicts with {}", overlap.allocated), remedy)
}
