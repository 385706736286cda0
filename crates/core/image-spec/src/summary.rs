//! Selects the parts of an image's configuration that the cluster replicates. Agents and servers must get the same result.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::limits::{IDENTIFIER_BYTES_MAX, IMAGE_LABELS_BYTES_MAX, IMAGE_PORTS_MAX, truncate};

/// Returns the first paths of `VOLUME`. The leader only needs to know whether one of them has no mount.
#[must_use]
pub fn volumes(paths: BTreeSet<String>) -> Vec<String> {
    const COUNT_MAX: usize = 32;
    const CHARS_MAX: usize = 256;
    let first = paths.into_iter().take(COUNT_MAX);
    first.map(|path| path.chars().take(CHARS_MAX).collect()).collect()
}

/// Returns the lowest ports of `EXPOSE`, among which a proxy chooses.
#[must_use]
pub fn lowest_ports(ports: BTreeSet<String>) -> Vec<String> {
    let mut ports = Vec::from_iter(ports);
    // Shorter numbers are lower.
    ports.sort_by_key(String::len);
    let lowest = ports.iter().take(IMAGE_PORTS_MAX);
    lowest
        .map(|port| truncate(port, IDENTIFIER_BYTES_MAX).to_string())
        .collect()
}

/// Returns as many labels as may be replicated. The long ones are descriptions and metadata of tools, not settings of a proxy.
#[must_use]
pub fn shortest_labels(labels: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut labels = Vec::from_iter(labels);
    labels.sort_by_key(|(key, value)| key.len() + value.len());
    let mut bytes = 0;
    let fitting = labels.into_iter().take_while(|(key, value)| {
        bytes += key.len() + value.len();
        bytes <= IMAGE_LABELS_BYTES_MAX
    });
    fitting.collect()
}
