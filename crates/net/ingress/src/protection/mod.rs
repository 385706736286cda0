//! The protections of a rule, and the state that they keep across tables and workers. The module `guard` applies them to a request.

mod basic;
mod htpasswd;
mod rate;

use std::net::IpAddr;
use std::sync::OnceLock;
use std::time::Duration;

use gantry_env::Env;
use gantry_model::net::Cidr;
use gantry_model::spec::{Protections, RateLimit, RuleSource};

use self::basic::Verifier;
pub(crate) use self::basic::{Basic, BasicError, BasicSettingsError};
use self::rate::Buckets;

/// Returns whether the address lists admit a client.
pub(crate) fn admits(spec: &Protections, client: IpAddr) -> bool {
    (spec.allow.is_empty() || contains(&spec.allow, client)) && !contains(&spec.deny, client)
}

fn contains(networks: &[Cidr], client: IpAddr) -> bool {
    networks.iter().any(|network| network.contains(client))
}

/// What the protections of all rules share. Each part is allocated when a request first needs it.
#[derive(Default)]
pub(crate) struct ProtectionState {
    buckets: OnceLock<Buckets>,
    verifier: OnceLock<Verifier>,
}

impl ProtectionState {
    /// Counts a request against rate limits, or returns how long the client must wait.
    pub(crate) fn count(
        &self,
        source: &RuleSource,
        limits: &[RateLimit],
        client: IpAddr,
        now_us: u64,
    ) -> Result<(), Duration> {
        let mut applicable = limits.iter().filter(|limit| !contains(&limit.exempt, client));
        applicable.try_for_each(|limit| {
            self.buckets
                .get_or_init(Buckets::new)
                .take(source, limit, client, now_us)
        })
    }

    pub(crate) fn verifier(&self, env: &dyn Env) -> &Verifier {
        self.verifier.get_or_init(|| Verifier::new(env))
    }
}
