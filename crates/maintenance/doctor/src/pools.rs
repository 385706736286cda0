//! Checks that the address pools overlap no network that a node routes, and that each floating address has one holder.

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

/// Returns a check only if the cluster uses floating addresses.
pub fn floating_addresses(survey: &Survey) -> Option<Check> {
    const NODES: &str =
        "give another ready node an address on that network; `gantry cluster addresses` shows the holders";
    const LINK: &str =
        "check that the nodes share an Ethernet network that passes broadcasts of the type 0x88b5, and see their logs";
    let all = &survey.best()?.reply.floating_addresses;
    let mut check = Check::new("addresses", Some(format!("floating addresses: {}", all.len())));
    for floating in all {
        let address = &floating.address;
        let (status, reason, remedy) = match (floating.holders.as_slice(), floating.candidates) {
            _ if address.is_empty() => (
                Status::Warning,
                floating.pending_reason.clone(),
                "add addresses with `gantry cluster update --add-floating-pool RANGE`",
            ),
            ([], 0) => (
                Status::Error,
                format!("no ready node is on the network of {address}"),
                NODES,
            ),
            ([], _) => (Status::Error, format!("no node answers for {address}"), LINK),
            ([holder], 0 | 1) => (Status::Warning, format!("only node {holder} can hold {address}"), NODES),
            ([_], _) => continue,
            (holders, _) => (
                Status::Error,
                format!("nodes {} all answer for {address}", holders.join(", ")),
                LINK,
            ),
        };
        check.add(status, &floating.owner, reason, remedy);
    }
    (!all.is_empty()).then_some(check)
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

#[cfg(test)]
mod tests {
    use gantry_proto::api::FloatingAddressDiagnosis;

    use super::*;
    use crate::survey::ServerView;

    #[test]
    fn a_floating_address_needs_one_holder_and_a_successor() {
        for (holders, candidates, expected) in [
            (&["a"][..], 2, Status::Ok),
            (&["a"][..], 1, Status::Warning),
            (&[][..], 2, Status::Error),
            (&["a", "b"][..], 2, Status::Error),
        ] {
            let mut view = ServerView::default();
            view.reply.floating_addresses.push(FloatingAddressDiagnosis {
                address: "192.0.2.200".to_string(),
                holders: holders.iter().map(ToString::to_string).collect(),
                candidates,
                ..FloatingAddressDiagnosis::default()
            });
            let mut survey = Survey::default();
            survey.views.push(view);
            assert_eq!(floating_addresses(&survey).map(|check| check.status), Some(expected));
        }
    }
}
