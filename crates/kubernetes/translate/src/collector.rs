//! The controllers of Kubernetes that maintain stored objects: they complete deletions, create and bind claims, and remove what has expired.
//! [`CONTROLLERS`] lists them. Each gets the changes, and examines only the objects that this can affect.
//!
//! **Invariant:** each step has the permissions of an editor, and passes Pod Security and quotas as an editor's write does.
//! Out of scope: the dependents of objects that are gone, which the native garbage collector deletes, unless they have native settings.

pub mod aggregated;
mod batch;
mod binding;
mod changes;
pub mod checks;
mod claims;
pub mod controller;
mod csi;
mod declared_claims;
mod deletion;
mod ephemeral;
mod expiry;
mod file_shares;
mod finalizers;
mod first_consumers;
mod job_history;
mod pods;
mod token_secrets;
mod upkeep;

use gantry_auth::Principal;
use gantry_env::Env;
use gantry_state::{State, Transaction};

use self::batch::Batch;
use self::checks::{Check, Verdict};
use self::controller::Definition;
pub use self::csi::CSI_OBJECTS;
use crate::storage::stateful_sets::CLAIM_CREATOR;

/// The controllers, apart from [`CSI_OBJECTS`]. They do not depend on their order.
pub const CONTROLLERS: [Definition; 17] = [
    finalizers::FINALIZERS,
    expiry::REVISIONS,
    pods::ORPHANED_PODS,
    upkeep::BUDGETS,
    expiry::OWNERLESS_SETTINGS,
    upkeep::NAMESPACE_LEVELS,
    job_history::JOB_HISTORIES,
    upkeep::QUOTA_STATUSES,
    upkeep::ROOT_CAS,
    expiry::SIGNING_REQUESTS,
    token_secrets::TOKEN_SECRETS,
    claims::STATEFUL_SET_CLAIMS,
    declared_claims::DECLARED_CLAIMS,
    ephemeral::EPHEMERAL_CLAIMS,
    binding::CLAIM_BINDING,
    first_consumers::FIRST_CONSUMERS,
    file_shares::FILE_SHARES,
];

/// Returns the next steps of all [`CONTROLLERS`]; without operations if none can proceed. It needs no changes, and visits every stored
/// object instead. That suits the simulator, and the tests that compare it with what the controllers find from changes.
#[must_use]
pub fn collect(state: &State, env: &dyn Env, ask: &dyn Fn(Check) -> Verdict) -> Transaction {
    let principal = Principal::task(CLAIM_CREATOR);
    let mut batch = Batch::new(state, env, &principal, ask);
    for definition in CONTROLLERS {
        let mut reconciler = (definition.create)();
        for key in reconciler.list(state) {
            if batch.is_full() {
                break;
            }
            reconciler.sync(&mut batch, &key);
        }
    }
    batch.write.finish().0
}
