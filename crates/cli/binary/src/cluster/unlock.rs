//! `gantry cluster unlock`: gives the unlock key to the server on this machine.

use std::path::PathBuf;

use clap::Args;
use gantry_cli_library::{Outcome, output, prompt};
use gantry_model::object::UnlockKey;

use crate::daemon;

#[derive(Debug, Args)]
pub struct UnlockArgs {
    /// Server data directory
    #[arg(long, value_name = "DIR", default_value = daemon::SERVER_DIR)]
    data_dir: PathBuf,
    /// Instead, save the server's decrypted identity in this directory, to recover from a lost admin context
    #[arg(long, value_name = "DIR")]
    export_identity: Option<PathBuf>,
}

/// Runs `gantry cluster unlock`.
pub async fn unlock(args: &UnlockArgs) -> Outcome {
    let key: UnlockKey = prompt::read_secret("unlock key", false)?.parse()?;
    if let Some(dir) = &args.export_identity {
        return Ok(gantry_control_plane::export_identity(&args.data_dir, key, dir)?);
    }
    gantry_control_plane::unlock(&args.data_dir, &key).await?;
    output::note("the server is unlocked");
    Ok(())
}
