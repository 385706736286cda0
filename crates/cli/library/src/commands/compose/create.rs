//! `gantry compose create`.

use clap::Args;

use super::containers::{read, report};
use super::deploy::{DeployArgs, Plan};
use super::options::ProjectOptions;
use crate::args::Global;
use crate::failure::Outcome;
use crate::workflows::manifest;

// Arguments of `gantry compose create`.
#[derive(Debug, Args)]
// `-V` is `--renew-anon-volumes` here.
#[command(disable_version_flag = true, mut_arg("no_start", |flag| flag.hide(true)))]
pub struct CreateArgs {
    #[command(flatten)]
    deploy: DeployArgs,
    /// Pull without printing progress information (always the case: nodes pull)
    #[arg(long)]
    quiet_pull: bool,
    /// Answer all prompts with yes (always the case: there are none)
    #[arg(short, long)]
    yes: bool,
}

/// Creates or updates services, and starts none that is not running.
pub async fn run(global: &Global, options: &ProjectOptions, args: &CreateArgs) -> Outcome {
    let deploy = DeployArgs {
        no_start: true,
        ..args.deploy.clone()
    };
    let manifest = manifest::read(global, &options.files_for(&deploy.services))?;
    let plan = Plan::new(global, manifest, &deploy).await?;
    if options.dry_run {
        return plan.preview(global).await;
    }
    let deployment = plan.apply(global, &deploy, options.progress()).await?;
    let (_, members) = read(&deployment.client, &deployment.namespace, &[]).await?;
    for member in members
        .iter()
        .filter(|member| deployment.selected.contains(&member.replica.service_name))
    {
        let is_running = member.replica.holds_resources();
        report(
            options.progress(),
            &member.name,
            if is_running { "Running" } else { "Created" },
        );
    }
    deployment.remove_orphans(options.progress()).await
}
