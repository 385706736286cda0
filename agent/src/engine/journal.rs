//! The log of container, image and volume events on this node, for `gantry events`.
//!
//! **Invariant:** a subscriber receives each event exactly once: first the history, then new events.
//! Events are not persisted. As in Docker, events from before the agent started are lost.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use gantry_env::Env;
use gantry_model::container::{AnonymousVolume, NetworkMembership};
use gantry_model::phase::Health;
use gantry_model::spec::MountKind;
use gantry_model::{EngineEvent, Subject};
use tokio::sync::broadcast;

use super::record::Record;
use crate::drivers::volumes::name_on_node;

/// Number of events retained. Docker retains 256.
const HISTORY_MAX: usize = 1000;

/// A subscriber that lags by more than this many events misses some and is notified.
const SUBSCRIBER_LAG_MAX: usize = 1000;

/// The node's in-memory event log.
pub(crate) struct Journal {
    node: String,
    env: Arc<dyn Env>,
    history: Mutex<VecDeque<Arc<EngineEvent>>>,
    sender: broadcast::Sender<Arc<EngineEvent>>,
}

/// Additional attributes of an event.
pub(crate) type Attributes = BTreeMap<String, String>;

impl Journal {
    /// Creates the journal of the named node.
    pub(super) fn new(node: String, env: Arc<dyn Env>) -> Self {
        Self {
            node,
            env,
            history: Mutex::default(),
            sender: broadcast::Sender::new(SUBSCRIBER_LAG_MAX),
        }
    }

    /// Emits an event with the current time.
    pub(crate) fn emit(&self, subject: Subject, id: &str, action: &str, attributes: Attributes) {
        let mut history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        let event = Arc::new(EngineEvent {
            at: self.env.now(),
            node: self.node.clone(),
            subject,
            action: action.to_string(),
            id: id.to_string(),
            attributes,
        });
        if history.len() == HISTORY_MAX {
            history.pop_front();
        }
        history.push_back(Arc::clone(&event));
        // Usually there are no subscribers.
        drop(self.sender.send(event));
    }

    /// Emits a container event.
    pub(crate) fn emit_container(&self, record: &Record, action: &str, extra: Attributes) {
        let mut attributes = record.spec.container.labels.clone();
        attributes.insert("name".into(), record.name.clone());
        attributes.insert("image".into(), record.spec.container.image.clone());
        attributes.extend(extra);
        self.emit(Subject::Container, &record.id.to_string(), action, attributes);
    }

    /// Emits the event that ends a prune.
    pub(crate) fn emit_prune(&self, subject: Subject, freed_bytes: u64) {
        let attributes = Attributes::from([("reclaimed".to_string(), freed_bytes.to_string())]);
        self.emit(subject, "", "prune", attributes);
    }

    /// Emits the events implied by the difference between two records. `anonymous` lists the container's anonymous volumes.
    pub(super) fn emit_changes(&self, before: &Record, after: &Record, anonymous: &dyn Fn() -> Vec<AnonymousVolume>) {
        let emit_missing = |from: &Record, other: &Record, action: &str| {
            let is_missing =
                |joined: &&NetworkMembership| attachments(other).all(|known| known.network != joined.network);
            for joined in attachments(from).filter(is_missing) {
                self.emit_network(&joined.network, joined.local_id.clone(), action, Some(after));
            }
        };
        emit_missing(after, before, "connect");
        for (action, extra) in changes(before, after) {
            if after.spec.docker_config.is_some() && matches!(action.as_str(), "start" | "die") {
                self.emit_mounts(after, action == "start", &anonymous());
            }
            self.emit_container(after, &action, extra);
        }
        emit_missing(before, after, "disconnect");
    }

    /// Emits what Docker's clients see when a container starts or exits: events for its volumes, and for the network `host` or `none`.
    fn emit_mounts(&self, record: &Record, is_starting: bool, anonymous: &[AnonymousVolume]) {
        let mode = record.spec.network.name();
        // A container that was disconnected from its last network is not on `none`.
        if mode == "host" || (mode == "none" && gantry_docker::render::network_mode(&record.spec) == mode) {
            let action = if is_starting { "connect" } else { "disconnect" };
            self.emit_network(&mode, None, action, Some(record));
        }
        let mounts = &record.spec.container.mounts;
        let named = mounts.iter().filter_map(|mount| match &mount.kind {
            MountKind::Volume { name, node_name, .. } => {
                Some((name_on_node(None, name.as_ref(), node_name.as_deref())?, &mount.target))
            }
            MountKind::Bind { .. } | MountKind::Tmpfs { .. } => None,
        });
        let anonymous = anonymous
            .iter()
            .filter_map(|volume| Some((volume.name.clone()?, &volume.target)));
        for (volume, target) in named.chain(anonymous) {
            let mut attributes = Attributes::from([("container".to_string(), record.id.to_string())]);
            if is_starting {
                let is_writable = !mounts.iter().any(|mount| mount.target == *target && mount.read_only);
                attributes.insert("destination".into(), target.clone());
                attributes.insert("read/write".into(), is_writable.to_string());
                attributes.insert("propagation".into(), String::new());
            }
            self.emit(
                Subject::Volume,
                &volume,
                if is_starting { "mount" } else { "unmount" },
                attributes,
            );
        }
    }

    /// Emits a network event. Only a local network has an ID that its name does not determine.
    pub(super) fn emit_network(&self, name: &str, id: Option<String>, action: &str, container: Option<&Record>) {
        let id = id.map(|id| ("networkID".to_string(), id));
        let container = container.map(|record| ("container".to_string(), record.id.to_string()));
        self.emit(
            Subject::Network,
            name,
            action,
            id.into_iter().chain(container).collect(),
        );
    }

    /// Returns the event history, oldest first, and a receiver for future events.
    pub(crate) fn follow(&self) -> (Vec<Arc<EngineEvent>>, broadcast::Receiver<Arc<EngineEvent>>) {
        let history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        (history.iter().cloned().collect(), self.sender.subscribe())
    }
}

/// Iterates over the networks on which a container has an address.
fn attachments(record: &Record) -> impl Iterator<Item = &NetworkMembership> {
    let all = record.spec.network.memberships().iter();
    all.filter(|joined| record.addresses.on(joined).is_some())
}

/// Returns the events between two records in chronological order, with Docker's action names.
fn changes(before: &Record, after: &Record) -> Vec<(String, Attributes)> {
    let mut found = Vec::new();
    let mut emit = |action: &str, extra: &[(&str, String)]| {
        let extra = extra.iter().map(|(name, value)| ((*name).to_string(), value.clone()));
        found.push((action.to_string(), extra.collect()));
    };
    let was = &before.lifecycle.state;
    let is = &after.lifecycle.state;
    if before.name != after.name {
        emit("rename", &[("oldName", before.name.clone())]);
    }
    // A failed start counts as an exit, but no process has died.
    if after.lifecycle.exits > before.lifecycle.exits && is.error.is_empty() {
        if is.oom_killed {
            emit("oom", &[]);
        }
        let code = is.exit_code.unwrap_or_default();
        let ran = is.finished_at.zip(is.started_at).map(|(end, start)| end.since(start));
        let seconds = ran.unwrap_or_default().0 / 1000;
        emit(
            "die",
            &[("exitCode", code.to_string()), ("execDuration", seconds.to_string())],
        );
    }
    if after.lifecycle.has_process()
        && (!before.lifecycle.has_process() || before.lifecycle.attempt() != after.lifecycle.attempt())
    {
        emit("start", &[]);
    } else if after.lifecycle.has_process() && was.status != is.status {
        let is_paused = is.status == gantry_model::container::ContainerStatus::Paused;
        emit(if is_paused { "pause" } else { "unpause" }, &[]);
    }
    match is.health {
        Health::Healthy | Health::Unhealthy if was.health == is.health || !after.lifecycle.has_process() => {}
        Health::Healthy => emit("health_status: healthy", &[]),
        Health::Unhealthy => emit("health_status: unhealthy", &[]),
        Health::None | Health::Starting => {}
    }
    let old = &before.spec;
    let new = &after.spec;
    if old.resources != new.resources || old.restart != new.restart || old.unless_stopped != new.unless_stopped {
        emit("update", &[]);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::testing::{begin, exit, record, started};
    use gantry_env::System;

    fn actions(before: &Record, after: &Record) -> Vec<String> {
        changes(before, after).into_iter().map(|(action, _)| action).collect()
    }

    #[test]
    fn events_are_derived_from_record_changes() {
        let created = record("web");
        let mut running = created.clone();
        begin(&mut running);
        started(&mut running);
        assert_eq!(actions(&created, &running), ["start"]);
        let mut changed = running.clone();
        changed.name = "other".into();
        changed.spec.unless_stopped = true;
        changed.lifecycle.state.health = Health::Healthy;
        assert_eq!(
            actions(&running, &changed),
            ["rename", "health_status: healthy", "update"]
        );
        let mut exited = running.clone();
        exit(&mut exited, 137, true);
        assert_eq!(actions(&running, &exited), ["oom", "die"]);
        assert!(actions(&exited, &exited).is_empty());
    }

    #[test]
    fn events_are_retained_and_streamed() {
        let journal = Journal::new("alpha".into(), Arc::new(System));
        journal.emit_container(&record("web"), "create", Attributes::new());
        let (history, mut receiver) = journal.follow();
        journal.emit(Subject::Image, "busybox", "pull", Attributes::new());
        let detached = record("web");
        let mut joined = record("web");
        joined.addresses.bridge = Some([10, 0, 0, 2].into());
        journal.emit_changes(&detached, &joined, &Vec::new);
        journal.emit_changes(&joined, &detached, &Vec::new);
        let actions = journal.follow().0;
        let actions: Vec<_> = actions
            .iter()
            .map(|event| (event.id.as_str(), event.action.as_str()))
            .collect();
        assert_eq!(actions[2..], [("bridge", "connect"), ("bridge", "disconnect")]);
        assert_eq!(history.len(), 1);
        let new = receiver.try_recv().expect("emitted after subscribing");
        assert_eq!(new.action, "pull");
        (0..2 * HISTORY_MAX).for_each(|_| journal.emit(Subject::Volume, "v", "create", Attributes::new()));
        assert_eq!(journal.follow().0.len(), HISTORY_MAX);
    }
}
