//! Admission: resolves and validates a user's request and turns it into one atomic transaction.
//!
//! **Invariant:** admission is pure and reads one view of the state. Preconditions make the transaction fail if its
//! inputs have changed, and the caller then retries on a newer view.
//! Out of scope: what the leader does without a request (`tasks`, `volumes`, `volume_moves`).
//!
//! Each module uses only earlier ones: `networking`, `storage`, `specs`, `metadata`, `versions`, `operations`, `removal`, `projects`,
//! [`resources`], and [`policy`], which checks the finished transaction.
//!
//! ```
//! use gantry_env::Seeded;
//! use gantry_leader::admission::resources;
//! use gantry_model::resource::{NamespaceSpec, Resource, Spec};
//! use gantry_model::{ErrorCode, Name, Timestamp};
//! use gantry_state::State;
//!
//! let env = Seeded::new(1, Timestamp(1));
//! let mut state = State::default();
//! let shop = Resource::new(None, Name::new("shop")?, Spec::Namespace(NamespaceSpec::default()));
//!
//! let admitted = resources::create(&state, &env, &shop)?;
//! assert!(state.resource(&shop.key()).is_none(), "admission changes nothing");
//!
//! state.apply(1, 1, &admitted.transaction);
//! let error = resources::create(&state, &env, &shop).unwrap_err();
//! assert_eq!(error.code, ErrorCode::AlreadyExists);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod metadata;
mod networking;
mod operations;
pub mod policy;
mod projects;
mod removal;
pub mod resources;
mod specs;
mod storage;
mod versions;

use std::collections::BTreeMap;

pub use crate::writes::unchanged;
use gantry_env::Env;
use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::Service;
use gantry_model::{ChangeDetail, Name, ObjectRef, Timestamp, Warning};
use gantry_reconcile::claims::{AddressAllocator, RouteAllocator, unclaimed};
use gantry_state::{Key, NewEvent, Op, Precondition, State, Transaction};
pub use metadata::{owners, replicas};
pub use networking::{addresses, frontends, hosts, networks, pools};
pub use operations::consolidation::end_relocation_backoffs;
pub use operations::cron::{CronAction, control_cron};
pub use operations::operate::{ServiceEdit, edit_service, rollback, scale, scale_until_apply};
pub use operations::rollout::{RolloutAction, rollout_action};
pub use operations::{in_place, suspend};
pub use projects::apply::{apply, apply_request, apply_workload};
pub use projects::external::lacks_volume;
pub use projects::project_rollback;
pub use projects::single::{application_of, data_references};
pub(crate) use removal::deletion;
pub use removal::deletion::{DeleteScope, delete, delete_and_forget_directories};
pub use removal::{leftovers, volume_deletion};
pub use specs::images::require_project_files;
pub(crate) use specs::{followed, images, services, update_cause};
pub(crate) use storage::volumes;
pub use storage::{empty_volumes, volume_adoption, volume_clones, volume_moves};
pub(crate) use versions::data;
pub use versions::releases;

/// The change to one service, config or secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Created, updated, deleted or unchanged.
    pub action: Action,
    /// `service`, `config`, `secret`, `frontend`, `route` or `namespace`.
    pub kind: &'static str,
    /// Its name.
    pub name: String,
    /// One line per changed field.
    pub details: Vec<ChangeDetail>,
    /// What may not have the intended effect.
    pub warnings: Vec<Warning>,
    /// Whether replicas are replaced.
    pub rollout: bool,
}

impl Change {
    /// Returns a change without details, which replaces no replicas.
    pub(crate) fn new(action: Action, kind: &'static str, name: &Name) -> Self {
        Self {
            action,
            kind,
            name: name.to_string(),
            details: Vec::new(),
            warnings: Vec::new(),
            rollout: false,
        }
    }
}

/// The action taken on an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// The object is created.
    Create,
    /// The object is updated.
    Update,
    /// The object is deleted.
    Delete,
    /// The object is unchanged.
    Unchanged,
    /// The object is not in the application and is retained.
    Kept,
}

/// The result of admission: a transaction and a summary for the user.
#[derive(Debug)]
pub struct Decision {
    /// The transaction to commit. Without operations there is nothing to do.
    pub transaction: Transaction,
    /// In order: configs, secrets, services.
    pub changes: Vec<Change>,
}

impl From<Transaction> for Decision {
    fn from(transaction: Transaction) -> Self {
        let changes = Vec::new();
        Self { transaction, changes }
    }
}

impl Decision {
    /// Returns the warnings of all changes, in the words of the native API.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let warnings = self.changes.iter().flat_map(|change| &change.warnings);
        warnings.map(Warning::to_string).collect()
    }

    /// Adds a warning about a namespace.
    pub fn warn_of_namespace(&mut self, namespace: &Name, warning: &str) {
        self.changes.push(Change {
            action: Action::Unchanged,
            kind: "namespace",
            name: namespace.to_string(),
            details: Vec::new(),
            warnings: vec![warning.to_string().into()],
            rollout: false,
        });
    }

    /// Adds a warning about an updated service.
    pub fn warn(&mut self, service: &Name, warning: impl Into<Warning>) {
        let name = service.to_string();
        match self
            .changes
            .iter_mut()
            .find(|change| change.kind == "service" && change.name == name)
        {
            Some(change) => change.warnings.push(warning.into()),
            None => self.changes.push(Change {
                action: Action::Update,
                kind: "service",
                name,
                details: Vec::new(),
                warnings: vec![warning.into()],
                rollout: true,
            }),
        }
    }
}

/// Returns the position of each service's first change, by name.
pub(crate) fn service_positions(changes: &[Change]) -> BTreeMap<String, usize> {
    let services = changes
        .iter()
        .enumerate()
        .filter(|(_, change)| change.kind == "service");
    services
        .rev()
        .map(|(position, change)| (change.name.clone(), position))
        .collect()
}

/// Accumulates a transaction during admission.
pub(crate) struct TransactionBuilder<'a> {
    pub(crate) state: &'a State,
    pub(crate) env: &'a dyn Env,
    /// The time of all updates of services, so that the rollouts of one write start together.
    pub(crate) now: Timestamp,
    pub(crate) require: Vec<Precondition>,
    pub(crate) ops: Vec<Op>,
    pub(crate) changes: Vec<Change>,
    pub(crate) network: AddressAllocator<'a>,
    pub(crate) ingress: RouteAllocator<'a>,
    /// Desired replicas that the decisions so far add to the cluster.
    pub(crate) replicas_added: u64,
    /// The write records only the cluster's own progress, so it starts no generation and conflicts with no user's update.
    pub(crate) is_progress: bool,
    /// New versions of configs and secrets are no reason to replace replicas.
    pub(crate) defers_rotation: bool,
}

impl<'a> TransactionBuilder<'a> {
    pub(crate) fn new(state: &'a State, env: &'a dyn Env) -> Self {
        Self {
            state,
            env,
            now: env.now(),
            require: Vec::new(),
            ops: Vec::new(),
            changes: Vec::new(),
            network: AddressAllocator::of(state),
            ingress: RouteAllocator::of(state),
            replicas_added: 0,
            is_progress: false,
            defers_rotation: false,
        }
    }

    pub(crate) fn record(&mut self, object: ObjectRef, kind: EventKind, message: String) {
        let message = truncate(&message, MESSAGE_BYTES_MAX);
        self.ops.push(Op::Record(NewEvent::new(object, kind, message)));
    }

    /// Makes the transaction fail if the object changes before it commits.
    pub(crate) fn require_unchanged(&mut self, key: Key) {
        self.require.push(unchanged(self.state, key));
    }

    /// Iterates over the services that the transaction stores.
    pub(crate) fn services(&self) -> impl Iterator<Item = &Service> {
        self.ops.iter().filter_map(Op::service)
    }

    /// Every admitted write of a service starts a generation, also one that keeps the spec, such as a promotion. A client
    /// can therefore check whether a status reflects its write.
    fn advance_generations(&mut self) {
        for service in self.ops.iter_mut().filter_map(Op::service_mut) {
            if let Some(stored) = self.state.service(service.id) {
                service.metadata.spec_changes = stored.metadata.spec_changes + 1;
            }
        }
    }

    pub(crate) fn finish(mut self) -> Decision {
        if !self.is_progress {
            self.advance_generations();
        }
        let claims: Vec<Precondition> = self
            .services()
            .flat_map(|service| unclaimed(self.state, service.into()))
            .collect();
        self.require.extend(claims);
        Decision {
            transaction: Transaction {
                at: self.env.now(),
                require: self.require,
                ops: self.ops,
            },
            changes: self.changes,
        }
    }
}
