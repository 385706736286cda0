//! A replica's node and address never change. Its revision changes only together with its service, and its slot only by a transfer.

use gantry_model::object::Replica;

use super::Findings;

pub(super) fn check(before: &Replica, after: &Replica, findings: &mut Findings) {
    let same_node = before.node.is_none() || after.node == before.node;
    findings.require(same_node, after, "node changed");
    let same_address = before.address.is_none() || after.address == before.address;
    findings.require(same_address, after, "address changed");
    if after.service == before.service {
        let is_transferred = after.metadata().version != before.metadata().version;
        findings.require(after.slot == before.slot || is_transferred, after, "slot changed");
        findings.require(after.revision == before.revision, after, "revision changed");
    }
}
