//! Changes of a running replica: its restart policy, new sizes of its containers, and ephemeral containers.
//!
//! **Invariant:** the record's spec has the granted sizes, so a start uses them. The machine has those that are in effect.
//! **Invariant:** no lower memory limit is in effect while volumes in memory hold more, since quotas count these limits.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_lifecycle::{Action, Attempt, ContainerEvent, Event, Member, MemberEvent, Policy, Role, Size, Stage};
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::spec::{Container, Resources};
use gantry_model::{ApiError, ByteSize, DurationMs, MilliCpu, ReplicaId};
use gantry_rpc::task::JoinSetExt;

use super::{Outcome, Worker};
use crate::drivers::{LaunchSpec, Runtime};

/// Delay before a failed resize is retried.
const RESIZE_RETRY: DurationMs = DurationMs::secs(2);

/// The largest CPU weight of a cgroup.
const CPU_SHARES_MAX: u64 = 262_144;

/// Why a running container keeps its limits.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResizeError {
    #[error("it uses more memory than its new limit of {limit}")]
    BelowUsage { limit: ByteSize },
    #[error("{}", .0.reason)]
    Update(ApiError),
}

impl Worker {
    /// Takes over the restart policy that a change of scaling implies, which replaces no replica.
    pub(super) fn follow_restart_policy(&mut self, item: &ReplicaAssignment) {
        if self.record.item.spec.restart == item.spec.restart {
            return;
        }
        let spec = Arc::make_mut(&mut self.record.item.spec);
        spec.restart.clone_from(&item.spec.restart);
        let members = Policy::of(spec, BTreeSet::new()).members;
        let policies = members.into_iter().map(|member| member.policy.restart);
        self.step(Event::RestartPolicies(policies.collect()));
        self.queue.push_back(Action::Save);
    }

    /// Takes over the sizes and the new ephemeral containers of an assignment.
    pub(super) fn follow_template_changes(&mut self, item: &ReplicaAssignment) {
        let Some(pod) = item.pod.as_ref().filter(|_| self.is_live()) else {
            return;
        };
        if pod.sizes.is_empty() && pod.ephemeral_containers.is_empty() {
            return;
        }
        let count = self.record.machine.containers().len();
        for index in 0..count {
            let container = self.record.container(index).0;
            let is_resized = pod.sizes.iter().any(|size| size.container == container.name);
            if is_resized && !self.record.machine.sizes().contains_key(&index) {
                let resources = container.resources.clone();
                self.set_size(index, resources, String::new());
            }
        }
        self.memory_cap = None;
        self.record.item.update_containers(Arc::clone(pod));
        for index in count..self.record.item.spec.template.all().count() {
            let member = Member::ephemeral(self.record.container(index).0);
            self.step(Event::Added(Box::new(member)));
        }
        self.queue.push_back(Action::Save);
    }

    /// Takes the next step towards the granted sizes.
    pub(super) fn resize(&mut self) {
        if self.is_resizing || self.current.is_some() || !self.starts.is_empty() || !self.is_live() {
            return;
        }
        if let Some(limits) = self.due_memory_cap() {
            return self.cap_memory(limits);
        }
        for (index, size) in self.record.machine.sizes().clone() {
            let (container, id) = self.record.container(index);
            let granted = container.resources.clone();
            if granted == size.resources && size.error.is_empty() {
                continue;
            }
            let mut sizes = self.record.item.pod.iter().flat_map(|pod| &pod.sizes);
            let needs_restart = sizes.any(|own| own.container == container.name && own.needs_restart(&size.resources));
            let machine = &self.record.machine.containers()[index];
            let attempt = machine.attempt();
            match machine.stage() {
                Stage::Starting | Stage::Stopping { .. } => {}
                Stage::Running { .. } if needs_restart => {
                    self.step(Event::Container(index, ContainerEvent::SpecChanged))
                }
                Stage::Running { .. } => {
                    let runtime = Arc::clone(&self.shared.drivers.runtime);
                    let replica = self.id();
                    let raised = self.total_limits(None);
                    let lowered = self.total_limits(Some(index));
                    self.is_resizing = true;
                    self.tasks.spawn_boxed(async move {
                        if let Some(limits) = raised {
                            runtime.limit_sandbox(replica, limits).await;
                        }
                        let result = update(runtime.as_ref(), id, &size.resources, granted).await;
                        if let Some(limits) = lowered.filter(|_| result.is_ok()) {
                            runtime.limit_sandbox(replica, limits).await;
                        }
                        Outcome::Resized(index, attempt, result)
                    });
                    return;
                }
                Stage::Idle | Stage::Preparing { .. } | Stage::Backoff { .. } | Stage::Ended(_) => {
                    self.set_size(index, granted, String::new());
                }
            }
        }
    }

    pub(super) fn on_resized(&mut self, index: usize, attempt: Attempt, result: Result<Box<Resources>, ResizeError>) {
        self.is_resizing = false;
        let is_current = self.record.machine.containers()[index].attempt() == attempt;
        let Some(size) = self.record.machine.sizes().get(&index).filter(|_| is_current) else {
            return;
        };
        let actual = size.resources.clone();
        match result {
            Ok(resources) => self.set_size(index, *resources, String::new()),
            Err(error) => {
                self.set_size(index, actual, error.to_string());
                self.retry_resize();
            }
        }
    }

    fn retry_resize(&mut self) {
        self.is_resizing = true;
        self.tasks.spawn_boxed(async {
            tokio::time::sleep(RESIZE_RETRY.to_std()).await;
            Outcome::ResizeDue
        });
    }

    /// Returns the limits that the shared cgroup must have first, if the granted sizes lower the limit that binds a volume in memory.
    /// Its content outlives the containers, so their own usage does not show it.
    fn due_memory_cap(&self) -> Option<Box<Resources>> {
        let mut volumes = self.record.item.spec.template.volumes.iter();
        if self.record.machine.sizes().is_empty() || !volumes.any(|volume| volume.memory && volume.projection.is_none())
        {
            return None;
        }
        let mut limits = self.total_limits(None)?;
        let granted = self.granted_memory();
        (limits.memory_limit.replace(granted)? > granted).then_some(limits)
    }

    /// Returns the total memory limit with the granted sizes.
    fn granted_memory(&self) -> ByteSize {
        let template = &self.record.item.spec.template;
        let own = template.resources.as_deref().and_then(|own| own.memory_limit);
        own.unwrap_or_else(|| ByteSize(template.peak(|resources| resources.memory_limit.map_or(0, |limit| limit.0))))
    }

    fn cap_memory(&mut self, limits: Box<Resources>) {
        let runtime = Arc::clone(&self.shared.drivers.runtime);
        let replica = self.id();
        let limit = self.granted_memory();
        self.is_resizing = true;
        self.tasks.spawn_boxed(async move {
            let Some(before) = runtime.sandbox_memory_usage(replica).await else {
                return Outcome::Capped(limit, true);
            };
            if before >= limit {
                return Outcome::Capped(limit, false);
            }
            runtime.limit_sandbox(replica, limits).await;
            // A volume may have been filled meanwhile.
            let after = runtime.sandbox_memory_usage(replica).await;
            Outcome::Capped(limit, after.is_none_or(|usage| usage <= limit))
        });
    }

    pub(super) fn on_capped(&mut self, limit: ByteSize, fits: bool) {
        self.is_resizing = false;
        if fits {
            self.memory_cap = Some(limit);
            return;
        }
        for (index, size) in self.record.machine.sizes().clone() {
            let error = format!("the replica uses more memory than its new total limit of {limit}");
            self.set_size(index, size.resources, error);
        }
        self.retry_resize();
    }

    /// Gives a container that is about to start its granted size, which may be newer than its preparation.
    pub(super) fn resize_launch(&mut self, index: usize, launch: &mut Arc<LaunchSpec>) {
        match self.record.machine.sizes().get(&index) {
            Some(size) if self.due_memory_cap().is_some() => {
                Arc::make_mut(launch).resources.clone_from(&size.resources)
            }
            Some(_) => {
                let granted = self.record.container(index).0.resources.clone();
                Arc::make_mut(launch).resources.clone_from(&granted);
                self.set_size(index, granted, String::new());
            }
            None => {}
        }
        if let Some(total) = &self.record.item.spec.template.resources {
            // Programs size themselves by the limits of their own cgroup.
            let own = &mut Arc::make_mut(launch).resources;
            own.cpu_limit = own.cpu_limit.into_iter().chain(total.cpu_limit).min();
            own.memory_limit = own.memory_limit.into_iter().chain(total.memory_limit).min();
        }
        if let Some(limits) = self.total_limits(None)
            && let Some(sandbox) = &mut Arc::make_mut(launch).sandbox
        {
            sandbox.limits = Some(limits);
        }
    }

    /// Returns the limits of the cgroup that the containers share, if there is one. Each counts with the larger of its granted size
    /// and that in effect, except for the one that is `resized`.
    fn total_limits(&self, resized: Option<usize>) -> Option<Box<Resources>> {
        let spec = &self.record.item.spec;
        if !spec.behavior.containers_share_limits {
            return None;
        }
        let machine = &self.record.machine;
        let total = |amount: fn(&Resources) -> Option<u64>| {
            let share = |container: &Container| -> Option<u64> {
                let mut members = machine.policy().members.iter();
                let index =
                    members.position(|member| member.name == container.name && member.policy.role != Role::Ephemeral);
                let Some(index) = index else { return Some(0) };
                let actual = machine.sizes().get(&index).filter(|_| resized != Some(index));
                let actual = actual.map_or(Some(0), |size| amount(&size.resources))?;
                Some(amount(&container.resources)?.max(actual))
            };
            let is_limited = spec.template.all().all(|container| share(container).is_some());
            is_limited.then(|| {
                spec.template
                    .peak_of_containers(|container| share(container).unwrap_or(0))
            })
        };
        let own = spec.template.resources.as_deref().cloned().unwrap_or_default();
        let shares = total(|resources| resources.cpu_shares).max(own.cpu_shares);
        let memory = total(|resources| Some(resources.memory_limit?.0)).map(ByteSize);
        let capped = |limit: ByteSize| {
            self.memory_cap
                .map_or(limit, |cap| limit.min(cap.max(self.granted_memory())))
        };
        Some(Box::new(Resources {
            cpu_limit: own
                .cpu_limit
                .or(total(|resources| Some(resources.cpu_limit?.0)).map(MilliCpu)),
            memory_limit: own.memory_limit.or(memory.map(capped)),
            memory_reservation: spec.reserved().1,
            cpu_reservation: spec.reserved().0,
            cpu_shares: shares
                .map(|shares| shares.min(CPU_SHARES_MAX))
                .filter(|_| spec.reserved().0 == MilliCpu::ZERO),
            ..Resources::default()
        }))
    }

    fn set_size(&mut self, index: usize, resources: Resources, error: String) {
        self.step(Event::Sized(index, Box::new(Size { resources, error })));
    }
}

/// Changes the limits of a running container. A memory limit below its usage would kill it, so that waits.
async fn update(
    runtime: &dyn Runtime,
    id: ReplicaId,
    actual: &Resources,
    granted: Resources,
) -> Result<Box<Resources>, ResizeError> {
    if let Some(limit) = granted
        .memory_limit
        .filter(|_| granted.memory_limit != actual.memory_limit)
        && runtime.memory_usage(id).await.is_some_and(|usage| usage >= limit)
    {
        return Err(ResizeError::BelowUsage { limit });
    }
    let updated = runtime.update_resources(id, granted.clone()).await;
    updated.map(|()| Box::new(granted)).map_err(ResizeError::Update)
}

/// Returns the events for the settings that can change while a replica runs.
pub(super) fn settings(item: &ReplicaAssignment) -> [Event; 3] {
    let tasks = item.pod.as_ref().and_then(|pod| pod.member_tasks.as_deref());
    let own = item.pod.as_ref().and_then(|pod| pod.deadline);
    [
        Event::Deadline(own.or(item.spec.job.replica_deadline)),
        Event::ClosedGates(item.closed_gates()),
        Event::Membership(MemberEvent::Tasks(tasks.cloned().unwrap_or_default())),
    ]
}
