//! The process of a helper and those of its workers, as the agent controls them.

use std::io;
use std::os::fd::OwnedFd;

use gantry_cgroup::{CgroupError, Group};
use gantry_model::ApiError;
use gantry_worker::{Launch, Worker, frame};

use crate::cgroups::WorkCgroup;
use crate::message::HELPER;
use crate::setup::Kind;

/// A helper and its workers. If a thread takes the helper's place, there are none, and the methods do nothing.
#[derive(Debug, Default)]
pub struct Process {
    helper: Option<Worker>,
    workers: Vec<Worker>,
    cgroup: Option<WorkCgroup>,
    /// Where the processes are instead of `cgroup`, after [`Self::unthrottle`].
    unthrottled: Option<WorkCgroup>,
    /// The cgroup's count when the helper started.
    oom_kills: u64,
}

impl Process {
    /// Starts a helper, which joins the cgroup by itself. `channel` becomes its standard input.
    pub(crate) fn start(kind: Kind, cgroup: Option<WorkCgroup>, channel: OwnedFd) -> io::Result<Self> {
        let mut process = Self {
            oom_kills: oom_kills(cgroup.as_ref()),
            cgroup,
            ..Self::default()
        };
        process.helper = Some(Worker::launch(Launch {
            job: kind.name(),
            channel,
            connection: None,
            cgroup_files: process.join_files(),
            // Only this kind opens connections, for which it needs the agent's variables for proxies and CAs.
            keeps_environment: kind == Kind::Repository,
        })?);
        Ok(process)
    }

    /// Starts the worker that the helper has asked for, in the same cgroup.
    pub(crate) fn start_worker(&mut self, job: &[u8], sockets: Vec<OwnedFd>) -> io::Result<()> {
        // A helper that could start another would choose that one's setup.
        let job = std::str::from_utf8(job)
            .ok()
            .filter(|job| Kind::from_name(job).is_none());
        let mut sockets = sockets.into_iter();
        let (Some(job), Some(channel)) = (job, sockets.next()) else {
            return Err(frame::invalid());
        };
        self.workers.retain_mut(|worker| !worker.has_exited());
        let launch = Launch {
            job,
            channel,
            connection: sockets.next(),
            cgroup_files: self.join_files(),
            keeps_environment: false,
        };
        self.workers.push(Worker::launch(launch)?);
        Ok(())
    }

    fn join_files(&self) -> Vec<std::path::PathBuf> {
        let cgroup = self.unthrottled.as_ref().or(self.cgroup.as_ref());
        cgroup.map(|cgroup| cgroup.helpers().join_files()).unwrap_or_default()
    }

    /// Moves the helper into the cgroup of a container, which then pays for the memory that the helper allocates.
    ///
    /// # Errors
    /// Fails if the cgroup does not exist, or takes no process.
    pub fn move_into(&mut self, container: &Group) -> Result<(), CgroupError> {
        let pid = self.helper.as_ref().and_then(Worker::id);
        pid.map_or(Ok(()), |pid| container.add(pid))
    }

    /// Lets neither the namespace's CPU limit nor its other work delay the processes, until [`Self::throttle`].
    ///
    /// # Errors
    /// Fails if a cgroup cannot be created or joined.
    pub fn unthrottle(&mut self) -> Result<(), CgroupError> {
        let Some(cgroup) = &self.cgroup else { return Ok(()) };
        let group = self.unthrottled.insert(cgroup.unthrottled()?).helpers();
        self.move_all(&group)
    }

    /// Undoes [`Self::unthrottle`].
    ///
    /// # Errors
    /// Fails if the cgroup cannot be joined.
    pub fn throttle(&mut self) -> Result<(), CgroupError> {
        let (Some(cgroup), Some(_)) = (&self.cgroup, &self.unthrottled) else {
            return Ok(());
        };
        let group = cgroup.helpers();
        self.move_all(&group)?;
        self.unthrottled = None;
        Ok(())
    }

    fn move_all(&mut self, group: &Group) -> Result<(), CgroupError> {
        self.workers.retain_mut(|worker| !worker.has_exited());
        let mut pids = self.helper.iter().chain(&self.workers).filter_map(Worker::id);
        pids.try_for_each(|pid| group.add(pid))
    }

    /// Kills the processes, and waits until they have exited.
    pub(crate) fn stop(&mut self) {
        for worker in self.helper.take().into_iter().chain(self.workers.drain(..)) {
            worker.stop();
        }
    }

    /// Returns the error to report if the kernel has killed one of the namespace's helpers or workers since this helper started.
    pub(crate) fn out_of_memory(&self) -> Option<ApiError> {
        let has_run_out = oom_kills(self.cgroup.as_ref()) > self.oom_kills || oom_kills(self.unthrottled.as_ref()) > 0;
        let cgroup = self.cgroup.as_ref().filter(|_| has_run_out)?;
        Some(ApiError::exhausted(HELPER, "has run out of memory").hint(cgroup.memory_hint()))
    }
}

fn oom_kills(cgroup: Option<&WorkCgroup>) -> u64 {
    cgroup.and_then(|cgroup| cgroup.helpers().oom_kills().ok()).unwrap_or(0)
}
