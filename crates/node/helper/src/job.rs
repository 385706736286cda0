//! Jobs, and what a helper offers them while they run.

use std::any::Any;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, PoisonError};

use gantry_model::ApiError;
use gantry_worker::frame::PAYLOAD_BYTES_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::message::{self, QUESTION, decode, encode, failed};

/// A piece of work for a helper. Its documentation lists the grants that it expects.
pub trait Job: Serialize + DeserializeOwned {
    /// Identifies it among the jobs of its kind of helper.
    const NAME: &'static str;

    /// The most JSON that the agent accepts in the output or in a question.
    const OUTPUT_BYTES_MAX: usize = PAYLOAD_BYTES_MAX;

    /// Whether the job watches [`AgentLink::cancellation`] in order to clean up. Otherwise a cancellation kills the helper.
    const STOPS_ITSELF: bool = false;

    /// The result of a successful run.
    type Output: Serialize + DeserializeOwned;

    /// Does the work, in the helper.
    ///
    /// # Errors
    /// The agent's call returns the error unchanged, apart from its details.
    fn run(self, session: &mut Session) -> Result<Self::Output, ApiError>;
}

/// Lets a helper run one type of job.
#[derive(Debug, Clone, Copy)]
pub struct Handler {
    pub(crate) name: &'static str,
    pub(crate) run: fn(&[u8], &mut Session) -> Result<Vec<u8>, ApiError>,
}

impl Handler {
    /// Returns the handler for `J`.
    #[must_use]
    pub const fn of<J: Job>() -> Self {
        Self {
            name: J::NAME,
            run: run_encoded::<J>,
        }
    }
}

fn run_encoded<J: Job>(payload: &[u8], session: &mut Session) -> Result<Vec<u8>, ApiError> {
    let job: J = decode(payload).map_err(failed)?;
    let output = encode(&job.run(session)?).map_err(failed)?;
    if output.len() > J::OUTPUT_BYTES_MAX {
        let reason = format!("its result exceeds {} bytes", J::OUTPUT_BYTES_MAX);
        return Err(ApiError::invalid(J::NAME, reason));
    }
    Ok(output)
}

/// The surroundings of a running job.
pub struct Session {
    pub(crate) agent: Arc<AgentLink>,
    pub(crate) grants: VecDeque<OwnedFd>,
    pub(crate) state: Option<Box<dyn Any>>,
}

impl Session {
    /// Takes the next of the call's grants. A directory is an `O_PATH` descriptor.
    ///
    /// # Errors
    /// Fails if none is left.
    pub fn next_grant(&mut self) -> Result<File, ApiError> {
        let grant = self.grants.pop_front();
        grant.map(File::from).ok_or_else(|| failed("lacks a file for its job"))
    }

    /// Returns the connection to the agent.
    #[must_use]
    pub fn agent(&self) -> Arc<AgentLink> {
        Arc::clone(&self.agent)
    }

    /// Returns what earlier jobs of this process have kept, or the default if that has another type. A thread keeps nothing.
    pub fn state<T: Default + 'static>(&mut self) -> &mut T {
        self.state.take_if(|state| !state.is::<T>());
        let state = self.state.get_or_insert_with(|| Box::new(T::default()));
        state.downcast_mut().expect("the state has this type")
    }
}

/// A helper's connection to its agent, for any of its threads.
pub struct AgentLink {
    pub(crate) channel: UnixStream,
    /// Keeps threads from mixing their messages.
    pub(crate) sending: Mutex<()>,
    /// Locked from a question to its answer.
    pub(crate) answers: Mutex<Receiver<Vec<u8>>>,
    pub(crate) is_cancelled: AtomicBool,
}

impl AgentLink {
    /// Asks what only the agent knows or can do, and waits for the answer of [`Call::answering`](crate::Call::answering).
    ///
    /// # Errors
    /// Returns the agent's error, or fails if the agent has gone.
    pub fn ask<A: DeserializeOwned>(&self, question: &impl Serialize) -> Result<A, ApiError> {
        let answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        let question = encode(question).map_err(failed)?;
        self.send(QUESTION, &question, &[]).map_err(failed)?;
        decode(&answers.recv().map_err(failed)?).map_err(failed)?
    }

    /// Returns the flag that is set when the current call is cancelled.
    #[must_use]
    pub const fn cancellation(&self) -> &AtomicBool {
        &self.is_cancelled
    }

    pub(crate) fn send(&self, tag: u8, payload: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let _sending = self.sending.lock().unwrap_or_else(PoisonError::into_inner);
        message::send(&self.channel, tag, payload, descriptors)
    }
}
