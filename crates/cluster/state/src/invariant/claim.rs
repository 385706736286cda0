//! Each virtual IP, routing-mesh port, and ingress host and path belongs to one claimant, unless its claimants may overlap.

use super::Findings;
use crate::{Claim, Claimant, State};

pub(super) fn check(state: &State, claimant: Claimant<'_>, findings: &mut Findings) {
    for claim in Claim::of(claimant) {
        let others = state
            .claimants(&claim)
            .into_iter()
            .filter(|other| other.id != claimant.id);
        for other in others.filter(|other| conflicts(state, &claim, [claimant, *other])) {
            findings.add(format!(
                "{} and {} both claim {claim}",
                claimant.object(),
                other.object()
            ));
        }
    }
}

fn conflicts(state: &State, claim: &Claim, [claimant, other]: [Claimant<'_>; 2]) -> bool {
    match claim {
        Claim::Address(_) | Claim::Name(..) => true,
        Claim::Route(host, path) => {
            let mut claimed = claimant.rules().filter(|rule| rule.host == *host && rule.path == *path);
            !(claimant.may_overlap(other) || claimant.is_deleting() || other.is_deleting())
                && claimed.any(|rule| other.rules().any(|rival| rival.has_same_match(rule)))
        }
        Claim::Port(protocol, port) => {
            let bound = |id| {
                let own = state
                    .publishers(*protocol, *port)
                    .filter(move |(publisher, _)| publisher.id == id);
                own.map(|(_, address)| address)
            };
            bound(claimant.id)
                .any(|own| bound(other.id).any(|theirs| own.is_none() || theirs.is_none() || own == theirs))
        }
    }
}
