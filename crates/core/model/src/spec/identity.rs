//! The names under which a replica is known, if they differ from `SERVICE.SLOT`, and the account that it acts as.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::generated_name;
use crate::boxed_or_default::static_default;
use crate::slot::Slot;
use crate::{NAME_LENGTH_MAX, ReplicaId};

/// The label with the index of a replica of an indexed job.
pub const LABEL_COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";

/// The names and the account of the replicas of a template.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Identity {
    /// How each replica is named.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub naming: Option<PodNaming>,
    /// The host name in DNS, and in containers that set none; derived from the replica's name when absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// The headless frontend under which the host name resolves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subdomain: Option<String>,
    /// Whether the host name in the containers includes the subdomain and the cluster's domain.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_hostname_qualified: bool,
    /// The service account whose tokens the replicas can mount.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_account: Option<String>,
}

static_default!(Identity);

impl Identity {
    /// Returns whether the successor of a replica has the same name.
    #[must_use]
    pub const fn has_stable_names(&self) -> bool {
        matches!(self.naming, Some(PodNaming::Ordinal { .. } | PodNaming::Fixed(_)))
    }

    /// Returns the prefix of the names, if they are generated.
    #[must_use]
    pub fn generated_prefix(&self) -> Option<&str> {
        match self.naming.as_ref()? {
            PodNaming::Generated { prefix } | PodNaming::Indexed { prefix } => Some(prefix),
            PodNaming::Ordinal { .. } | PodNaming::Fixed(_) => None,
        }
    }

    /// Returns the name of a replica, if it has a naming.
    #[must_use]
    pub fn name(&self, replica: ReplicaId, slot: Slot) -> Option<String> {
        Some(self.naming.as_ref()?.pod_name(replica, slot))
    }

    /// Returns the host name of a replica: that of the template, or as much of its name as fits a DNS label.
    #[must_use]
    pub fn host_name(&self, replica: ReplicaId, slot: Slot) -> Option<String> {
        self.hostname.clone().or_else(|| {
            let name = match (self.naming.as_ref()?, slot.index()) {
                (PodNaming::Indexed { prefix }, Some(index)) => format!("{prefix}-{index}"),
                (naming, _) => naming.pod_name(replica, slot),
            };
            let label = crate::limits::truncate(&name, NAME_LENGTH_MAX);
            Some(label.trim_end_matches(['-', '.']).to_string())
        })
    }
}

/// How the name of a pod follows from its replica. A [generated name](generated_name) has at most 63 characters, and so may have only part of the prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PodNaming {
    /// `PREFIX-SUFFIX`, whose suffix follows from the replica's id.
    Generated {
        /// Without the hyphen.
        prefix: String,
    },
    /// `PREFIX-INDEX`, which the replicas of a slot share.
    Ordinal {
        /// Without the hyphen.
        prefix: String,
    },
    /// `PREFIX-INDEX-SUFFIX`, with the index of the slot. The host name is `PREFIX-INDEX`.
    Indexed {
        /// Without the hyphen.
        prefix: String,
    },
    /// This name.
    Fixed(String),
}

impl PodNaming {
    /// Returns the name of a replica's pod.
    #[must_use]
    pub fn pod_name(&self, replica: ReplicaId, slot: Slot) -> String {
        match (self, slot.index()) {
            (Self::Ordinal { prefix }, Some(ordinal)) => format!("{prefix}-{ordinal}"),
            (Self::Indexed { prefix }, index) => generated_name::format(prefix, index.map(u64::from), replica),
            (Self::Generated { prefix } | Self::Ordinal { prefix }, _) => generated_name::format(prefix, None, replica),
            (Self::Fixed(name), _) => name.clone(),
        }
    }

    /// Returns the labels that distinguish a replica with an ordinal from the others of its template; none for any other naming.
    #[must_use]
    pub fn ordinal_labels(&self, replica: ReplicaId, slot: Slot) -> BTreeMap<String, String> {
        let (Self::Ordinal { .. } | Self::Indexed { .. }, Some(ordinal)) = (self, slot.index()) else {
            return BTreeMap::new();
        };
        if matches!(self, Self::Indexed { .. }) {
            return [(LABEL_COMPLETION_INDEX.to_string(), ordinal.to_string())].into();
        }
        BTreeMap::from([
            (
                "statefulset.kubernetes.io/pod-name".to_string(),
                self.pod_name(replica, slot),
            ),
            ("apps.kubernetes.io/pod-index".to_string(), ordinal.to_string()),
        ])
    }
}

/// Returns the `metadata.uid` of a replica's pod: its id in the form of a UUID.
#[must_use]
pub fn pod_uid(replica: ReplicaId) -> String {
    let high = replica.0 >> 32;
    let low = replica.0 & 0xffff_ffff;
    format!("{high:08x}-0000-8000-8000-0000{low:08x}")
}

/// Returns the ID of one run of a container in its pod's status and in the name of its log: 64 hexadecimal digits, as log shippers
/// require. That of the first run is the ID in the Docker API, and the others begin like it.
#[must_use]
pub fn container_run_id(container: ReplicaId, restarts: u32) -> String {
    match restarts {
        0 => container.to_hex(),
        _ => format!("{:.56}{restarts:08x}", container.to_hex()),
    }
}

/// Returns the `metadata.uid` of an object with this id. `tag` distinguishes the views of a record from the record itself, which has 0.
#[must_use]
pub fn object_uid(id: u64, tag: u16) -> String {
    // Every pod in a list has two, and `format!` pads one character at a time.
    let mut uid = *b"00000000-0000-4000-8000-000000000000";
    for (digits, mut value) in [(0..8, id >> 32), (9..13, id >> 16), (15..18, tag.into()), (32..36, id)] {
        for digit in uid[digits].iter_mut().rev() {
            *digit = b"0123456789abcdef"[(value & 0xf) as usize];
            value >>= 4;
        }
    }
    String::from_utf8_lossy(&uid).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uid_holds_the_id_and_the_tag() {
        assert_eq!(
            object_uid(0x0123_4567_89ab_cdef, 1),
            "01234567-89ab-4001-8000-00000000cdef"
        );
    }

    #[test]
    fn host_name_is_a_dns_label() {
        let host_name = |naming| {
            let identity = Identity {
                naming: Some(naming),
                ..Identity::default()
            };
            identity.host_name(ReplicaId(1), Slot::Index(2)).expect("it has a name")
        };
        let prefix = "db".to_string();
        assert_eq!(host_name(PodNaming::Ordinal { prefix }), "db-1");
        let prefix = "a".repeat(62);
        assert_eq!(host_name(PodNaming::Ordinal { prefix }), "a".repeat(62));
    }
}
