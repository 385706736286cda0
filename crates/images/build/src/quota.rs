//! The cgroup that holds the steps of a namespace's builds to what its quota leaves.
//!
//! **Invariant:** all builds of a namespace on this node share one cgroup, so starting more of them gains nothing.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use gantry_cgroup::{Group, Layout, Limits};
use gantry_model::build::BuildRequest;
use gantry_model::spec::Resources;
use gantry_runtime::LaunchError;

/// The number of running containers in each cgroup, by its name.
#[derive(Debug, Default)]
pub(crate) struct QuotaGroups(Mutex<BTreeMap<String, usize>>);

/// Keeps a cgroup in existence.
pub(crate) struct QuotaGuard<'a> {
    groups: &'a QuotaGroups,
    group: Group,
    /// The cgroup's name under the parent of all containers.
    pub(crate) name: String,
}

impl QuotaGroups {
    /// Creates or updates the cgroup for a container of a build; `None` if the build has no limits.
    pub(crate) fn enter(
        &self,
        request: &BuildRequest,
        layout: &Layout,
        parent: &str,
    ) -> Result<Option<QuotaGuard<'_>>, LaunchError> {
        let limits = &request.limits;
        let Some(namespace) = request
            .namespace()
            .filter(|_| limits.cpu.is_some() || limits.memory.is_some())
        else {
            return Ok(None);
        };
        let limits = Limits::of(&Resources {
            cpu_limit: limits.cpu,
            memory_limit: limits.memory,
            ..Resources::default()
        })?;
        let name = format!("builds-{namespace}");
        let mut users = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let group = Group::create(layout, parent, &name, &limits)?;
        *users.entry(name.clone()).or_default() += 1;
        Ok(Some(QuotaGuard {
            groups: self,
            group,
            name,
        }))
    }
}

impl Drop for QuotaGuard<'_> {
    fn drop(&mut self) {
        let mut users = self.groups.0.lock().unwrap_or_else(PoisonError::into_inner);
        let count = users.entry(self.name.clone()).or_insert(1);
        *count -= 1;
        if *count > 0 {
            return;
        }
        users.remove(&self.name);
        // A step that has failed may have left processes.
        if let Err(error) = self.group.kill_all().and_then(|()| self.group.remove()) {
            tracing::warn!(%error, "failed to remove the cgroup of a namespace's builds");
        }
    }
}
