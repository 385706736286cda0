//! Runs the commands of a [member](gantry_model::member) of a replicated database.

use std::sync::Arc;

use gantry_lifecycle::{CommandError, CommandKind, Event, MemberCommand, MemberEvent};
use gantry_runtime::ExecSpec;

use super::Worker;

impl Worker {
    pub(super) fn run_member_command(&mut self, index: usize, command: MemberCommand) {
        let shared = Arc::clone(&self.shared);
        let replica = self.id();
        let container = self.record.container(index).1;
        self.spawn(async move {
            let spec = ExecSpec {
                args: command.arguments.clone(),
                env: command.environment(),
                ..ExecSpec::default()
            };
            let event = match shared.drivers.runtime.exec(container, spec, command.timeout).await {
                Ok((status, output)) => command.finished(status, &output),
                Err(error) => command.ended(Err(CommandError::NotExecuted { reason: error.reason })),
            };
            if let Some(message) = warning(&event) {
                shared.outbox.warn(replica, message);
            }
            Some(Event::Membership(event))
        });
    }
}

/// Describes a failure that the status of the replica does not keep.
fn warning(event: &MemberEvent) -> Option<String> {
    let MemberEvent::Finished {
        kind,
        result: Err(error),
        ..
    } = event
    else {
        return None;
    };
    match kind {
        CommandKind::Switchover(_) => Some(format!("its switchover failed: {error}")),
        CommandKind::MemberLost(lost) => Some(format!("member_lost failed for slot {}: {error}", lost.slot)),
        CommandKind::Role | CommandKind::CanStop(_) => None,
    }
}
