//! A model of a provider and its machines.

use std::collections::{BTreeMap, BTreeSet};

use gantry_env::{Env, FreshIds};
use gantry_leader::tasks::machines::{Call, Reply};
use gantry_model::object::{Role, TokenRecord};
use gantry_model::{DurationMs, MilliCpu, NodeId, TokenId};
use serde::{Deserialize, Serialize};

use crate::rng::Rng;

/// A machine of another owner in the same account.
pub(crate) const FOREIGN: &str = "workers-00000000-0000000000001";

/// The ways in which the provider misbehaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// Its list fails.
    ListFails,
    /// Its list succeeds, without any machine.
    ListIsEmpty,
    /// Creations and deletions fail without an effect.
    Refuses,
    /// They time out, and take effect later.
    TimesOut,
    /// New machines never join.
    BadImage,
}

impl Fault {
    pub(crate) const ALL: [Self; 5] = [
        Self::ListFails,
        Self::ListIsEmpty,
        Self::Refuses,
        Self::TimesOut,
        Self::BadImage,
    ];
}

/// One virtual machine.
#[derive(Debug, Clone)]
pub(crate) struct Instance {
    pub(crate) token: TokenId,
    pub(crate) cpu: MilliCpu,
    /// When its agent starts, if it does.
    pub(crate) boots_at: Option<DurationMs>,
    /// The ID in its certificate.
    pub(crate) identity: Option<NodeId>,
    /// It has a standalone container, of which the state knows nothing.
    pub(crate) has_data: bool,
    pub(crate) is_cut_off: bool,
    /// Its agent has learnt that its identity is revoked. Like the real one, it never uses that again, even after a restore.
    pub(crate) is_rejected: bool,
}

impl Instance {
    pub(crate) const fn new(token: TokenId, cpu: MilliCpu) -> Self {
        Self {
            token,
            cpu,
            boots_at: None,
            identity: None,
            has_data: false,
            is_cut_off: false,
            is_rejected: false,
        }
    }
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
pub(crate) struct Cloud {
    pub(crate) instances: BTreeMap<String, Instance>,
    pub(crate) fault: Option<Fault>,
    /// How many machines it has ever started.
    pub(crate) created: usize,
    /// The machines that were deleted behind the cluster's back. A creation that has timed out can still start one again, with an empty disk.
    pub(crate) destroyed: BTreeSet<String>,
    /// The replies on their way to the leader, each with the time of its arrival.
    pub(crate) replies: Vec<(DurationMs, Call, Reply)>,
    effects: Vec<Effect>,
}

impl Cloud {
    pub(crate) fn list(&mut self, call: Call, now: DurationMs, rng: &mut Rng) {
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
    pub(crate) fn change(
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

    /// Returns whether a creation or a deletion is yet to take effect.
    pub(crate) const fn is_busy(&self) -> bool {
        !self.effects.is_empty()
    }

    /// Applies the effects that are due, and returns the machines that they delete.
    pub(crate) fn advance(&mut self, now: DurationMs) -> Vec<(String, Instance)> {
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

/// Returns a single-use token for the agent of a machine.
pub(crate) fn join_token(env: &dyn Env, ttl: DurationMs) -> TokenRecord {
    TokenRecord {
        id: env.token_id(),
        role: Role::Agent,
        secret_sha256: String::new(),
        created_at: env.now(),
        expires_at: env.now().after(ttl),
        user: None,
        single_use: true,
        used_by: None,
        retry_sha256: None,
    }
}
