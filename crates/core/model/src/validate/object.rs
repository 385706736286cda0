//! Validation of stored objects other than specs: labels, cluster settings, and agents' reports about nodes and images.

use std::collections::BTreeMap;

use super::Violations;
use super::csi_report::check_csi_report;
use super::field::{Field, collect};
use super::signature::check_signature_rules;
use crate::dns_rule::DNS_RULES_MAX;
use crate::floating_pool::FLOATING_ADDRESSES_MAX;
use crate::limits::{
    CONTAINER_MESSAGE_BYTES_MAX, CPU_MAX, DURATION_MAX, IDENTIFIER_BYTES_MAX, IMAGE_LABELS_BYTES_MAX, IMAGE_PORTS_MAX,
    IMAGE_VOLUMES_BYTES_MAX, IMAGE_VOLUMES_MAX, LABELS_BYTES_MAX, LABELS_MAX, MANIFEST_BYTES_MAX,
    MANIFEST_REFERENCES_MAX, NODE_FACTS_BYTES_MAX, RULES_MAX, SIZE_MAX, TOKEN_LIFETIME_MIN,
};
use crate::object::{ClusterRecord, ImageRecord, NodeFacts, PREPARED_IMAGES_MAX};
use crate::pools::{POOLS_MAX, ROUTED_NETWORKS_MAX};
use crate::volume_copy::{ANCESTORS_MAX, CopyKind, RetiredName, VolumeCopy};
use crate::volume_move::{MOVE_REPORTS_MAX, MOVE_VOLUMES_MAX, MoveReport, Origin};
use crate::{Digest, DurationMs, LONG_NAME_LENGTH_MAX};

/// Checks the labels of a node, network, volume, config or secret.
///
/// # Errors
/// When there are too many, they are too large, or a key is empty.
pub fn labels(labels: &BTreeMap<String, String>) -> Result<(), Violations> {
    collect(|root| check_labels(root.key("labels"), labels))
}

pub(super) fn check_labels(at: Field<'_>, labels: &BTreeMap<String, String>) {
    at.count(labels.len(), LABELS_MAX);
    at.length(label_bytes(labels), LABELS_BYTES_MAX);
    for key in labels.keys() {
        at.key(key).identifier(key);
    }
}

fn label_bytes(labels: &BTreeMap<String, String>) -> usize {
    labels.iter().map(|(key, value)| key.len() + value.len()).sum()
}

impl ClusterRecord {
    /// Checks the cluster's name and settings.
    ///
    /// # Errors
    /// The broken rules.
    pub fn validate(&self) -> Result<(), Violations> {
        collect(|root| {
            root.key("name").identifier(&self.name);
            let at = root.key("config");
            let config = &self.config;
            for (key, duration) in [
                ("heartbeat", config.heartbeat),
                ("lease", config.lease),
                ("certificate_lifetime", config.certificate_lifetime),
                ("tunnel_key_lifetime", config.tunnel_key_lifetime),
            ] {
                at.key(key).within(duration, DurationMs(1)..=DURATION_MAX);
            }
            at.key("max_token_ttl")
                .within(config.max_token_ttl, TOKEN_LIFETIME_MIN..=DURATION_MAX);
            at.key("image_copies").within(config.image_copies, 1..=u32::MAX);
            at.key("replica_pools").count(config.replica_pools.len(), POOLS_MAX);
            at.key("service_pools").count(config.service_pools.len(), POOLS_MAX);
            at.key("floating_pool")
                .count(config.floating_pool.len(), FLOATING_ADDRESSES_MAX);
            if let Some(certificate) = &config.default_certificate {
                at.key("default_certificate")
                    .count(certificate.allowed_namespaces.len(), crate::limits::RULES_MAX);
            }
            at.key("dns_rules").count(config.dns_rules.len(), DNS_RULES_MAX);
            check_signature_rules(&at.key("signature_rules"), &config.signature_rules);
            at.key("allowed_addresses")
                .list(&config.allowed_addresses, crate::limits::RULES_MAX, |_, _| {});
        })
    }
}

impl NodeFacts {
    /// Checks an agent's description of its node.
    ///
    /// # Errors
    /// The exceeded limits.
    pub fn validate(&self) -> Result<(), Violations> {
        collect(|root| {
            for (key, text) in [
                ("os", &self.os),
                ("arch", &self.arch),
                ("kernel", &self.kernel),
                ("version", &self.version),
            ] {
                root.key(key).length(text.len(), IDENTIFIER_BYTES_MAX);
            }
            root.key("cpu").at_most(self.cpu, CPU_MAX);
            root.key("memory").size(self.memory);
            root.key("generic").list(&self.generic, RULES_MAX, |at, resource| {
                at.key("kind").identifier(&resource.kind);
                at.key("value").at_most(resource.value, SIZE_MAX.0);
            });
            check_labels(root.key("labels"), &self.labels);
            root.key("devices").count(
                self.devices.as_ref().map_or(0, Vec::len),
                crate::limits::NODE_DEVICES_MAX,
            );
            root.key("device_aliases")
                .count(self.device_aliases.len(), crate::limits::NODE_DEVICES_MAX);
            root.key("ingress").count(self.ingress.len(), RULES_MAX);
            root.key("routed_networks")
                .count(self.routed_networks.len(), ROUTED_NETWORKS_MAX);
            root.key("floating_addresses")
                .count(self.floating_addresses.len(), FLOATING_ADDRESSES_MAX);
            root.key("volume_moves")
                .list(&self.volume_moves, MOVE_REPORTS_MAX, check_move_report);
            root.key("prepared_images")
                .list(&self.prepared_images, PREPARED_IMAGES_MAX, |at, report| {
                    at.key("message")
                        .length(report.message.len(), CONTAINER_MESSAGE_BYTES_MAX);
                });
            check_csi_report(root.key("csi"), &self.csi);
            check_copies(root.key("copies"), self);
            root.key("reclaimed_copies")
                .count(self.reclaimed_copies.len(), RULES_MAX);
            root.encoded(self, NODE_FACTS_BYTES_MAX);
        })
    }
}

/// The leader passes the names and the lineages on to other nodes.
fn check_copies(at: Field<'_>, facts: &NodeFacts) {
    let is_invalid = |(name, copy): (&String, &VolumeCopy)| {
        is_invalid_volume_name(name)
            || is_invalid_volume_name(&copy.volume)
            || CopyKind::of(name) != copy.kind
            || RetiredName::parse(name).map_or(*name != copy.volume, |name| !copy.volume.starts_with(name.volume))
            || copy.lineage.ancestors.len() > ANCESTORS_MAX
    };
    if facts.copies.iter().any(is_invalid) {
        at.reject("invalid copy of a volume");
    }
    if facts.missing_volumes.iter().any(|name| is_invalid_volume_name(name)) {
        at.reject("invalid name of a missing volume");
    }
}

fn is_invalid_volume_name(name: &str) -> bool {
    name.is_empty() || name.contains('/') || name.starts_with('.')
}

/// The leader may pass the transfer on to another node, where the names are those of directories.
fn check_move_report(at: Field<'_>, report: &MoveReport) {
    let names = &report.transfer.names;
    let prefixes = &report.transfer.prefixes;
    at.key("names").count(names.len() + prefixes.len(), MOVE_VOLUMES_MAX);
    if names.iter().chain(prefixes).any(|name| is_invalid_volume_name(name)) {
        at.key("names").reject("invalid volume name");
    }
    if report.transfer.clone_of.is_some()
        && (report.transfer.origin != Origin::Backup || !report.transfer.is_in_place())
    {
        at.key("clone_of").reject("only a restore in place can be a clone");
    }
    at.key("total").size(report.total);
    at.key("copied").size(report.copied);
}

impl ImageRecord {
    /// Checks an agent's description of an image. A valid record fits into a Raft entry.
    ///
    /// # Errors
    /// The exceeded limits.
    pub fn validate(&self) -> Result<(), Violations> {
        collect(|root| {
            if let Err(error) = self.digest.parse::<Digest>() {
                root.key("digest").reject(error);
            }
            root.key("config_digest")
                .length(self.config_digest.len(), IDENTIFIER_BYTES_MAX);
            root.key("platform").length(self.platform.len(), IDENTIFIER_BYTES_MAX);
            root.key("size").size(self.size);
            let at = root.key("manifest");
            let manifest = &self.manifest;
            at.key("size")
                .at_most::<u64>(manifest.size.0, MANIFEST_BYTES_MAX as u64);
            at.key("media_type")
                .length(manifest.media_type.len(), IDENTIFIER_BYTES_MAX);
            let artifact_type = manifest.artifact_type.as_deref().unwrap_or_default();
            at.key("artifact_type")
                .length(artifact_type.len(), IDENTIFIER_BYTES_MAX);
            at.key("volumes").count(manifest.volumes.len(), IMAGE_VOLUMES_MAX);
            let bytes = manifest.volumes.iter().map(String::len).sum();
            at.key("volumes").length(bytes, IMAGE_VOLUMES_BYTES_MAX);
            at.key("exposed_ports")
                .count(manifest.exposed_ports.len(), IMAGE_PORTS_MAX);
            for port in &manifest.exposed_ports {
                at.key("exposed_ports").length(port.len(), IDENTIFIER_BYTES_MAX);
            }
            let bytes = manifest.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
            at.key("labels").length(bytes, IMAGE_LABELS_BYTES_MAX);
            at.count(manifest.blobs.len() + manifest.manifests.len(), MANIFEST_REFERENCES_MAX);
        })
    }
}

/// A key becomes a file name, so it must not be able to leave its directory.
pub(super) fn check_data_key(at: Field<'_>, key: &str) {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    if matches!(key, "" | ".") || key.starts_with("..") || !key.bytes().all(is_allowed) {
        at.reject("invalid key: expected a file name of a-z, A-Z, 0-9, '_', '.', '-'");
    }
    at.length(key.len(), LONG_NAME_LENGTH_MAX);
}
