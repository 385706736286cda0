//! Rules for inline CSI volumes, and for how a spec uses its claims.

use std::collections::BTreeSet;

use super::field::Field;
use crate::Name;
use crate::limits::{IDENTIFIER_BYTES_MAX, ITEMS_MAX};
use crate::spec::{ServiceSpec, SharedVolume};

pub(super) fn check_inline_volume(at: Field<'_>, volume: &SharedVolume) {
    let Some(csi) = &volume.csi else { return };
    if volume.memory || volume.size.is_some() {
        at.reject("the volume of a CSI driver cannot be in memory or have a size");
    }
    // The name becomes part of paths on the node.
    at.key("driver").valid(Name::long(&csi.driver));
    at.key("fs_type").length(csi.fs_type.len(), IDENTIFIER_BYTES_MAX);
    if let Some(secret) = &csi.publish_secret {
        at.key("publish_secret").valid(Name::long(secret));
    }
}

pub(super) fn check_claim_access(at: Field<'_>, spec: &ServiceSpec) {
    if spec.placement.claim_access.is_empty() {
        return;
    }
    let mounts = spec.containers().flat_map(|container| &container.mounts);
    let mut unlisted: BTreeSet<&str> = mounts.filter_map(|mount| mount.kind.node_name()).collect();
    at.list(&spec.placement.claim_access, ITEMS_MAX, |at, access| {
        if !spec.may_have_claims() || !unlisted.remove(access.volume.as_str()) {
            at.key("volume")
                .reject("must be the volume of a claim that a container mounts, and be listed once");
        }
    });
}
