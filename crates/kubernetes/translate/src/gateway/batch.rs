//! The writes of one step of the controller, which form one transaction.

use gantry_kube_objects::Json;
use gantry_leader::admission::{policy, resources, unchanged};
use gantry_leader::tasks::garbage::encoded_size;
use gantry_model::resource::{Resource, Spec};
use gantry_model::{ApiError, Bytes64};
use gantry_state::{Claimant, Key, Op, Transaction};
use serde_json::Value;

use super::condition::Stamp;
use super::subject::{Document, Subject};
use crate::Write;

/// The size from which a batch takes no further object. The largest one still fits into a Raft entry then.
const BATCH_BYTES: usize = 512 << 10;

pub(super) struct Batch<'a> {
    pub(super) write: Write<'a>,
    bytes: usize,
}

impl<'a> Batch<'a> {
    pub(super) const fn new(write: Write<'a>) -> Self {
        Self { write, bytes: 0 }
    }

    pub(super) const fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES
    }

    /// Stores a native gateway or route unless it is unchanged. Fails if admission refuses it.
    pub(super) fn put(&mut self, derived: Resource) -> Result<(), ApiError> {
        let admitted = resources::put_derived(self.write.state(), self.write.env, derived)?;
        if let Some(written) = Claimant::of_resource(&admitted.resource) {
            policy::check_isolation(self.write.state(), written.namespace, &[written])?;
            policy::check_attachments(self.write.state(), written.namespace, &[written])?;
            policy::check_expressions(self.write.state(), written.namespace, &[written])?;
            policy::check_derived_ports(self.write.state(), written)?;
        }
        self.add(admitted.transaction)
    }

    /// Deletes what is derived from an object, if anything is.
    pub(super) fn delete(&mut self, source: &Subject) {
        let key = source.derived_key();
        if self.write.state().resource(&key).is_some_and(Resource::is_derived) {
            self.replace(Key::Resource(key.clone()), Op::Delete(Key::Resource(key)));
        }
    }

    pub(super) fn stamp(&self, document: &Document<'_>) -> Stamp {
        Stamp {
            generation: document.generation(),
            now: self.write.env.now(),
        }
    }

    /// Stores the status of an object unless it is unchanged. It does not count against the limits of the namespace.
    pub(super) fn set_status(&mut self, mut document: Document<'_>, status: Value) {
        if *document.body.at("status") == status {
            return;
        }
        document.body.set("status", status);
        let mut resource = document.stored.clone();
        if let Spec::Generic(generic) = &mut resource.spec {
            generic.body = Bytes64(document.body.to_string().into_bytes());
        }
        self.replace(Key::Resource(resource.key()), Op::put(resource));
    }

    fn replace(&mut self, key: Key, op: Op) {
        let step = Transaction::new(self.write.env.now(), vec![op]).requiring(unchanged(self.write.state(), key));
        self.add(step)
            .expect("an object is unchanged in the state that it is read from");
    }

    fn add(&mut self, step: Transaction) -> Result<(), ApiError> {
        if !step.ops.is_empty() {
            self.bytes += encoded_size(&step);
        }
        let added = self.write.add(step);
        added.map_err(|status| ApiError::internal("", status.message))
    }
}
