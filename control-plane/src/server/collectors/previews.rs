//! Deletes the namespaces that have expired. `gantry_kube_translate::previews` decides when and how.

use std::sync::Arc;
use std::time::Duration;

use gantry_kube_translate::previews;
use gantry_leader::admission::Decision;
use gantry_model::Name;
use gantry_model::resource::Kind;
use gantry_raft::Topic;
use gantry_state::State;

use crate::context::Context;
use crate::context::watch_engine::Follower;

/// Minimum time between two passes, each of which reads the settings of all namespaces.
const PAUSE: Duration = Duration::from_secs(2);

/// The pause after a failure, which may last until an admin acts.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Runs for a term. While no namespace has an expiry, it only waits for one.
pub async fn expire_previews(context: Arc<Context>) {
    let mut follower = Follower::new(&context, &[Topic::Resources(Kind::Namespace)]);
    loop {
        let due = due_previews(&context, &follower.state().await);
        if due.is_none() && follower.changed().await.is_err() {
            return;
        }
        let mut pause = PAUSE;
        for namespace in due.unwrap_or_default() {
            let decide = |state: &State| {
                let history = context.clock_history.load_full();
                previews::expire(state, context.env.as_ref(), &history, &namespace).map(Decision::from)
            };
            if let Err(error) = context.commit_unchecked(decide).await {
                tracing::warn!(%namespace, %error, "failed to delete an expired namespace; retrying");
                pause = RETRY_PAUSE;
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Returns `None` if there is no preview at all.
fn due_previews(context: &Context, state: &State) -> Option<Vec<Name>> {
    let history = context.clock_history.load_full();
    let mut all = state
        .resources(Kind::Namespace)
        .filter(|stored| stored.expiry().is_some())
        .peekable();
    all.peek()?;
    let due = all.filter(|stored| previews::is_due(state, &history, stored));
    Some(due.map(|stored| stored.metadata.name.clone()).collect())
}
