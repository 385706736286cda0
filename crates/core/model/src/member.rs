//! What the leader and a member of a replicated database exchange. A member is a replica whose template has
//! [`Replication`](crate::spec::Replication). Gantry replicates no data and elects no primary: it routes by role, orders planned
//! changes, and notifies the survivors.
//!
//! # Example
//!
//! `db.1` is the primary, and an update has replaced its standbys.
//!
//! | who | writes | effect |
//! |---|---|---|
//! | leader | a [`Handover`] for `db.1`, since all other members serve | the agent runs `can_stop` until it succeeds |
//! | agent | [`HandoverStep::Switching`] | `db` has no endpoint, so new connections wait |
//! | leader | [`Handover::is_paused`], once all nodes have acknowledged that | the agent runs `switchover` |
//! | agent of `db.2` | [`MemberRole::Primary`] | `db` leads to `db.2` |
//! | agent | [`HandoverStep::Done`], once `db.1` is no primary and `can_stop` succeeds again | the leader stops `db.1` |
//!
//! **Invariant:** a step counts only for the request that it names, so no stop relies on a check from before that request.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::slot::Slot;
use crate::{Text, Timestamp};

/// The role that a member claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberRole {
    /// It accepts writes.
    Primary,
    /// It follows the primary.
    Standby,
}

impl fmt::Display for MemberRole {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Primary => "primary",
            Self::Standby => "standby",
        })
    }
}

/// What an agent reports of a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MemberStatus {
    /// Its claim, until that is withdrawn or expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<MemberRole>,
    /// The epoch of its last claim; 0 if it named none. It outlives the claim, so that an older primary cannot win again.
    pub epoch: u64,
    /// Why it claims no role.
    #[serde(skip_serializing_if = "Text::is_empty")]
    pub role_error: Text,
    /// Whether its machine is shutting down, and waits for a handover.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_leaving: bool,
    /// The progress of its handover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handover: Option<HandoverStatus>,
    /// Whether its last claim, which has expired, was that of the primary. The leader sets this and the next field, because an agent
    /// forgets the claims when it starts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_primary: bool,
    /// When the container that made that claim was found to have ended, by the agent's clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interrupted_at: Option<Timestamp>,
}

impl MemberStatus {
    /// Iterates over the texts that contain the output of commands.
    pub fn texts_mut(&mut self) -> impl Iterator<Item = &mut Text> {
        let of_handover = self.handover.iter_mut().map(|handover| &mut handover.error);
        of_handover.chain([&mut self.role_error])
    }
}

/// How far a member has come with a [`Handover`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HandoverStatus {
    /// Identifies the request.
    pub requested_at: Timestamp,
    /// The current step.
    pub step: HandoverStep,
    /// Why the last command of the handover has failed.
    #[serde(default, skip_serializing_if = "Text::is_empty")]
    pub error: Text,
}

/// A step of a handover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HandoverStep {
    /// It waits for `can_stop` to succeed, or for the next attempt at a switchover.
    Waiting,
    /// The primary must get no new connections, because it is about to run `switchover`, or has done so.
    Switching,
    /// The member may stop.
    Done,
}

/// What the leader asks of a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MemberTasks {
    /// Set while a planned change waits to stop it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handover: Option<Handover>,
    /// The members for each of which it runs `member_lost`. One survivor has them all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<LostMember>,
}

/// A request to prepare for a stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Handover {
    /// By the leader's clock. It identifies the request.
    pub requested_at: Timestamp,
    /// Whether all nodes have stopped sending it new connections, after [`HandoverStep::Switching`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
}

/// A member whose node is down, or a primary that was [interrupted](MemberStatus::interrupted_at). It may still run, or run again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LostMember {
    /// Its slot.
    pub slot: Slot,
    /// Its last claim.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<MemberRole>,
    /// When it or its node went down, which distinguishes one loss from the next.
    pub down_since: Timestamp,
}
