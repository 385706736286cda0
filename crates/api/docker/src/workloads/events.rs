//! Derives Docker's events from the difference between two moments.

use gantry_model::container::{Container, ContainerStatus};
use gantry_model::phase::Health;
use gantry_model::{EngineEvent, Subject, Timestamp};

use super::containers::is_up;
use super::{Member, Workloads};

/// The most past events that a request returns, as in Docker.
const HISTORY_MAX: usize = 256;

impl Workloads {
    /// Returns the events that lead from `before` to these containers.
    pub(crate) fn events_since(&self, before: &Self, now: Timestamp) -> Vec<EngineEvent> {
        let mut events = Vec::new();
        for (id, member) in &self.members {
            let old = before.members.get(id).map(|old| &old.container);
            let actions = actions(old, &member.container).into_iter();
            events.extend(actions.map(|action| event(&member.container, action, now)));
        }
        for (_, gone) in before.members.iter().filter(|(id, _)| !self.members.contains_key(id)) {
            let actions = is_up(&gone.container).then_some("die").into_iter().chain(["destroy"]);
            events.extend(actions.map(|action| event(&gone.container, action, now)));
        }
        events
    }

    /// Returns the past events that these containers still show, oldest first: of each, its creation and its last start and exit.
    pub(crate) fn history(&self, filter: impl Fn(&EngineEvent) -> bool) -> Vec<EngineEvent> {
        let mut events = Vec::new();
        for Member { container, .. } in self.members.values() {
            let state = &container.state;
            let candidates = [
                ("create", Some(container.created_at)),
                ("oom", state.finished_at.filter(|_| state.oom_killed)),
                ("die", state.finished_at),
                ("start", state.started_at),
            ];
            let past = candidates
                .into_iter()
                .filter_map(|(action, at)| Some(event(container, action, at?)));
            events.extend(past.filter(&filter));
            if events.len() > 2 * HISTORY_MAX {
                keep_latest(&mut events);
            }
        }
        keep_latest(&mut events);
        events
    }
}

fn keep_latest(events: &mut Vec<EngineEvent>) {
    events.sort_by_key(|event| event.at);
    events.drain(..events.len().saturating_sub(HISTORY_MAX));
}

fn actions(old: Option<&Container>, new: &Container) -> Vec<&'static str> {
    let state = &new.state;
    let was_up = old.is_some_and(is_up);
    let has_started = match old.filter(|old| old.state.started_at == state.started_at) {
        Some(_) => is_up(new) && !was_up,
        None => state.started_at.is_some(),
    };
    let has_died = was_up && (has_started || !is_up(new));
    let is_paused = state.status == ContainerStatus::Paused;
    let was_paused = old.is_some_and(|old| old.state.status == ContainerStatus::Paused);
    let old_health = old
        .filter(|_| !has_started)
        .map_or(Health::None, |old| old.state.health);
    let has_new_health = is_up(new) && state.health != old_health;
    let candidates = [
        ("create", old.is_none()),
        ("rename", old.is_some_and(|old| old.name != new.name)),
        ("oom", has_died && state.oom_killed),
        ("die", has_died),
        ("start", has_started),
        ("die", has_started && !is_up(new)),
        ("pause", is_paused && !was_paused),
        ("unpause", was_paused && state.status == ContainerStatus::Running),
        // Traefik lists the containers again only after one of these, a start or a death.
        (
            "health_status: starting",
            has_new_health && !has_started && state.health == Health::Starting,
        ),
        (
            "health_status: unhealthy",
            has_new_health && state.health == Health::Unhealthy,
        ),
        (
            "health_status: healthy",
            has_new_health && matches!(state.health, Health::Healthy | Health::None),
        ),
    ];
    candidates
        .into_iter()
        .filter_map(|(action, applies)| applies.then_some(action))
        .collect()
}

fn event(container: &Container, action: &str, now: Timestamp) -> EngineEvent {
    let mut attributes = container.spec.container.labels.clone();
    attributes.insert("name".to_string(), container.name.clone());
    attributes.insert("image".to_string(), container.spec.container.image.clone());
    if action == "die" {
        attributes.insert(
            "exitCode".to_string(),
            container.state.exit_code.unwrap_or(0).to_string(),
        );
    }
    EngineEvent {
        at: now,
        node: container.node.clone(),
        subject: Subject::Container,
        action: action.to_string(),
        id: container.id.to_string(),
        attributes,
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::object::Replica;
    use gantry_model::phase::{Desired, Phase};

    use super::super::sample::{replica, workloads};
    use super::*;

    fn between(before: &[Replica], after: &[Replica]) -> String {
        let events = workloads(after).events_since(&workloads(before), Timestamp(0));
        Vec::from_iter(events.into_iter().map(|event| event.action)).join(", ")
    }

    fn changed(change: fn(&mut Replica)) -> [Replica; 1] {
        let mut changed = replica(1);
        change(&mut changed);
        [changed]
    }

    #[test]
    fn every_change_of_the_endpoints_has_an_event() {
        let serving = changed(|_| {});
        let starting = changed(|replica| replica.observed.ready = false);
        let draining = changed(|replica| replica.desired = Desired::Drain);
        let stopped = changed(|replica| replica.observed.phase = Phase::Stopped);
        let restarted = changed(|replica| replica.observed.started_at = Some(Timestamp(9)).into());
        assert_eq!(between(&serving, &serving), "");
        assert_eq!(between(&[], &starting), "create, start");
        assert_eq!(between(&starting, &serving), "health_status: healthy");
        assert_eq!(between(&serving, &starting), "health_status: starting");
        assert_eq!(between(&serving, &draining), "health_status: unhealthy");
        assert_eq!(between(&draining, &stopped), "die");
        assert_eq!(between(&serving, &restarted), "die, start");
        assert_eq!(between(&[], &stopped), "create, start, die");
        assert_eq!(between(&serving, &[]), "die, destroy");
    }

    #[test]
    fn the_past_is_read_from_the_times_of_the_replicas() {
        let restarted = changed(|replica| replica.observed.started_at = Some(Timestamp(9)).into());
        let past = |since: u64| {
            let events = workloads(&restarted).history(|event| event.at.0 >= since);
            Vec::from_iter(events.into_iter().map(|event| (event.action, event.at.0)))
        };
        assert_eq!(past(0), [("create".to_string(), 1), ("start".to_string(), 9)]);
        assert_eq!(past(2), [("start".to_string(), 9)]);
    }
}
