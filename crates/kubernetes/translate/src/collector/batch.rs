//! The transaction of one pass of a controller, and the results of its steps.

use std::rc::Rc;

use gantry_auth::Principal;
use gantry_env::Env;
use gantry_kube_objects::Status;
use gantry_leader::admission::policy;
use gantry_leader::tasks::garbage::BatchSize;
use gantry_model::ApiError;
use gantry_state::{Key, State, Transaction};

use super::checks::{Check, Verdict};
use crate::csi_volumes::trash;
use crate::{Write, verbs};

/// What the examination of one object has left undone.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// Whether it waits for something that no change announces, or that the controller does not trace to it.
    pub is_waiting: bool,
    /// The error of its first step that has failed.
    pub error: Option<Status>,
}

/// The steps of one pass.
pub(super) struct Batch<'a> {
    /// The state before the first step.
    pub state: &'a State,
    pub write: Write<'a>,
    pub ask: &'a dyn Fn(Check) -> Verdict,
    /// The number of steps that have been added.
    pub steps: usize,
    /// The number of objects that have been examined, including the volumes that were considered for a claim.
    pub examined: usize,
    /// Of the object that is being examined.
    pub outcome: Outcome,
    size: BatchSize,
    trash: Option<Rc<[trash::Entry]>>,
}

impl<'a> Batch<'a> {
    pub fn new(
        state: &'a State,
        env: &'a dyn Env,
        principal: &'a Principal,
        ask: &'a dyn Fn(Check) -> Verdict,
    ) -> Self {
        Self {
            state,
            write: Write::new(state, env, principal, &[]),
            ask,
            steps: 0,
            examined: 0,
            outcome: Outcome::default(),
            size: BatchSize::default(),
            trash: None,
        }
    }

    pub const fn is_full(&self) -> bool {
        self.size.is_full()
    }

    /// Has the current object examined again, even if nothing changes that is known to affect it.
    pub const fn wait(&mut self) {
        self.outcome.is_waiting = true;
    }

    /// Returns the CSI volumes in the trash. They are read once, because that visits every volume.
    pub fn trash(&mut self) -> Rc<[trash::Entry]> {
        let state = self.write.state();
        self.trash.get_or_insert_with(|| trash::entries(state).into()).clone()
    }

    /// Adds all of a step or none of it, and returns whether that has written anything. An error is recorded for the current object.
    pub fn add(&mut self, step: impl FnOnce(&mut Write<'_>) -> Result<(), Status>) -> bool {
        self.add_or_wait(|write| step(write).map(|()| true))
    }

    /// Like [`Self::add`], for the deletion of a record, which waits until webhooks and policies have admitted it for a service account.
    pub fn add_deletion(
        &mut self,
        key: &Key,
        account: &'static str,
        step: impl FnOnce(&mut Write<'_>) -> Result<(), Status>,
    ) -> bool {
        let ask = self.ask;
        let check = Check::deletion(self.state, key, account);
        self.add_or_wait(|write| {
            step(write)?;
            Ok(write.is_empty() || ask(check) == Verdict::Passed)
        })
    }

    /// Like [`Self::add`], for a step that returns whether it is possible yet.
    pub fn add_or_wait(&mut self, step: impl FnOnce(&mut Write<'_>) -> Result<bool, Status>) -> bool {
        if self.is_full() {
            return false;
        }
        let mut trial = Write::new(self.write.state(), self.write.env, self.write.principal, &[]);
        let is_possible = step(&mut trial);
        let transaction = trial.finish().0;
        let added = match is_possible {
            Ok(true) => self.append(transaction),
            Ok(false) => {
                self.wait();
                Ok(false)
            }
            Err(error) => Err(error),
        };
        added.unwrap_or_else(|error| {
            self.outcome.error.get_or_insert(error);
            false
        })
    }

    fn append(&mut self, mut step: Transaction) -> Result<bool, Status> {
        if step.ops.is_empty() {
            return Ok(false);
        }
        policy::check_write(self.write.state(), &mut step, false).map_err(refusal)?;
        verbs::check_limits(self.write.state(), &mut step).map_err(refusal)?;
        if !self.size.add(&step) {
            self.wait();
            return Ok(false);
        }
        self.write.add(step)?;
        self.steps += 1;
        Ok(true)
    }
}

/// Converts an error of the native admission.
pub(super) fn refusal(error: ApiError) -> Status {
    Status::new(403, "Forbidden", error.to_string())
}
