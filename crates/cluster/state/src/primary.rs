//! Decides from the claims of its members where the name of a service with roles leads.
//!
//! # Example
//!
//! `db.1` is cut off while it claims `primary 4`, and `db.2` is promoted and claims `primary 5`. The claim of `db.1` is void while its
//! node is down, and loses when that returns. It also loses if `db.2` then fails, because the epoch 5 is still known.
//!
//! Out of scope: choosing a primary, and stopping an old one from accepting writes. Both are up to the database.

use std::fmt;

use gantry_model::member::MemberRole;
use gantry_model::object::{Replica, Rollout, Service};

use crate::State;

/// The outcome of the claims to be the primary. Its text describes it for users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Primary<'a> {
    /// This member's claim wins.
    Member(&'a Replica),
    /// There is no claim.
    Unclaimed,
    /// Both claims have the highest epoch.
    Tied(&'a Replica, &'a Replica),
    /// The best claim is older than the epoch that another member has reported.
    Outdated {
        /// The member with that claim.
        claimant: &'a Replica,
        /// The member with the highest epoch.
        witness: &'a Replica,
    },
}

impl<'a> Primary<'a> {
    /// Returns the member whose claim wins.
    #[must_use]
    pub const fn member(self) -> Option<&'a Replica> {
        match self {
            Self::Member(replica) => Some(replica),
            Self::Unclaimed | Self::Tied(..) | Self::Outdated { .. } => None,
        }
    }
}

impl fmt::Display for Primary<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(replica) => match epoch(replica) {
                0 => write!(formatter, "{} is the primary", replica.name()),
                epoch => write!(formatter, "{} is the primary, in epoch {epoch}", replica.name()),
            },
            Self::Unclaimed => formatter.write_str("no primary: no member claims that role"),
            Self::Tied(first, second) => write!(
                formatter,
                "no primary: {} and {} both claim that role in epoch {}",
                first.name(),
                second.name(),
                epoch(first)
            ),
            Self::Outdated { claimant, witness } => write!(
                formatter,
                "no primary: {} claims that role in epoch {}, but {} has reported epoch {}",
                claimant.name(),
                epoch(claimant),
                witness.name(),
                epoch(witness)
            ),
        }
    }
}

impl State {
    /// Returns whether the service is routed by role. While an update adds or removes the probe, the old revision decides for as long
    /// as it has a replica, because that may be the primary.
    #[must_use]
    pub fn has_roles(&self, service: &Service) -> bool {
        let is_wanted = service.spec.has_roles();
        if !is_wanted && !service.rollout.as_deref().is_some_and(Rollout::is_open) {
            return false;
        }
        let mut differing = self
            .revisions_of(service.id)
            .filter(|revision| revision.spec.has_roles() != is_wanted);
        let is_changing = differing.any(|revision| {
            let mut replicas = self.replicas_of(service.id);
            replicas
                .any(|replica| replica.revision == revision.number && replica.is_active() && replica.holds_resources())
        });
        is_wanted != is_changing
    }

    /// Returns the outcome of the claims, or `None` if the service is not [routed by role](Self::has_roles).
    #[must_use]
    pub fn primary(&self, service: &Service) -> Option<Primary<'_>> {
        if !self.has_roles(service) {
            return None;
        }
        let mut members: Vec<&Replica> = self.replicas_of(service.id).collect();
        members.retain(|replica| replica.holds_resources());
        members.sort_unstable_by_key(|replica| replica.slot);
        let all = members.iter().copied();
        let claimants = all
            .clone()
            .filter(|replica| self.role_of(replica) == Some(MemberRole::Primary));
        let Some(claimant) = claimants.clone().max_by_key(|replica| epoch(replica)) else {
            return Some(Primary::Unclaimed);
        };
        let witness = all.max_by_key(|replica| epoch(replica))?;
        if epoch(witness) > epoch(claimant) {
            return Some(Primary::Outdated { claimant, witness });
        }
        let mut rivals = claimants.filter(|rival| rival.id != claimant.id && epoch(rival) == epoch(claimant));
        Some(match rivals.next() {
            Some(rival) => Primary::Tied(rival, claimant),
            None => Primary::Member(claimant),
        })
    }

    /// Returns the role that a replica claims, unless its node is down.
    #[must_use]
    pub fn role_of(&self, replica: &Replica) -> Option<MemberRole> {
        replica
            .claimed_role()
            .filter(|_| replica.node.is_some_and(|node| self.is_ready(node)))
    }
}

fn epoch(replica: &Replica) -> u64 {
    replica.observed.member().map_or(0, |status| status.epoch)
}
