//! What an agent reports about its node.

use gantry_model::NodeId;
use gantry_model::object::NodeFacts;

/// Maximum length of a node or identity name in bytes, as for a DNS name (RFC 1035).
pub(super) const NAME_BYTES_MAX: usize = 253;

/// Returns whether a node or an identity may have this name: 1 to 253 bytes without whitespace or control characters.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && !name
            .chars()
            .any(|character| character.is_control() || character.is_whitespace())
}

/// The information that an agent sends when it opens a session.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    /// The node ID from the agent's certificate.
    pub id: NodeId,
    /// The node name.
    pub name: String,
    /// The advertised address.
    pub address: String,
    /// Facts about the machine.
    pub facts: NodeFacts,
}
