//! The control protocol between the agent and a process: one request, a half-close, and one response.

use std::error::Error;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The line that the process prints on standard output once it accepts requests.
pub(crate) const READY: &str = "ready";
/// The start of the line that the process prints instead if it cannot start.
pub(crate) const FAILED: &str = "failed: ";

/// The build and configuration of a process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Identity<Config> {
    pub(crate) build: String,
    pub(crate) config: Config,
}

/// The startup parameters, read from standard input.
#[derive(Serialize, Deserialize)]
pub(crate) struct Start<Config, State> {
    pub(crate) identity: Identity<Config>,
    pub(crate) socket: PathBuf,
    pub(crate) state: State,
}

/// Processes of other releases receive `Identify` and `HandOver`, so their encoding must not change.
#[derive(Serialize, Deserialize)]
pub(crate) enum Request<Call> {
    /// The response is the [`Identity`].
    Identify,
    /// The response carries the listening sockets. The process then drains its connections and exits.
    HandOver,
    /// The response is the result of [`Service::call`](crate::Service::call).
    Call(Call),
}

/// Why a process has rejected a call. The causes are text, because I/O errors cannot be serialized.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// The process could not decode the request.
    #[error("{0}")]
    Undecodable(String),
    /// The service has failed. Holds its error, followed by the sources of that error.
    #[error("{}", .0.join(": "))]
    Failed(Vec<String>),
}

impl Rejection {
    pub(crate) fn failed(error: &dyn Error) -> Self {
        let chain = std::iter::successors(Some(error), |&error| error.source());
        Self::Failed(chain.map(ToString::to_string).collect())
    }
}
