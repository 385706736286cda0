//! Limits the concurrent searches for image signatures.

use gantry_rpc::turns::Turns;

/// Maximum number of searches on a server. Each may hold a manifest of 4 MiB.
const SEARCHES_MAX: usize = 16;

/// Maximum for one namespace or node, so that its slow registry does not delay the others.
const OWNER_SEARCHES_MAX: usize = 2;

/// The turns of the searches.
pub struct SignatureTurns(pub Turns);

impl Default for SignatureTurns {
    fn default() -> Self {
        Self(Turns::new(SEARCHES_MAX, OWNER_SEARCHES_MAX))
    }
}
