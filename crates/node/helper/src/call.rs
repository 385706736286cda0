//! What the agent provides for one job.

use std::io;

use gantry_model::ApiError;
use gantry_worker::frame;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::grant::Grant;
use crate::message::{decode, encode};
use crate::process::Process;

/// Turns an encoded question into an encoded answer.
type Answerer<'a> = Box<dyn FnMut(&[u8], &mut Process) -> io::Result<Vec<u8>> + 'a>;

/// The grants of a job, the answers to its questions, and its cancellation.
#[derive(Default)]
pub struct Call<'a> {
    pub(crate) grants: Vec<Grant>,
    answerer: Option<Answerer<'a>>,
    cancellation: Option<&'a dyn Fn() -> bool>,
}

impl<'a> Call<'a> {
    /// Creates a call whose job asks nothing, and takes these grants in this order.
    pub fn with(grants: impl IntoIterator<Item = Grant>) -> Self {
        Self {
            grants: Vec::from_iter(grants),
            ..Self::default()
        }
    }

    /// Answers each [`AgentLink::ask`](crate::AgentLink::ask) of the job. A question is untrusted input.
    #[must_use]
    pub fn answering<Q: DeserializeOwned, A: Serialize>(
        mut self,
        mut answer: impl FnMut(Q, &mut Process) -> Result<A, ApiError> + 'a,
    ) -> Self {
        self.answerer = Some(Box::new(move |question, process| {
            encode(&answer(decode(question)?, process))
        }));
        self
    }

    /// Cancels the job soon after `is_cancelled` returns true.
    #[must_use]
    pub fn cancelled_by(mut self, is_cancelled: &'a dyn Fn() -> bool) -> Self {
        self.cancellation = Some(is_cancelled);
        self
    }

    pub(crate) fn answer(&mut self, question: &[u8], process: &mut Process) -> io::Result<Vec<u8>> {
        let answerer = self.answerer.as_mut().ok_or_else(frame::invalid)?;
        answerer(question, process)
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancellation.is_some_and(|is_cancelled| is_cancelled())
    }
}
