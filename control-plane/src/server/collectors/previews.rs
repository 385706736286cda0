//! Deletes the namespaces that have expired. `gantry_kube_translate::previews` decides when and how.
//! Their replicas are killed and their finalizers removed if the deletion takes too long.

use std::time::Duration;

use gantry_env::{Backoff, ClockHistory};
use gantry_kube_translate::previews;
use gantry_leader::admission::{Decision, suspend};
use gantry_model::resource::{Kind, Resource, ResourceKey};
use gantry_model::{ApiError, Name, Timestamp};
use gantry_state::{Change, Key, State, Transaction};

use crate::context::Context;
use crate::runner::{Activation, Next, Pause, Schedule, Task, Trigger};

/// Minimum time between two passes, each of which reads the settings of all namespaces.
const PAUSE: Duration = Duration::from_secs(2);

/// The delays after a failure, which may last until an admin acts.
const RETRY: Backoff = Backoff::new(PAUSE, Duration::from_secs(60));

/// Deletes the previews that are due. While no namespace has an expiry, it only waits for one.
#[derive(Default)]
pub struct ExpirePreviews;

#[tonic::async_trait]
impl Task for ExpirePreviews {
    fn schedule(&self) -> Schedule {
        Schedule::new("previews", Trigger::Changes(is_namespace))
            .with_pause(Pause::fixed(PAUSE))
            .with_retry(RETRY)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let Some(due) = due_previews(context, &context.raft.state()) else {
            return Ok(Next::Idle);
        };
        // A preview that fails does not hold up the others.
        let mut result = Ok(());
        for namespace in due {
            let decide = |state: &State| {
                let history = context.clock_history.load_full();
                previews::expire(state, context.env.as_ref(), &history, &namespace).map(Decision::from)
            };
            let expired = context.commit_unchecked(decide).await.map(drop);
            result = result.and(expired.map_err(|error| of_preview(namespace.as_str(), error)));
        }
        let deleted = deleted_previews(&context.raft.state());
        for key in deleted {
            let kill = |state: &State| {
                let history = context.clock_history.load_full();
                let now = context.env.now();
                let step = state
                    .resource(&key)
                    .and_then(|stored| kill_overdue(state, &history, stored, now));
                step.unwrap_or_else(|| Transaction::new(now, Vec::new()))
            };
            let killed = context.commit_step(kill).await;
            let forced = force_overdue(context, &key).await;
            result = result.and(killed.and(forced).map_err(|error| of_preview(&key.name, error)));
        }
        result.map(|()| Next::After(PAUSE))
    }
}

fn is_namespace(change: &Change) -> bool {
    matches!(&change.key, Key::Resource(key) if key.kind == Kind::Namespace)
}

fn of_preview(name: &str, error: ApiError) -> ApiError {
    ApiError::new(error.code, format!("preview {name}"), error.to_string())
}

/// Forces the deletion of a preview if the local state shows that it needs that.
async fn force_overdue(context: &Context, key: &ResourceKey) -> Result<(), ApiError> {
    let history = context.clock_history.load_full();
    let name = context
        .raft
        .state()
        .resource(key)
        .filter(|stored| previews::needs_force(&history, stored))
        .map(|stored| stored.metadata.name.clone());
    let Some(name) = name else { return Ok(()) };
    let decide = |state: &State| previews::force(state, context.env.as_ref(), &history, &name).map(Decision::from);
    context.commit_unchecked(decide).await?;
    Ok(())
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

fn deleted_previews(state: &State) -> Vec<ResourceKey> {
    let all = state.resources(Kind::Namespace);
    let deleted = all.filter(|stored| stored.expiry().is_some() && stored.metadata.deleted_at.is_some());
    deleted.map(Resource::key).collect()
}

/// Ends the grace periods in a preview that was deleted [`previews::STOP_TIME_MAX`] ago. Returns `None` if there is nothing to write.
fn kill_overdue(state: &State, history: &ClockHistory, namespace: &Resource, now: Timestamp) -> Option<Transaction> {
    if !previews::is_overdue(history, namespace) {
        return None;
    }
    let name = &namespace.metadata.name;
    let services: Vec<Name> = state.services_in(name).map(|service| service.name.clone()).collect();
    let mut decision = Decision::from(Transaction::new(now, Vec::new()));
    suspend::set_stop_timeout(state, &mut decision, name, &services, Some(0));
    (!decision.transaction.ops.is_empty()).then_some(decision.transaction)
}

#[cfg(test)]
mod tests {
    use gantry_kube_translate::previews::STOP_TIME_MAX;
    use gantry_model::resource::Spec;
    use gantry_model::{DurationMs, ServiceId};
    use gantry_state::{Object, Op};
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_grace_period_does_not_keep_a_deleted_preview_running() {
        let id = ServiceId(5);
        let start = Timestamp(1);
        let spec = json!({ "mode": { "replicated": { "replicas": 1 } }, "template": { "containers": [{ "name": "main", "spec": { "image": "app:1" } }] } });
        let revision = json!({ "service": id, "number": 1, "spec": spec, "created_at": 1, "cause": "apply" });
        let service = json!({
            "id": id, "namespace": "pr-1", "name": "web", "spec": spec, "revision": 1, "created_at": 1, "updated_at": 1,
            "deleting": true,
        });
        let objects = [
            Object::Revision(from_value(revision).unwrap()),
            Object::Service(from_value(service).unwrap()),
        ];
        let mut state = State::default();
        state.apply(1, 1, &Transaction::new(start, objects.map(Op::put).into()));
        let expiry = json!({ "lifetime": STOP_TIME_MAX, "renewed_at": start });
        let [preview, ordinary] = [json!({ "expiry": expiry }), json!({})].map(|settings| {
            let settings = Spec::Namespace(from_value(settings).unwrap());
            let mut namespace = Resource::new(None, Name::new("pr-1").unwrap(), settings);
            namespace.metadata.deleted_at = Some(start);
            namespace
        });

        let mut history = ClockHistory::default();
        history.observe(start, DurationMs::ZERO);
        assert!(kill_overdue(&state, &history, &preview, start).is_none());
        let now = start.after(STOP_TIME_MAX);
        history.observe(now, STOP_TIME_MAX);
        assert!(kill_overdue(&state, &history, &ordinary, now).is_none());
        let step = kill_overdue(&state, &history, &preview, now).unwrap();
        state.apply(2, 1, &step);
        assert_eq!(state.service(id).unwrap().metadata.stop_timeout, Some(DurationMs::ZERO));
        assert!(kill_overdue(&state, &history, &preview, now).is_none());
    }
}
