//! A modelled database, which answers the commands of its members. It elects its own primary, and a deposed one notices that late.

use gantry_lifecycle::{CommandError, CommandKind, Event as LifecycleEvent, MemberCommand};
use gantry_model::ReplicaId;

use super::WorkerEvent;
use crate::world::World;

const FAILURE: CommandError = CommandError::Exited { status: 1 };

impl World {
    pub(super) fn run_member_command(&mut self, node: usize, id: ReplicaId, command: &MemberCommand) {
        let result = match command.kind {
            _ if !self.healed && self.rng.one_in(6) => Err(FAILURE),
            CommandKind::Role => Ok(self.role_of(id)),
            CommandKind::Switchover(_) => self.switch_over(id),
            CommandKind::CanStop(_) | CommandKind::MemberLost(_) => Ok(String::new()),
        };
        let delay = self.rng.between(5, 200);
        let event = LifecycleEvent::Membership(command.ended(result));
        self.wait_background(node, id, delay, WorkerEvent::Lifecycle(event));
    }

    fn role_of(&mut self, id: ReplicaId) -> String {
        let primary = self.check.database.primary();
        // A partition also deposes a primary that still runs.
        let is_deposed = !self.healed && self.rng.one_in(30);
        if is_deposed || !primary.is_some_and(|primary| self.is_running(primary)) {
            self.check.database.promote(id);
        }
        let primaries = &self.check.database.primaries;
        let newest = primaries.len();
        match primaries
            .iter()
            .rposition(|primary| *primary == id)
            .map(|index| index + 1)
        {
            Some(epoch) if epoch == newest || (!self.healed && self.rng.one_in(2)) => format!("primary {epoch}"),
            Some(_) | None => format!("standby {newest}"),
        }
    }

    fn switch_over(&mut self, id: ReplicaId) -> Result<String, CommandError> {
        let state = &self.check.state;
        let service = state.replica(id).map(|replica| replica.service);
        let mut others = service.into_iter().flat_map(|service| state.replicas_of(service));
        let successor = others.find(|other| other.id != id && other.is_active() && self.is_running(other.id));
        let successor = successor.map(|other| other.id).ok_or(FAILURE)?;
        drop(others);
        self.check.database.promote(successor);
        Ok(String::new())
    }

    fn is_running(&self, id: ReplicaId) -> bool {
        self.nodes.iter().any(|node| !node.removed && node.runs(id))
    }
}
