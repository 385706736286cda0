//! Updates the specs of the services whose claims have become file shares or attached volumes, or are none any more.

use gantry_model::object::Service;
use gantry_state::{Change, Key, State, Table};

use super::batch::Batch;
use super::changes::{self, CLAIMS};
use super::controller::{Definition, Reconciler};
use crate::storage;

/// A status changes when a replica exits, for which the update of its revision waits.
pub(super) const FILE_SHARES: Definition = Definition::new::<FileShares>("file-shares", |change| {
    CLAIMS.contains(&change.key) || matches!(change.key.table(), Table::Service | Table::Revision | Table::Status)
});

#[derive(Default)]
struct FileShares;

fn may_have_claims(service: &Service) -> bool {
    service.spec.may_have_claims()
}

impl Reconciler for FileShares {
    fn list(&mut self, state: &State) -> Vec<Key> {
        state
            .services_with_data()
            .map(|service| Key::Service(service.id))
            .collect()
    }

    fn affected(&mut self, state: &State, changes: &[Change]) -> Vec<Key> {
        changes::services_near(state, changes, CLAIMS, may_have_claims)
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        let state = batch.state;
        if let Some(service) =
            changes::service(state, key).filter(|service| storage::has_outdated_shares(state, service))
        {
            batch.wait();
            batch.add(|write| storage::update_shares(write, service));
        }
    }
}
