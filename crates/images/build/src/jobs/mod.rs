//! The work of a build on files, which a [helper](gantry_helper) does in the cgroup of the build's namespace.
//!
//! For `COPY --from=a /data /`, the agent mounts both stages, and sends [`DigestFiles`] for the step's cache key. After a cache miss it
//! sends [`WriteFiles`]. It never lists a directory or opens a file of either stage, so the Dockerfile's author decides only how much memory
//! and time the helper takes.
//!
//! Each job takes the grants of its [`SourceTree`] after its own.

mod read;
mod source;
mod write;

use gantry_helper::{Call, CallError, Grant, Helpers, Job};
use gantry_model::{ApiError, Digest};

pub(crate) use self::read::{DigestFiles, DigestTree, FetchFile, PackTree, ResolvePath, checked_path};
pub(crate) use self::source::SourceTree;
pub(crate) use self::write::{Content, CopyPart, LookUpOwner, WriteFiles};
use crate::client::Client;
use crate::error::{BuildError, Result};

/// Runs the jobs of one build.
#[derive(Clone, Copy)]
pub(crate) struct JobRunner<'a> {
    pub(crate) helpers: &'a Helpers,
    /// Sends the files of a context that a job asks for.
    pub(crate) client: &'a dyn Client,
}

impl JobRunner<'_> {
    pub(crate) fn run<J: Job>(&self, job: &J, grants: impl IntoIterator<Item = Grant>) -> Result<J::Output> {
        let call = Call::with(grants).answering(|missing: Vec<Digest>, _| self.client.fetch(&missing));
        self.helpers.run(job, call).map_err(|error| match error {
            CallError::Job(error) if error.object.is_empty() => BuildError::Job(error),
            CallError::Job(error) | CallError::Helper(error) => BuildError::Provider(error),
        })
    }
}

/// Converts the result of a job. An error that is about the step gets no object, because only the agent knows its line.
pub(crate) fn reply<T>(result: Result<T>) -> std::result::Result<T, ApiError> {
    result.map_err(|error| error.into_api_error(""))
}
