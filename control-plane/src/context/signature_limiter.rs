//! Limits the concurrent searches for image signatures.

use gantry_rpc::keyed_limiter::KeyedLimiter;

/// Maximum number of searches on a server. Each may hold a manifest of 4 MiB.
const SEARCHES_MAX: usize = 16;

/// Maximum for one namespace or node, so that its slow registry does not delay the others.
const OWNER_SEARCHES_MAX: usize = 2;

/// The limiter of the searches.
pub struct SignatureLimiter(pub KeyedLimiter);

impl Default for SignatureLimiter {
    fn default() -> Self {
        Self(KeyedLimiter::new(SEARCHES_MAX, OWNER_SEARCHES_MAX))
    }
}
