//! One helper, as the agent calls it.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use gantry_model::ApiError;
use gantry_worker::frame;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};

use crate::call::Call;
use crate::cgroups::WorkCgroup;
use crate::job::{Handler, Job};
use crate::message::{
    self, ANSWER, CALL, CANCEL, DONE, FAILED, NOT_CONFINED, QUESTION, SETUP, START_WORKER, decode, encode, failed,
};
use crate::process::Process;
use crate::serve::run_in_thread;
use crate::setup::{Kind, Setup};

/// How soon a cancellation is noticed.
const CANCEL_INTERVAL_MS: u8 = 20;

/// Timeout for the rest of a message that has begun. A job itself may take any time.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(120);

/// A helper that runs one job at a time. Dropping it kills the process.
#[derive(Debug)]
pub struct Helper {
    channel: Channel,
    process: Process,
    /// Why the process was stopped.
    failure: Option<ApiError>,
}

/// Where the jobs of a helper run.
#[derive(Debug)]
enum Channel {
    Process(UnixStream),
    /// A thread with these settings takes the place of the process.
    Thread(Setup),
}

/// Why a call has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallError {
    /// The job has returned this error.
    Job(ApiError),
    /// The helper has failed or was cancelled, which is no fault of the job's input. The code is `Exhausted` if the namespace's work has
    /// run out of memory, and otherwise `Unavailable`.
    Helper(ApiError),
}

impl From<CallError> for ApiError {
    fn from(error: CallError) -> Self {
        let (CallError::Job(error) | CallError::Helper(error)) = error;
        error
    }
}

/// A job in the form in which it is sent.
struct EncodedJob {
    payload: Vec<u8>,
    handler: Handler,
    output_bytes_max: usize,
    stops_itself: bool,
}

/// How a call has ended, if the helper has kept to the protocol.
enum Outcome {
    Done(Vec<u8>),
    Failed(ApiError),
    NotConfined(String),
    /// The job is still running.
    Cancelled,
}

impl Helper {
    /// Starts a process, and does not wait for it: the first call reports a failure to confine it.
    pub(crate) fn start(kind: Kind, setup: &Setup, cgroup: Option<WorkCgroup>) -> io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(MESSAGE_TIMEOUT))?;
        ours.set_write_timeout(Some(MESSAGE_TIMEOUT))?;
        message::send(&ours, SETUP, &encode(setup)?, &[])?;
        Ok(Self {
            process: Process::start(kind, cgroup, theirs.into())?,
            channel: Channel::Process(ours),
            failure: None,
        })
    }

    pub(crate) fn in_thread(setup: &Setup) -> Self {
        Self {
            channel: Channel::Thread(setup.clone()),
            process: Process::default(),
            failure: None,
        }
    }

    /// Runs a job, and blocks until it has ended.
    ///
    /// # Errors
    /// After a [`CallError::Helper`], all later calls fail too.
    pub fn call<J: Job>(&mut self, job: &J, call: Call<'_>) -> Result<J::Output, CallError> {
        let unusable = |error| CallError::Helper(failed(error));
        let job = EncodedJob {
            payload: frame::join([J::NAME.as_bytes(), &encode(job).map_err(unusable)?]),
            handler: Handler::of::<J>(),
            output_bytes_max: J::OUTPUT_BYTES_MAX,
            stops_itself: J::STOPS_ITSELF,
        };
        decode(&self.call_encoded(&job, call)?).map_err(unusable)
    }

    /// Returns whether it can run another job.
    pub(crate) const fn is_usable(&self) -> bool {
        self.failure.is_none()
    }

    fn call_encoded(&mut self, job: &EncodedJob, call: Call<'_>) -> Result<Vec<u8>, CallError> {
        if let Some(failure) = &self.failure {
            return Err(CallError::Helper(failure.clone()));
        }
        let outcome = match &self.channel {
            Channel::Process(socket) => exchange(socket, job, call, &mut self.process),
            Channel::Thread(setup) => exchange_with_thread(setup, job, call),
        };
        let failure = match outcome {
            Ok(Outcome::Done(output)) => return Ok(output),
            // A job whose worker was killed would blame its input.
            Ok(Outcome::Failed(_)) | Err(_) if let Some(error) = self.process.out_of_memory() => error,
            Ok(Outcome::Failed(error)) => return Err(CallError::Job(error)),
            Ok(Outcome::NotConfined(reason)) => failed(reason),
            Ok(Outcome::Cancelled) => failed("was cancelled"),
            Err(error) if gantry_worker::is_failure(&error) => failed("has sent an invalid message"),
            Err(_) => failed("has exited unexpectedly; it may have been killed or run out of memory").hint("try again"),
        };
        // The caller is about to delete the directories that the job writes to.
        self.process.stop();
        Err(CallError::Helper(self.failure.insert(failure).clone()))
    }
}

fn exchange_with_thread(setup: &Setup, job: &EncodedJob, call: Call<'_>) -> io::Result<Outcome> {
    let (ours, theirs) = UnixStream::pair()?;
    std::thread::scope(|scope| {
        std::thread::Builder::new().spawn_scoped(scope, || run_in_thread(setup, job.handler, theirs))?;
        let outcome = exchange(&ours, job, call, &mut Process::default());
        // This ends the thread.
        drop(ours);
        outcome
    })
}

/// Sends a job, serves the helper's requests, and returns its reply.
fn exchange(channel: &UnixStream, job: &EncodedJob, mut call: Call<'_>, process: &mut Process) -> io::Result<Outcome> {
    let grants: Vec<BorrowedFd<'_>> = call.grants.iter().map(AsFd::as_fd).collect();
    match message::send(channel, CALL, &job.payload, &grants) {
        // A helper that has failed to confine itself has left the reason.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
        sent => sent?,
    }
    // The other end of a pipe must notice when the job closes this one.
    call.grants.clear();
    let mut has_cancelled = false;
    loop {
        if !has_cancelled && call.is_cancelled() {
            if !job.stops_itself {
                return Ok(Outcome::Cancelled);
            }
            message::send(channel, CANCEL, &[], &[])?;
            has_cancelled = true;
        }
        if !becomes_readable(channel)? {
            continue;
        }
        let received = message::receive(channel, job.output_bytes_max)?;
        match received.tag {
            QUESTION => message::send(channel, ANSWER, &call.answer(&received.payload, process)?, &[])?,
            START_WORKER => process.start_worker(&received.payload, received.descriptors)?,
            DONE => return Ok(Outcome::Done(received.payload)),
            FAILED => return Ok(Outcome::Failed(decode(&received.payload)?)),
            NOT_CONFINED => return Ok(Outcome::NotConfined(frame::text(&received.payload))),
            _ => return Err(frame::invalid()),
        }
    }
}

/// Waits up to [`CANCEL_INTERVAL_MS`] for a message, or for the socket to be closed.
fn becomes_readable(channel: &UnixStream) -> io::Result<bool> {
    let mut polled = [PollFd::new(channel.as_fd(), PollFlags::POLLIN)];
    match poll(&mut polled, CANCEL_INTERVAL_MS) {
        Ok(ready) => Ok(ready > 0),
        Err(Errno::EINTR) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        if matches!(self.channel, Channel::Thread(_)) {
            return;
        }
        // The exit of a process and the removal of its cgroup take milliseconds, for which no caller needs to wait.
        let mut process = std::mem::take(&mut self.process);
        drop(std::thread::Builder::new().spawn(move || process.stop()));
    }
}
