//! What the control plane knows about a PersistentVolumeClaim for a volume that an administrator has submitted.
//!
//! **Invariant:** only a mount that such a claim [provides](StaticClaim::provides) is exempt from Pod Security.

use serde::{Deserialize, Serialize};

use super::{Resource, Spec};
use crate::spec::{Constraint, ConstraintSet, Mount, MountKind, Placement};

/// The [settings](super::FIELD_SETTINGS) of a claim that gets no provisioned volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StaticClaim {
    /// The volume that the claim is bound to, or has lost.
    pub volume: Option<String>,
    /// What pods mount, without a name and a subpath. It is absent if the volume is lost, or of a type that nodes cannot mount.
    pub source: Option<MountKind>,
    /// Whether every mount is read-only.
    pub is_read_only: bool,
    /// The nodes that have the volume satisfy one of these. Without any, all nodes have it.
    pub nodes: Vec<ConstraintSet>,
}

impl StaticClaim {
    /// Returns the settings of a stored claim; `None` if its volume is provisioned.
    #[must_use]
    pub fn of(claim: &Resource) -> Option<Self> {
        match &claim.spec {
            Spec::Generic(generic) => generic.settings(),
            _ => None,
        }
    }

    /// Returns whether a mount of a service with this placement reaches nothing but the volume.
    #[must_use]
    pub fn provides(&self, mount: &Mount, placement: &Placement) -> bool {
        let mut whole = mount.kind.clone();
        if let Some(subpath) = whole.subpath_mut() {
            *subpath = None;
        }
        if let MountKind::Volume { name, .. } = &mut whole {
            *name = None;
        }
        self.source == Some(whole) && (mount.read_only || !self.is_read_only) && self.is_reachable_with(placement)
    }

    /// Restricts a placement to the nodes that have the volume.
    pub fn restrict(&self, placement: &mut Placement) {
        match self.nodes.as_slice() {
            _ if self.is_reachable_with(placement) => {}
            [only] => placement.constraints.extend_from_slice(&only.constraints),
            sets if placement.alternatives.is_empty() => placement.alternatives = sets.to_vec(),
            sets => {
                for own in std::mem::take(&mut placement.alternatives) {
                    placement.alternatives.extend(sets.iter().map(|set| ConstraintSet {
                        constraints: [own.constraints.as_slice(), &set.constraints].concat(),
                    }));
                }
            }
        }
    }

    /// Returns whether each node that a placement allows has the volume.
    fn is_reachable_with(&self, placement: &Placement) -> bool {
        let suffices = |alternative: &[Constraint]| {
            let holds = |wanted: &Constraint| placement.constraints.contains(wanted) || alternative.contains(wanted);
            self.nodes.iter().any(|set| set.constraints.iter().all(holds))
        };
        let alternatives = &placement.alternatives;
        self.nodes.is_empty()
            || suffices(&[])
            || (!alternatives.is_empty() && alternatives.iter().all(|set| suffices(&set.constraints)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Propagation;

    fn set(constraint: &str) -> ConstraintSet {
        ConstraintSet {
            constraints: vec![constraint.parse().unwrap()],
        }
    }

    fn mount(source: &str, subpath: Option<&str>, read_only: bool) -> Mount {
        let kind = MountKind::Bind {
            source: source.to_string(),
            create_host_path: false,
            propagation: Propagation::Rprivate,
            subpath: subpath.map(String::from),
            path_type: None,
        };
        let target = "/data".to_string();
        Mount {
            target,
            read_only,
            kind,
        }
    }

    #[test]
    fn a_claim_provides_only_its_source_with_its_access_on_its_nodes() {
        let claim = StaticClaim {
            volume: Some("disk".to_string()),
            source: Some(mount("/srv", None, true).kind),
            is_read_only: true,
            nodes: vec![set("node.hostname==a"), set("node.hostname==b")],
        };
        let mut placement = Placement {
            alternatives: vec![set("node.labels.zone==1"), set("node.labels.zone==2")],
            ..Placement::default()
        };
        let part = mount("/srv", Some("part"), true);
        assert!(!claim.provides(&part, &placement));
        claim.restrict(&mut placement);
        assert!(claim.provides(&part, &placement));
        assert!(!claim.provides(&mount("/srv", None, false), &placement));
        assert!(!claim.provides(&mount("/etc", None, true), &placement));
        placement.alternatives.push(set("node.hostname==c"));
        assert!(!claim.provides(&part, &placement));
    }
}
