//! Notifies the open sessions when the servers change. Otherwise an agent could not fail over to a server that joined after its session
//! was opened.

use std::sync::Arc;
use std::time::Duration;

use gantry_model::ApiError;

use crate::runner::{Activation, Next, Pause, Schedule, Task, Trigger};

/// Minimum time between two checks of the membership.
const PAUSE: Pause = Pause::fixed(Duration::from_millis(250));

/// Interval between checks for unreachable followers. A change costs a message to each node.
const REACHABILITY_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps `TermHandle::servers` up to date.
#[derive(Default)]
pub struct PublishServers;

#[tonic::async_trait]
impl Task for PublishServers {
    fn schedule(&self) -> Schedule {
        Schedule::new("servers", Trigger::Revision).with_pause(PAUSE)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let Activation { context, term, .. } = activation;
        let servers = context.raft.members().servers;
        let addresses: Vec<String> = servers.into_iter().map(|server| server.address).collect();
        let has_changed = *term.servers.borrow() != addresses;
        if has_changed {
            term.servers.send_replace(addresses);
        }
        Ok(Next::Idle)
    }
}

/// Lets agents move their spare connections away from a follower that hangs, which they cannot detect themselves.
#[derive(Default)]
pub struct PublishUnreachable;

#[tonic::async_trait]
impl Task for PublishUnreachable {
    fn schedule(&self) -> Schedule {
        Schedule::new("unreachable-servers", Trigger::None).with_delay(REACHABILITY_INTERVAL)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let Activation { context, term, .. } = activation;
        let mut servers = context.raft.members().servers;
        servers.retain(|server| server.reachable == Some(false));
        let addresses: Arc<Vec<String>> = Arc::new(servers.into_iter().map(|server| server.address).collect());
        if term.unreachable.swap(addresses.clone()) != addresses {
            term.servers.send_modify(|_| {});
        }
        Ok(Next::After(REACHABILITY_INTERVAL))
    }
}
