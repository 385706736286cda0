//! Starts the helpers of one namespace.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_cgroup::{CgroupError, Layout};
use gantry_model::{ByteSize, MilliCpu, Name};

use crate::call::Call;
use crate::cgroups::{Cgroups, Priority, StepCgroup, WorkCgroup, WorkLimits};
use crate::helper::{CallError, Helper};
use crate::job::Job;
use crate::message::failed;
use crate::setup::{Kind, Setup};

/// The source of helpers for one namespace, or for the node's own work. Cheap to clone. The default uses no cgroups.
#[derive(Debug, Clone, Default)]
pub struct Helpers {
    cgroups: Option<Arc<Cgroups>>,
    namespace: Option<Name>,
    operation: Option<Arc<Operation>>,
}

/// A series of jobs, such as those of a build.
struct Operation {
    idle: Mutex<Vec<Helper>>,
    is_cancelled: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Operation {
    fn idle(&self) -> MutexGuard<'_, Vec<Helper>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Operation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Operation").finish_non_exhaustive()
    }
}

impl Helpers {
    /// Returns the helpers for the node's own work, and ends the work that an earlier agent has left below the cgroup `parent`. Blocks.
    #[must_use]
    pub fn open(layout: Layout, parent: String, limits: WorkLimits) -> Self {
        Self {
            cgroups: Some(Arc::new(Cgroups::open(layout, parent, limits))),
            ..Self::default()
        }
    }

    /// Returns the helpers of a namespace on the same node; for `None`, the node's own.
    #[must_use]
    pub fn for_namespace(&self, namespace: Option<Name>) -> Self {
        Self {
            cgroups: self.cgroups.clone(),
            namespace,
            operation: None,
        }
    }

    /// Returns the namespace that pays for the work.
    #[must_use]
    pub const fn namespace(&self) -> Option<&Name> {
        self.namespace.as_ref()
    }

    /// Returns helpers whose [`Self::run`] reuses its processes until the last clone is dropped, and fails once `is_cancelled` returns true.
    /// The first process starts at once, so that it is ready when the first job is.
    #[must_use]
    pub fn for_operation(&self, is_cancelled: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        // After a failure, the first job tries again, and reports the reason.
        let first = self.start(Kind::Images, &Setup::default());
        let operation = Operation {
            idle: Mutex::new(Vec::from_iter(first)),
            is_cancelled: Box::new(is_cancelled),
        };
        Self {
            operation: Some(Arc::new(operation)),
            ..self.clone()
        }
    }

    /// Starts a helper. Blocks.
    ///
    /// # Errors
    /// Fails if the cgroup or the process cannot be created.
    pub fn start(&self, kind: Kind, setup: &Setup) -> Result<Helper, CallError> {
        if !gantry_worker::is_enabled() {
            return Ok(Helper::in_thread(setup));
        }
        let not_started = |error: &dyn fmt::Display| CallError::Helper(failed(format!("failed to start: {error}")));
        let cgroup = self.enter_cgroup().map_err(|error| not_started(&error))?;
        Helper::start(kind, setup, cgroup).map_err(|error| not_started(&error))
    }

    /// Runs a job in a helper of [`Kind::Images`]. Several threads may do so at a time.
    ///
    /// # Errors
    /// As for [`Self::start`] and [`Helper::call`].
    pub fn run<J: Job>(&self, job: &J, call: Call<'_>) -> Result<J::Output, CallError> {
        let Some(operation) = &self.operation else {
            return self.start(Kind::Images, &Setup::default())?.call(job, call);
        };
        let idle = operation.idle().pop();
        let mut helper = idle.map_or_else(|| self.start(Kind::Images, &Setup::default()), Ok)?;
        let outcome = helper.call(job, call.cancelled_by(&*operation.is_cancelled));
        if helper.is_usable() {
            operation.idle().push(helper);
        }
        outcome
    }

    /// Returns the cgroup for a container of a build, which all containers of the namespace's builds share with the given limits.
    /// Returns `None` for the node's own builds, which have no limits, as in Docker.
    ///
    /// # Errors
    /// Fails if the cgroup cannot be created.
    pub fn step_cgroup(
        &self,
        cpu: Option<MilliCpu>,
        memory: Option<ByteSize>,
    ) -> Result<Option<StepCgroup>, CgroupError> {
        if self.namespace.is_none() {
            return Ok(None);
        }
        let cgroup = self.enter_cgroup()?;
        cgroup.map(|cgroup| cgroup.into_steps(cpu, memory)).transpose()
    }

    fn enter_cgroup(&self) -> Result<Option<WorkCgroup>, CgroupError> {
        let enter = |cgroups| WorkCgroup::enter(cgroups, self.namespace.as_ref(), Priority::Normal);
        self.cgroups.as_ref().map(enter).transpose()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Read};
    use std::sync::atomic::Ordering;

    use gantry_model::ApiError;
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::{Session, with_input};

    /// Reads this many bytes, and returns what the agent answers to them.
    #[derive(Serialize, Deserialize)]
    struct Repeat(u64);

    impl Job for Repeat {
        const NAME: &'static str = "repeat";
        const OUTPUT_BYTES_MAX: usize = 100;
        type Output = String;

        fn run(self, session: &mut Session) -> Result<String, ApiError> {
            let text = io::read_to_string(session.next_grant()?.take(self.0)).unwrap();
            session.agent().ask(&text)
        }
    }

    fn repeat(bytes: u64, source: impl Read, times: usize) -> io::Result<Result<String, CallError>> {
        with_input(source, |input| {
            let call = Call::with([input]).answering(|text: String, _| Ok(text.repeat(times)));
            Helpers::default().run(&Repeat(bytes), call)
        })
    }

    #[test]
    fn a_job_that_stops_reading_ends_an_endless_input() {
        assert_eq!(repeat(2, io::repeat(b'a'), 2).unwrap().unwrap(), "aaaa");
    }

    #[test]
    fn a_failed_input_discards_the_result() {
        let directory = std::fs::File::open("/").unwrap();
        let error = repeat(10, b"ab".chain(directory), 1).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::IsADirectory);
    }

    #[test]
    fn the_agent_takes_no_oversized_question_or_output() {
        let question = repeat(200, io::repeat(b'a'), 0).unwrap();
        assert!(matches!(question, Err(CallError::Helper(_))), "{question:?}");
        let output = repeat(2, io::repeat(b'a'), 100).unwrap();
        assert!(matches!(output, Err(CallError::Job(_))), "{output:?}");
    }

    #[derive(Serialize, Deserialize)]
    struct CleanUp;

    impl Job for CleanUp {
        const NAME: &'static str = "clean up";
        const STOPS_ITSELF: bool = true;
        type Output = String;

        fn run(self, session: &mut Session) -> Result<String, ApiError> {
            while !session.agent().cancellation().load(Ordering::SeqCst) {
                std::thread::yield_now();
            }
            Ok("cleaned up".to_string())
        }
    }

    #[test]
    fn a_cancelled_job_ends_unless_it_stops_itself() {
        let helpers = Helpers::default().for_operation(|| true);
        assert_eq!(helpers.run(&CleanUp, Call::default()).unwrap(), "cleaned up");
        let cancelled = helpers.run(&Repeat(0), Call::default());
        assert!(matches!(cancelled, Err(CallError::Helper(_))), "{cancelled:?}");
    }
}
