//! `gantry image`: manages images.

pub mod list;
mod policy;
mod store;
pub mod transfer;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCompleter;
use gantry_client::Client;
use gantry_model::{ApiError, ByteSize, ImageReference};
use gantry_proto::api::import_image_start::Format as Archive;
use gantry_proto::api::{ExportImageRequest, ImportImageReply, ImportImageStart};
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::workflows::images::{self, familiar, publish};
use crate::workflows::upload::{self, Progress, upload};
use crate::workflows::{batch, disk_usage};
use crate::{complete, platform, terminal};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Import a root filesystem from a directory or tar archive to create an image
    Import(ImportArgs),
    /// Load images from a `docker save` archive or an OCI layout
    Load(LoadArgs),
    /// Save one or more images to a tar archive
    Save(SaveArgs),
    /// Export an image's filesystem as a tar archive
    Export(ExportArgs),
    /// List images
    #[command(alias = "list")]
    Ls(list::ListArgs),
    /// Remove one or more images that no service uses
    #[command(alias = "remove")]
    Rm(RemoveArgs),
    /// Download images from a registry
    Pull(transfer::PullArgs),
    /// Upload images to a registry
    Push(transfer::PushArgs),
    /// Create a tag that refers to an image
    Tag(store::TagArgs),
    /// Display detailed information on one or more images
    Inspect(store::NamesArgs),
    /// Show the history of an image
    History(store::HistoryArgs),
    /// Remove unused images from a node
    Prune(store::PruneArgs),
    /// Show disk usage on a node
    Du(disk_usage::UsageArgs),
    /// Check the integrity of all images on a node
    Verify(store::VerifyArgs),
    /// Manage the rules that require signed images
    #[command(subcommand)]
    Policy(policy::Command),
}

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// Directory or tar archive, or `-` for stdin
    path: PathBuf,
    /// Name for the image, such as shop/web:v1
    reference: ImageReference,
    /// Apply a Dockerfile instruction: CMD, ENTRYPOINT, ENV, EXPOSE, LABEL, ONBUILD, STOPSIGNAL, USER, VOLUME, WORKDIR
    #[arg(short, long, value_name = "INSTRUCTION")]
    change: Vec<String>,
    /// Set a commit message for the imported image
    #[arg(short, long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    message: String,
    /// Node to store the image on (other nodes fetch it from there)
    #[arg(long, value_name = "NODE", default_value = "", hide_default_value = true,
          add = ArgValueCompleter::new(complete::nodes))]
    node: String,
}

#[derive(Debug, Args)]
pub struct LoadArgs {
    /// Archive file, or `-` for stdin
    #[arg(default_value = "-")]
    path: PathBuf,
    /// Read from a tar archive file instead of stdin
    #[arg(short, long, value_name = "FILE", conflicts_with = "path")]
    input: Option<PathBuf>,
    /// Ignored; accepted for Docker compatibility
    #[arg(short, long, hide = true)]
    quiet: bool,
    /// Node to store the images on (other nodes fetch them from there)
    #[arg(long, value_name = "NODE", default_value = "", hide_default_value = true,
          add = ArgValueCompleter::new(complete::nodes))]
    node: String,
}

#[derive(Debug, Args)]
pub struct SaveArgs {
    /// Image names or digests
    #[arg(required = true, value_name = "IMAGE", add = ArgValueCompleter::new(complete::images))]
    images: Vec<String>,
    /// Write to a file instead of stdout
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    /// Write an OCI layout instead of a Docker archive
    #[arg(long)]
    oci: bool,
}

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Image name or digest
    #[arg(add = ArgValueCompleter::new(complete::images))]
    image: String,
    /// Write to a file instead of stdout
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// Image names or digests
    #[arg(required = true, value_name = "IMAGE", add = ArgValueCompleter::new(complete::images))]
    images: Vec<String>,
    /// Force removal if exited replicas refer to the image, and remove all its tags if given by digest
    #[arg(short, long)]
    force: bool,
}

/// Runs a `gantry image` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    match command {
        Command::Import(args) => import(global, args).await,
        Command::Load(args) => load(global, args).await,
        Command::Save(args) => save(global, args).await,
        Command::Export(args) => export(global, args).await,
        Command::Ls(args) => list::run(global, &args).await,
        Command::Rm(args) => remove(global, args).await,
        Command::Pull(args) => transfer::pull(global, &args).await,
        Command::Push(args) => transfer::push(global, &args).await,
        Command::Tag(args) => store::tag(global, &args).await,
        Command::Inspect(args) => store::inspect(global, &args).await,
        Command::History(args) => store::history(global, &args).await,
        Command::Prune(args) => store::prune(global, &args).await,
        Command::Du(args) => disk_usage::usage(global, &args).await,
        Command::Verify(args) => store::verify(global, &args).await,
        Command::Policy(command) => policy::run(global, command).await,
    }
}

async fn import(global: &Global, args: ImportArgs) -> Outcome {
    let client = Client::open(global).await?;
    let start = ImportImageStart {
        format: Archive::Rootfs.into(),
        reference: args.reference.to_string(),
        changes: args.change,
        node: args.node,
        message: args.message,
        untagged: false,
    };
    show(global, &upload(&client, start, &args.path, None).await?)
}

async fn load(global: &Global, mut args: LoadArgs) -> Outcome {
    args.path = args.input.take().unwrap_or(args.path);
    if args.path.as_os_str() == "-" && terminal::stdin_is_tty() {
        let error = ApiError::invalid("standard input", "refusing to read an archive from a terminal");
        return Err(error.hint("specify an archive file, or pipe one to stdin").into());
    }
    let client = Client::open(global).await?;
    let start = ImportImageStart {
        format: Archive::Archive.into(),
        node: args.node,
        ..ImportImageStart::default()
    };
    let (reader, writer) = std::io::pipe()?;
    let scan = tokio::task::spawn_blocking(move || platform::archive_references(reader));
    let mut reply = upload(&client, start, &args.path, Some(writer)).await?;
    let names = scan.await.map_err(std::io::Error::other)?.map_err(ApiError::from)?;
    publish::publish_loaded(global, &mut reply, &names).await?;
    show(global, &reply)
}

fn show(global: &Global, reply: &ImportImageReply) -> Outcome {
    let images: Vec<_> = reply
        .images
        .iter()
        .map(|image| {
            json!({
                "digest": image.digest, "config_digest": image.config_digest, "references": image.references,
                "size": image.size_bytes, "platform": image.platform,
            })
        })
        .collect();
    let json = json!({ "node": reply.node, "images": images });
    let names: Vec<&str> = reply
        .images
        .iter()
        .flat_map(|image| &image.references)
        .map(String::as_str)
        .collect();
    global.print(&names.join("\n"), &json, || {
        let line = |image: &gantry_proto::api::ImageInfo| {
            let names: Vec<String> = image.references.iter().map(|reference| familiar(reference)).collect();
            let names = names.join(", ");
            format!(
                "{names} {} ({}) on {}\n",
                image.digest,
                ByteSize(image.size_bytes),
                reply.node
            )
        };
        reply.images.iter().map(line).collect()
    })
}

async fn save(global: &Global, args: SaveArgs) -> Outcome {
    let request = ExportImageRequest {
        images: args.images,
        oci: args.oci,
        files: false,
    };
    receive(global, request, args.to).await
}

async fn export(global: &Global, args: ExportArgs) -> Outcome {
    let request = ExportImageRequest {
        images: vec![args.image],
        oci: false,
        files: true,
    };
    receive(global, request, args.to).await
}

/// Writes the archive sent by the cluster to a file or stdout.
async fn receive(global: &Global, request: ExportImageRequest, to: Option<PathBuf>) -> Outcome {
    if to.is_none() && terminal::stdout_is_tty() {
        let error = ApiError::invalid("standard output", "refusing to write an archive to a terminal");
        return Err(error.hint("use --to FILE, or redirect the output").into());
    }
    let client = Client::open(global).await?;
    let chunks = client.cluster().export_image(&request).await?;
    upload::save(chunks, to.as_deref(), Some(Progress::new("received"))).await
}

async fn remove(global: &Global, args: RemoveArgs) -> Outcome {
    let client = Client::open(global).await?;
    batch::for_each(&args.images, async |image: &str| {
        images::remove(&client, image, args.force).await
    })
    .await
}
