//! `gantry dev stop` and `gantry dev reset`.

use std::fs;

use clap::Args;
use gantry_agent::AgentConfig;
use gantry_cli_library::{Failure, Outcome, file_error, output, prompt};
use gantry_model::ApiError;

use super::dirs::Dirs;

const NO_CLUSTER: &str = "There is no development cluster on this machine.";

// Arguments of `gantry dev reset`.
#[derive(Debug, Args)]
pub struct ResetArgs {
    #[command(flatten)]
    dirs: Dirs,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
}

/// Stops the cluster and its containers, also if `gantry dev` was killed.
pub async fn stop(dirs: &Dirs) -> Outcome {
    dirs.check_not_member()?;
    let Some(_lock) = dirs.take_over()? else {
        output::note(NO_CLUSTER);
        return Ok(());
    };
    output::note("Stopping the containers…");
    halt(dirs).await?;
    output::note(
        "Stopped: nothing keeps running. Projects, images and volumes are kept for the next `gantry dev`; \
         `gantry dev reset` deletes them.",
    );
    Ok(())
}

/// Stops the cluster and deletes its data.
pub async fn reset(ResetArgs { dirs, force }: &ResetArgs) -> Outcome {
    dirs.check_not_member()?;
    let question = "Delete the development cluster with all its containers, images, volumes and secrets?";
    if dirs.context().exists() && !prompt::confirm(question, *force)? {
        return Err(Failure::REPORTED);
    }
    let Some(_lock) = dirs.take_over()? else {
        output::note(NO_CLUSTER);
        return Ok(());
    };
    halt(dirs).await?;
    // The context marks the others as deletable, so it goes last.
    let data = [dirs.agent(), dirs.server(), dirs.context()];
    for dir in &data {
        if let Some(point) = gantry_agent::mounts_below(dir)?.first() {
            let error = ApiError::conflict(point.display().to_string(), "is a mount point, so no data was deleted");
            return Err(error.hint("unmount it, and repeat this command").into());
        }
    }
    for dir in &data {
        gantry_sys::tree::remove_if_exists(dir).map_err(|error| file_error("be removed", dir, &error))?;
    }
    for dir in [&dirs.data_dir, &dirs.run_dir] {
        // A directory that holds other files, or is a mount point, stays.
        let _ = fs::remove_dir(dir);
    }
    output::note("Removed the development cluster: its containers, images, volumes, network and cgroups.");
    Ok(())
}

/// Removes everything but the data. The caller holds the lock.
pub async fn halt(dirs: &Dirs) -> Result<(), ApiError> {
    dirs.unshare_context()?;
    gantry_agent::halt(dirs.agent_config(AgentConfig::default())?).await
}
