//! Operations on a running container: pause, resource updates, statistics, process listing and attach.

use std::io::ErrorKind;
use std::os::fd::OwnedFd;

use gantry_cgroup::{CgroupError, Limit, Limits, OomWatch, Stats};
use gantry_model::spec::Resources;
use gantry_shim::wire::Request;

use crate::handle::shim_error;
use crate::{Handle, HandleError};

/// Copies of a container's output from the time of attaching. The log also receives everything. A slow reader blocks
/// the container. Dropping the descriptors detaches and leaves the container running. For input, see [`Handle::stdin`].
#[derive(Debug)]
pub enum AttachedStreams {
    /// The terminal's output.
    Terminal(OwnedFd),
    /// Pipes.
    Pipes {
        /// Standard output.
        stdout: OwnedFd,
        /// Standard error.
        stderr: OwnedFd,
    },
}

impl Handle {
    /// Freezes all processes of the container until [`Handle::resume`].
    ///
    /// # Errors
    /// Fails if they do not freeze in time or the cgroup no longer exists.
    pub fn pause(&self) -> Result<(), HandleError> {
        Ok(self.group.freeze()?)
    }

    /// Thaws all processes of the container.
    ///
    /// # Errors
    /// Fails if the cgroup no longer exists.
    pub fn resume(&self) -> Result<(), HandleError> {
        Ok(self.group.thaw()?)
    }

    /// Returns whether the container is paused.
    ///
    /// # Errors
    /// Fails if the cgroup cannot be read.
    pub fn is_paused(&self) -> Result<bool, HandleError> {
        Ok(self.group.is_frozen()?)
    }

    /// Returns the container's current resource usage.
    ///
    /// # Errors
    /// Fails if the cgroup cannot be read.
    pub fn stats(&self) -> Result<Stats, HandleError> {
        Ok(self.group.stats()?)
    }

    /// Returns only the container's CPU statistics and CPU pressure.
    ///
    /// # Errors
    /// Fails if the cgroup cannot be read.
    pub fn cpu_stats(&self) -> Result<(gantry_cgroup::CpuStats, Option<gantry_cgroup::Pressure>), HandleError> {
        Ok(self.group.cpu_stats()?)
    }

    /// Returns the container's CPU and memory usage, which is cheaper than [`Self::stats`].
    ///
    /// # Errors
    /// Fails if the cgroup cannot be read.
    pub fn usage(&self) -> Result<gantry_cgroup::Usage, HandleError> {
        Ok(self.group.usage()?)
    }

    /// Subscribes to the OOM kills in the container.
    ///
    /// # Errors
    /// Fails if the cgroup no longer exists.
    pub fn watch_oom(&self) -> Result<OomWatch, HandleError> {
        Ok(self.group.watch_oom()?)
    }

    /// Returns the container's PIDs, including execs, in the caller's PID namespace and in no particular order.
    ///
    /// # Errors
    /// Fails if the cgroup cannot be read.
    pub fn processes(&self) -> Result<Vec<i32>, HandleError> {
        Ok(self.group.processes()?)
    }

    /// Updates the container's limits. Limits that `resources` omits are unchanged, apart from the CPU limit, which is removed.
    ///
    /// # Errors
    /// Fails if the kernel rejects a limit. Limits set before it stay in effect.
    pub fn update(&self, resources: &Resources) -> Result<(), HandleError> {
        let limits = Limits::of(resources)?.for_layout(self.group.layout());
        self.group.update(&limits)?;
        if resources.cpu_limit.is_some() {
            return Ok(());
        }
        let mut unlimited = Limits::default();
        unlimited.cpu.quota_us = Some(Limit::Unlimited);
        match self.group.update(&unlimited) {
            // Without the controller, there has never been a limit.
            Err(CgroupError::Missing { .. }) => Ok(()),
            updated => Ok(updated?),
        }
    }

    /// Attaches to the container's output. Any number of callers may be attached.
    ///
    /// # Errors
    /// Fails if the container has exited.
    pub fn attach(&self) -> Result<AttachedStreams, HandleError> {
        let (_, fds) = self.request("attach", &Request::Attach)?;
        let mut fds = fds.into_iter();
        match (fds.next(), fds.next()) {
            (Some(terminal), None) => Ok(AttachedStreams::Terminal(terminal)),
            (Some(stdout), Some(stderr)) => Ok(AttachedStreams::Pipes { stdout, stderr }),
            (None, _) => Err(shim_error("attach", &self.bundle, ErrorKind::UnexpectedEof.into())),
        }
    }
}
