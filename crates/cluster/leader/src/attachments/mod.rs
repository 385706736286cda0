//! The attach controller: gives CSI volumes to the nodes that need them, and takes them back. See `docs/design/csi.md`.
//!
//! **Invariant:** every decision has seen the attachments of all earlier ones, because the controller has one transaction in flight,
//! which only its term can commit. Two nodes therefore never get one single-node volume.
//! Out of scope: VolumeAttachments and the attacher's results (the Kubernetes translator).
//!
//! # Example
//!
//! 1. A replica exits on alpha, and its successor is placed on beta. Alpha's attachment becomes `Releasing`.
//! 2. Alpha reports that it has unstaged the volume. The attachment becomes `Detaching`, and is deleted after the driver's call.
//! 3. That change queues the volume again, and beta gets an attachment.

mod diagnosis;
mod steps;
pub(crate) mod writes;

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::claim_volumes::volume_of_resource;
use gantry_model::csi::{CsiAttachment, CsiPhase, CsiVolume, CsiVolumeId};
use gantry_model::object::{Node, Replica};
use gantry_model::{DurationMs, NodeId, Timestamp, Uid};
use gantry_reconcile::View;
use gantry_reconcile::attachments::is_withheld;
use gantry_state::{Change, Key, Object, State, Transaction};

pub(crate) use self::diagnosis::event;
pub use self::diagnosis::findings;
use self::steps::Step;

/// How long an unused volume stays attached unless another node needs it, so that a stop-first update does not detach it.
const RELEASE_DELAY: DurationMs = DurationMs::secs(2);

/// The number of operations after which a transaction takes no further volume. Each contains a volume's attributes.
const OPS_MAX: usize = 64;

/// Decides the steps of all attachments.
#[derive(Debug, Default)]
pub(crate) struct Attacher {
    /// The volumes to examine.
    queued: BTreeSet<CsiVolumeId>,
    /// The volumes to examine at a monotonic time.
    timers: BTreeMap<CsiVolumeId, DurationMs>,
    /// The monotonic time at which each unused attachment is released. A new leader starts the delay again.
    release_at: BTreeMap<Uid, DurationMs>,
    /// The earliest timer, by the wall clock.
    pub(crate) next_wake: Option<Timestamp>,
}

impl Attacher {
    pub(crate) fn begin(state: &State) -> Self {
        let mut attacher = Self::default();
        attacher.queue_all(state);
        attacher
    }

    pub(crate) fn on_change(&mut self, state: &State, change: &Change) {
        for object in change.before.iter().chain(&change.after) {
            match object.as_ref() {
                Object::Replica(replica) => self.queue(replica.csi_volumes()),
                Object::CsiAttachment(attachment) => {
                    self.release_at.remove(&attachment.uid);
                    self.queue([&attachment.volume]);
                }
                Object::Node(node) => self.note_node(state, node),
                Object::VolumeMove(record) => {
                    self.queue(record.transfer.names.iter().filter_map(|name| state.csi_volume(name)));
                }
                _ => {}
            }
        }
        if change.csi_driver().is_some() {
            self.queue_all(state);
        } else if let Key::Resource(key) = &change.key {
            self.queue(volume_of_resource(key).and_then(|claim| state.csi_volume(&claim)));
        }
    }

    fn note_node(&mut self, state: &State, node: &Node) {
        self.queue(state.csi_attachments_on(node.id).map(|attachment| &attachment.volume));
        if node.facts.is_outdated {
            self.queue_all(state);
        }
        if node.facts.csi.drivers.is_empty() {
            return;
        }
        self.queue(state.replicas_on(node.id).flat_map(Replica::csi_volumes));
        self.queue(steps::backed_up_volumes(state, node));
        self.queue(steps::restored_volumes(state));
    }

    fn queue<'a>(&mut self, volumes: impl IntoIterator<Item = &'a CsiVolume>) {
        self.queued.extend(volumes.into_iter().map(|volume| volume.id.clone()));
    }

    fn queue_all(&mut self, state: &State) {
        self.queued.extend(state.used_csi_volumes().cloned());
        self.queue(state.csi_nodes().flat_map(|node| steps::backed_up_volumes(state, node)));
        self.queue(state.csi_attachments().map(|attachment| &attachment.volume));
        self.queue(steps::restored_volumes(state));
    }

    /// Returns the steps that are due, if there are any. `fresh_uid` generates the uid of an attachment to the given node.
    pub(crate) fn decide(
        &mut self,
        view: &View<'_>,
        monotonic: DurationMs,
        fresh_uid: &mut dyn FnMut(NodeId) -> Uid,
    ) -> Option<Transaction> {
        let due = self.timers.extract_if(.., |_, at| *at <= monotonic);
        self.queued.extend(due.map(|(volume, _)| volume));
        let mut transaction = Transaction::new(view.now, Vec::new());
        let mut written = Vec::new();
        while transaction.ops.len() < OPS_MAX
            && let Some(volume) = self.queued.pop_first()
        {
            let ops_before = transaction.ops.len();
            let requests = steps::requests(view.state, &volume);
            for attachment in view.state.csi_attachments_of(&volume) {
                let is_awaited = !requests.is_empty() && !attachment.volume.is_multi_node;
                let step = self.delay_release(steps::next(view, attachment, is_awaited), attachment, monotonic);
                self.take_step(view.state, attachment, step, monotonic, &mut transaction);
            }
            grant(view.state, &requests, fresh_uid, &mut transaction);
            if transaction.ops.len() > ops_before {
                written.push(volume);
            }
        }
        // The transaction may be rejected.
        self.queued.extend(written);
        self.next_wake = self.timers.values().min().map(|at| view.now.after(*at - monotonic));
        (!transaction.ops.is_empty()).then_some(transaction)
    }

    /// Turns [`Step::ReleaseLater`] into a wait, until it has been the step for [`RELEASE_DELAY`].
    fn delay_release(&mut self, step: Step, attachment: &CsiAttachment, monotonic: DurationMs) -> Step {
        if step != Step::ReleaseLater {
            self.release_at.remove(&attachment.uid);
            return step;
        }
        let at = *self
            .release_at
            .entry(attachment.uid)
            .or_insert(monotonic + RELEASE_DELAY);
        if at > monotonic {
            Step::Wait(at - monotonic)
        } else {
            step
        }
    }

    fn take_step(
        &mut self,
        state: &State,
        attachment: &CsiAttachment,
        step: Step,
        monotonic: DurationMs,
        transaction: &mut Transaction,
    ) {
        match step {
            Step::Keep => writes::copy_expansion(state, attachment, transaction),
            Step::Wait(delay) => {
                let at = monotonic + delay;
                let timer = self.timers.entry(attachment.volume.id.clone()).or_insert(at);
                *timer = at.min(*timer);
            }
            Step::Release | Step::ReleaseLater => writes::enter(state, attachment, CsiPhase::Releasing, transaction),
            Step::Detach => writes::enter(state, attachment, CsiPhase::Detaching, transaction),
            Step::ForceDetach(reason) => writes::force_detach(state, attachment, reason, transaction),
        }
    }
}

/// Creates the requested attachments of one volume that neither a stored one nor an earlier request excludes.
fn grant(
    state: &State,
    requests: &[(&Node, &CsiVolume)],
    fresh_uid: &mut dyn FnMut(NodeId) -> Uid,
    transaction: &mut Transaction,
) {
    let is_shared = requests.iter().all(|(_, volume)| volume.is_multi_node);
    let allowed = requests
        .iter()
        .filter(|(node, volume)| !is_withheld(state, volume, node));
    for (node, volume) in allowed.take(if is_shared { OPS_MAX } else { 1 }) {
        writes::create(state, node, volume, fresh_uid(node.id), transaction);
    }
}
