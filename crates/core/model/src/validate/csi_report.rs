//! Validation of what a node reports about its CSI drivers and volumes. The size of all facts bounds the lists.

use super::Violations;
use super::field::{Field, collect};
use crate::csi::{CsiNodeDriver, CsiReport};
use crate::limits::{IDENTIFIER_BYTES_MAX, MESSAGE_BYTES_MAX};

/// Maximum number of drivers on a node. The leader compares each new one with all nodes.
const DRIVERS_MAX: usize = 64;

/// Maximum number of labels in a driver's topology.
const TOPOLOGY_KEYS_MAX: usize = 32;

/// Maximum length of a node ID, from the CSI specification.
const NODE_ID_BYTES_MAX: usize = 256;

pub(super) fn check_csi_report(at: Field<'_>, report: &CsiReport) {
    at.key("drivers").count(report.drivers.len(), DRIVERS_MAX);
    for name in report.drivers.keys() {
        at.key("drivers").identifier(name);
    }
    for failure in report.volumes.iter().filter_map(|volume| volume.failure.as_ref()) {
        at.key("volumes").length(failure.call.len(), IDENTIFIER_BYTES_MAX);
        at.key("volumes").length(failure.message.len(), MESSAGE_BYTES_MAX);
    }
}

impl CsiNodeDriver {
    /// Checks the response of the driver `name`. An invalid one refuses the driver, and not its node.
    ///
    /// # Errors
    /// The broken rules.
    pub fn validate(&self, name: &str) -> Result<(), Violations> {
        collect(|root| {
            check_word(root.key("name"), name);
            root.key("node_id").length(self.node_id.len(), NODE_ID_BYTES_MAX);
            if self.node_id.is_empty() || self.node_id.contains(char::is_control) {
                root.key("node_id")
                    .reject("must not be empty or contain control characters");
            }
            root.key("topology").count(self.topology.len(), TOPOLOGY_KEYS_MAX);
            for (key, value) in &self.topology {
                for word in key.splitn(2, '/').chain([value.as_str()]) {
                    check_word(root.key("topology"), word);
                }
            }
        })
    }
}

/// Hints have these words in commands that an admin pastes into a shell.
fn check_word(at: Field<'_>, word: &str) {
    at.length(word.len(), IDENTIFIER_BYTES_MAX);
    if !word
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
    {
        at.reject("expected only a-z, A-Z, 0-9, '_', '.' and '-'");
    }
}
