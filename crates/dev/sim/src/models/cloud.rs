//! A model of a provider and its machines.

use std::collections::{BTreeMap, BTreeSet};

use gantry_leader::tasks::machines::{Call, Reply};
use gantry_model::{DurationMs, MilliCpu, NodeId, TokenId};

use crate::rng::Rng;

/// A machine of another owner in the same account.
pub(super) const FOREIGN: &str = "workers-00000000-0000000000001";

/// The ways in which the provider misbehaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    ListFails,
    ListIsEmpty,
    /// Creations and deletions fail without an effect.
    Refuses,
    /// They time out, and take effect later.
    TimesOut,
    /// New machines never join.
    BadImage,
}

impl Fault {
    pub(super) const ALL: [Self; 5] = [
        Self::ListFails,
        Self::ListIsEmpty,
        Self::Refuses,
        Self::TimesOut,
        Self::BadImage,
    ];
}

/// One virtual machine.
#[derive(Debug, Clone)]
pub(super) struct Instance {
    pub(super) token: TokenId,
    pub(super) cpu: MilliCpu,
    /// When its agent starts, if it does.
    pub(super) boots_at: Option<DurationMs>,
    /// The ID in its certificate.
    pub(super) identity: Option<NodeId>,
    /// It has a standalone container, of which the state knows nothing.
    pub(super) has_data: bool,
    pub(super) is_cut_off: bool,
    /// Its agent has learnt that its identity is revoked. Like the real one, it never uses that again, even after a restore.
    pub(super) is_rejected: bool,
}

/// A creation or, without an instance, a deletion that is yet to take effect.
#[derive(Debug)]
struct Effect {
    at: DurationMs,
    name: String,
    instance: Option<Instance>,
}

/// The provider's account.
#[derive(Debug, Default)]
pub(super) struct Cloud {
    pub(super) instances: BTreeMap<String, Instance>,
    pub(super) fault: Option<Fault>,
    /// How many machines it has ever started.
    pub(super) created: usize,
    /// The machines that were deleted behind the cluster's back. A creation that has timed out can still start one again, with an empty disk.
    pub(super) destroyed: BTreeSet<String>,
    /// The replies on their way to the leader, each with the time of its arrival.
    pub(super) replies: Vec<(DurationMs, Call, Reply)>,
    effects: Vec<Effect>,
}

impl Cloud {
    pub(super) fn list(&mut self, call: Call, now: DurationMs, rng: &mut Rng) {
        let reply = match self.fault {
            Some(Fault::ListFails) => Reply::Failed("unauthorized".to_string()),
            Some(Fault::ListIsEmpty) => Reply::Done(Vec::new()),
            Some(Fault::Refuses | Fault::TimesOut | Fault::BadImage) | None => {
                Reply::Done(self.instances.keys().cloned().chain([FOREIGN.to_string()]).collect())
            }
        };
        self.replies.push((now + DurationMs::secs(rng.below(3)), call, reply));
    }

    /// Starts to create a machine or, without an instance, to delete one.
    pub(super) fn change(
        &mut self,
        call: Call,
        (name, mut instance): (String, Option<Instance>),
        now: DurationMs,
        rng: &mut Rng,
    ) {
        let soon = now + DurationMs::secs(rng.below(4));
        let (effect_at, reply_at, reply) = match self.fault {
            Some(Fault::Refuses) => (None, soon, Reply::Failed("quota exceeded".to_string())),
            Some(Fault::TimesOut) => {
                let late = now + DurationMs::secs(rng.below(150));
                (
                    Some(late),
                    now + DurationMs::secs(10),
                    Reply::Failed("timeout".to_string()),
                )
            }
            Some(Fault::ListFails | Fault::ListIsEmpty | Fault::BadImage) | None => {
                (Some(soon), soon, Reply::Done(Vec::new()))
            }
        };
        self.replies.push((reply_at, call, reply));
        let Some(at) = effect_at else { return };
        if let Some(instance) = &mut instance {
            let boots_at = at + DurationMs::secs(rng.between(1, 15));
            instance.boots_at = (self.fault != Some(Fault::BadImage)).then_some(boots_at);
        }
        self.effects.push(Effect { at, name, instance });
    }

    /// Applies the effects that are due, and returns the machines that they delete.
    pub(super) fn advance(&mut self, now: DurationMs) -> Vec<(String, Instance)> {
        let mut deleted = Vec::new();
        for Effect { name, instance, .. } in self.effects.extract_if(.., |effect| effect.at <= now) {
            match instance {
                Some(_) if self.instances.contains_key(&name) => {}
                Some(instance) => {
                    self.created += 1;
                    self.instances.insert(name, instance);
                }
                None => deleted.extend(self.instances.remove_entry(&name)),
            }
        }
        deleted
    }
}
