//! Exec instances: commands that one call creates, another runs, and further calls inspect or resize.
//!
//! **Invariant:** an instance runs at most once, and has its exit code before the stream of its command ends.
//! **Invariant:** a call that is confined to a replica finds only the instances of that replica.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use gantry_model::{ApiError, DurationMs, ReplicaId, Timestamp};
use gantry_proto::api::{CreateExecRequest, ExecInstance, TerminalSize};
use prost::Message;

use super::super::{NodeService, namespace_of};
use super::{CANNOT_RUN, resize};

/// How long an instance is kept before its start, and after its exit.
const LIFETIME: DurationMs = DurationMs::secs(3600);
/// Memory for the instances of one namespace, or of all standalone containers.
const OWNER_BYTES_MAX: usize = 2 << 20;
/// Memory of an instance apart from the contents of its request.
const OVERHEAD_BYTES: usize = 768;
/// Memory of an argument or variable apart from its text.
const STRING_BYTES: usize = 48;

/// The exec instances of this node, by id.
#[derive(Clone, Default)]
pub(crate) struct Instances(Arc<Mutex<BTreeMap<String, Instance>>>);

struct Instance {
    container: ReplicaId,
    /// What clients see.
    status: ExecInstance,
    /// The container as the creator named it.
    name: String,
    size_bytes: usize,
    /// The time of its creation or exit.
    idle_since: Timestamp,
    /// The last requested size, which may arrive before the terminal exists.
    size: Option<TerminalSize>,
    terminal: Weak<OwnedFd>,
}

impl Instances {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Instance>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores a new instance. To make room, removes those of the same namespace that are not running: first the ones that have exited.
    pub(super) fn insert(
        &self,
        id: String,
        container: ReplicaId,
        request: CreateExecRequest,
        now: Timestamp,
    ) -> Result<ExecInstance, ApiError> {
        let name = request.container.clone();
        let strings = request
            .start
            .as_ref()
            .map_or(0, |start| start.command.len() + start.environment.len());
        let size_bytes = request.encoded_len() + strings * STRING_BYTES + OVERHEAD_BYTES;
        let mut all = self.lock();
        let owned = || {
            all.values()
                .filter(|other| namespace_of(&other.name) == namespace_of(&name))
        };
        let mut used = size_bytes + owned().map(|other| other.size_bytes).sum::<usize>();
        let mut idle: Vec<&Instance> = owned()
            .filter(|other| used > OWNER_BYTES_MAX && !other.status.running)
            .collect();
        idle.sort_by_key(|other| std::cmp::Reverse((other.status.exit_code.is_none(), other.idle_since)));
        let mut evicted = Vec::new();
        while used > OWNER_BYTES_MAX {
            let oldest = idle.pop().ok_or_else(|| {
                let reason = format!("this command and those that are running exceed {OWNER_BYTES_MAX} bytes");
                ApiError::exhausted(format!("container {name}"), reason).hint("try again when some have exited")
            })?;
            used -= oldest.size_bytes;
            evicted.push(oldest.status.id.clone());
        }
        for id in evicted {
            all.remove(&id);
        }
        let status = ExecInstance {
            id: id.clone(),
            request: Some(request),
            ..ExecInstance::default()
        };
        let instance = Instance {
            container,
            status: status.clone(),
            name,
            size_bytes,
            idle_since: now,
            size: None,
            terminal: Weak::new(),
        };
        all.insert(id, instance);
        Ok(status)
    }

    /// Removes the instances that have been idle for too long.
    pub(crate) fn expire(&self, now: Timestamp) {
        let is_kept = |instance: &Instance| instance.status.running || now < instance.idle_since.after(LIFETIME);
        self.lock().retain(|_, instance| is_kept(instance));
    }

    fn with<T>(&self, container: &str, id: &str, act: impl FnOnce(&mut Instance) -> T) -> Result<T, ApiError> {
        let mut all = self.lock();
        let is_visible = |instance: &&mut Instance| namespace_of(container).is_none() || instance.name == container;
        let instance = all.get_mut(id).filter(is_visible);
        instance.map(act).ok_or_else(|| not_found(id))
    }

    /// Returns an instance. `container` is the one that the call names.
    pub(crate) fn inspect(&self, container: &str, id: &str) -> Result<ExecInstance, ApiError> {
        self.with(container, id, |instance| instance.status.clone())
    }

    /// Returns the IDs of a container's instances that have not exited.
    pub(crate) fn unfinished(&self, container: ReplicaId) -> Vec<String> {
        let all = self.lock();
        let is_unfinished =
            |instance: &&Instance| instance.container == container && instance.status.exit_code.is_none();
        all.values()
            .filter(is_unfinished)
            .map(|instance| instance.status.id.clone())
            .collect()
    }

    /// Resizes the terminal of an instance, now or when it starts.
    pub(super) fn resize(&self, container: &str, id: &str, size: Option<TerminalSize>) -> Result<(), ApiError> {
        self.with(container, id, |instance| {
            instance.size = size;
            resize(instance.terminal.upgrade().as_deref(), size);
        })
    }

    /// Marks an instance of the container as running.
    fn claim(&self, container: ReplicaId, id: &str) -> Result<(), ApiError> {
        self.with("", id, |instance| {
            let conflict =
                |reason| ApiError::conflict(format!("exec instance {id}"), reason).hint("create another one");
            match (instance.status.running, instance.status.exit_code) {
                _ if instance.container != container => Err(not_found(id)),
                (true, _) => Err(conflict("is already running")),
                (false, Some(_)) => Err(conflict("has already run")),
                (false, None) => {
                    instance.status.running = true;
                    Ok(())
                }
            }
        })?
    }

    /// Lets [`Self::resize`] reach the terminal for as long as the session keeps it open.
    pub(super) fn set_terminal(&self, id: &str, terminal: &Arc<OwnedFd>) {
        // A command without an instance has none to update.
        drop(self.with("", id, |instance| {
            instance.terminal = Arc::downgrade(terminal);
            resize(Some(terminal), instance.size);
        }));
    }
}

fn not_found(id: &str) -> ApiError {
    ApiError::not_found(format!("exec instance {id}"), "not found")
}

/// The run of an instance. Dropping it records the exit.
pub(super) struct Run {
    service: NodeService,
    container: ReplicaId,
    id: String,
    exit_code: i32,
}

impl Run {
    /// Claims an instance of the container.
    pub(super) fn begin(
        service: &NodeService,
        container: ReplicaId,
        id: &str,
        command: &[String],
    ) -> Result<Self, ApiError> {
        service.execs.claim(container, id)?;
        let action = format!("exec_start: {}", command.join(" "));
        service.emit(container, &action, &[("execID", id.to_string())]);
        Ok(Self {
            service: service.clone(),
            container,
            id: id.to_string(),
            exit_code: CANNOT_RUN,
        })
    }

    pub(super) fn set_pid(&self, pid: u32) {
        // A running instance is never removed.
        drop(
            self.service
                .execs
                .with("", &self.id, |instance| instance.status.pid = pid),
        );
    }

    pub(super) fn finish(mut self, exit_code: i32) {
        self.exit_code = exit_code;
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        drop(self.service.execs.with("", &self.id, |instance| {
            instance.status.running = false;
            instance.status.exit_code = Some(self.exit_code);
            instance.idle_since = self.service.shared.clock.now();
        }));
        let attributes = [("execID", self.id.clone()), ("exitCode", self.exit_code.to_string())];
        self.service.emit(self.container, "exec_die", &attributes);
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::ErrorCode;

    use super::*;

    const CONTAINER: ReplicaId = ReplicaId(7);

    /// Inserts an instance of which two fit into the memory of a namespace.
    fn insert(instances: &Instances, container: &str, id: &str, at_ms: u64) -> Result<ExecInstance, ApiError> {
        let request = CreateExecRequest {
            container: container.to_string(),
            detach_keys: "k".repeat(OWNER_BYTES_MAX * 2 / 5),
            ..CreateExecRequest::default()
        };
        instances.insert(id.to_string(), CONTAINER, request, Timestamp(at_ms))
    }

    fn ids(instances: &Instances) -> Vec<String> {
        instances.lock().keys().cloned().collect()
    }

    #[test]
    fn a_full_namespace_evicts_only_its_own_idle_instances() {
        let instances = Instances::default();
        for (container, id, at_ms) in [
            ("blog/1", "a", 0),
            ("shop/1", "b", 1),
            ("shop/2", "c", 2),
            ("shop/1", "d", 3),
        ] {
            insert(&instances, container, id, at_ms).expect("an idle one makes room");
        }
        assert_eq!(ids(&instances), ["a", "c", "d"]);
        for id in ["c", "d"] {
            instances.claim(CONTAINER, id).expect("not started yet");
        }
        assert!(insert(&instances, "shop/1", "e", 4).is_err());
        instances.expire(Timestamp(5).after(LIFETIME));
        assert_eq!(ids(&instances), ["c", "d"]);
    }

    #[test]
    fn an_instance_runs_once_and_only_in_its_container() {
        let instances = Instances::default();
        insert(&instances, "shop/1", "a", 0).expect("it fits");
        let claim = |container| instances.claim(container, "a").map_err(|error| error.code);
        assert_eq!(claim(ReplicaId(8)), Err(ErrorCode::NotFound));
        assert_eq!(claim(CONTAINER), Ok(()));
        assert_eq!(claim(CONTAINER), Err(ErrorCode::Conflict));
        let is_found = |container| instances.inspect(container, "a").is_ok();
        assert_eq!(
            ["", "shop/1", "shop/2", "blog/1"].map(is_found),
            [true, true, false, false]
        );
    }
}
