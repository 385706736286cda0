//! The entry point of the processes that an agent starts as `gantry worker JOB`.

use std::io;

use gantry_helper::{Handler, Kind};

use crate::host::helper::run_helper;
use crate::host::tree_copy::CopyTree;
use crate::host::worker;
use crate::volume_moves::repository_process;

const IMAGE_JOBS: [&[Handler]; 4] = [
    gantry_image_store::JOBS,
    gantry_build::JOBS,
    gantry_runtime::LAYER_JOBS,
    &[Handler::of::<CopyTree>()],
];

/// Runs this process, which an agent has started, as the worker or the helper that `job` names.
///
/// # Errors
/// Fails if the job is unknown, the process cannot be confined, or the agent has closed its socket.
pub fn run_worker(job: &str) -> io::Result<()> {
    match Kind::from_name(job) {
        Some(kind @ Kind::Images) => run_helper(kind, &IMAGE_JOBS.concat()),
        Some(kind @ Kind::Copy) => run_helper(kind, gantry_runtime::COPY_JOBS),
        Some(kind @ Kind::Repository) => run_helper(kind, repository_process::jobs::JOBS),
        None => worker::run_worker(job),
    }
}
