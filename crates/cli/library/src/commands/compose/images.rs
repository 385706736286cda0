//! `gantry compose build`, `pull` and `push`.

use std::collections::BTreeMap;

use clap::Args;
use gantry_apply::pulls::{self, ClusterImages};
use gantry_client::{Client, Engine};
use gantry_compose::ImageSource;
use gantry_model::container::PullPolicy;
use gantry_model::object::TagRecord;
use gantry_model::spec::{Application, BuildSpec};
use gantry_model::{ApiError, ImageReference, Name};
use gantry_proto::api::Empty;

use super::options::ProjectOptions;
use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output;
use crate::output::progress::Mode;
use crate::unsupported_flags::{UnsupportedFlags, UnsupportedSet};
use crate::workflows::build::Detail;
use crate::workflows::deploy::ensure_images::{self, ImageArgs};
use crate::workflows::images::transfer;
use crate::workflows::manifest;
use crate::workflows::project::selection::{self, Services};

// Arguments of `gantry compose build`.
#[derive(Debug, Args)]
pub struct BuildArgs {
    /// Services to build [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Set a build-time variable (without a value, it is read from the environment)
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// Do not use the cache
    #[arg(long)]
    no_cache: bool,
    /// Always try to pull newer versions of base images
    #[arg(long)]
    pull: bool,
    /// Push the images that the file gives a name
    #[arg(long)]
    push: bool,
    /// Suppress the build output
    #[arg(short, long)]
    quiet: bool,
    /// SSH agent socket or key to expose to RUN --mount=type=ssh
    #[arg(long, value_name = "default|ID[=SOCKET|KEY]")]
    ssh: Vec<String>,
    /// Also build the services that they depend on
    #[arg(long)]
    with_dependencies: bool,
    #[command(flatten)]
    unsupported: UnsupportedFlags<Unsupported>,
}

#[derive(Debug, Clone)]
struct Unsupported;

impl UnsupportedSet for Unsupported {
    const OPTIONS: &'static [(&'static str, &'static str, &'static str)] = &[
        (
            "builder",
            "is not supported: a node of the cluster builds",
            "choose one with `gantry build --node NODE`",
        ),
        (
            "check",
            "is not supported for a project",
            "check one Dockerfile with `gantry build --check DIR`",
        ),
        ("memory", "is not supported, as in BuildKit", "remove the option"),
        (
            "print",
            "is not supported: Bake is not used",
            "use `gantry compose config` or --dry-run",
        ),
        (
            "provenance",
            "is not supported for a project",
            "set `provenance` in the service's `build`",
        ),
        (
            "sbom",
            "is not supported: builds have no scanner",
            "scan the image after the build",
        ),
    ];
    const FLAGS: &'static [&'static str] = &["check", "print"];
    const ACCEPTED_VALUES: &'static [(&'static str, &'static str)] = &[("builder", "default"), ("sbom", "false")];
}

// Arguments of `gantry compose pull`.
#[derive(Debug, Args)]
pub struct PullArgs {
    /// Services whose images to pull [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Ignore images that can be built
    #[arg(long)]
    ignore_buildable: bool,
    /// Succeed even if some images cannot be pulled
    #[arg(long)]
    ignore_pull_failures: bool,
    /// Also pull the images of the services that they depend on
    #[arg(long)]
    include_deps: bool,
    /// Pull only the images that the cluster lacks, or all
    #[arg(long, value_name = "WHEN", value_parser = ["missing", "always"])]
    policy: Option<String>,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
}

// Arguments of `gantry compose push`.
#[derive(Debug, Args)]
pub struct PushArgs {
    /// Services whose images to push [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Succeed even if some images cannot be pushed
    #[arg(long)]
    ignore_push_failures: bool,
    /// Also push the images of the services that they depend on
    #[arg(long)]
    include_deps: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
}

/// The images of a project, with the names that they have in the cluster.
struct Images {
    client: Client,
    application: Application,
    /// The application, narrowed to the selected services.
    selected: Application,
    sources: BTreeMap<Name, ImageSource>,
    known: ClusterImages,
}

impl Images {
    async fn open(
        global: &Global,
        options: &ProjectOptions,
        named: &[String],
        with_dependencies: bool,
    ) -> Result<Self, Failure> {
        let manifest = manifest::inspect(global, &options.files_for(named))?;
        let mut application = manifest.application;
        let mut sources = manifest.images;
        let services = Services::declared(&application);
        let mut names = services.named(named)?;
        if with_dependencies {
            names = services.with_dependencies(&names).into_iter().collect();
        }
        let client = Client::open(global).await?;
        let known = ensure_images::localize(&client, &mut application, &mut sources, ImageArgs::default()).await?;
        let mut selected = application.clone();
        selection::narrow(&mut selected, &names);
        Ok(Self {
            client,
            application,
            selected,
            sources,
            known,
        })
    }

    /// Returns the selected images, each with its source and whether the file gives it no name. A build takes precedence.
    fn each(&self) -> BTreeMap<&str, (ImageSource, bool)> {
        let mut all = BTreeMap::new();
        for (name, source) in &self.sources {
            let unnamed = format!("{}-{name}", self.selected.namespace).to_lowercase();
            for (image, source) in pulls::images(&self.selected, name, source) {
                let is_unnamed = image == unnamed || gantry_model::resource::image_namespace(image).is_some();
                if source.build.is_some() || !all.contains_key(image) {
                    let is_unnamed = is_unnamed && source.build.is_some();
                    all.insert(image, (source, is_unnamed));
                }
            }
        }
        all
    }

    /// Returns the names under which the selected builds are pushed.
    fn pushed(&self) -> Vec<String> {
        let mut names = Vec::new();
        for (image, (source, is_unnamed)) in self.each() {
            let Some(build) = source.build else { continue };
            names.extend((!is_unnamed).then(|| image.to_string()));
            names.extend(build.tags);
        }
        names
    }
}

/// Builds the images of services.
pub async fn build(global: &Global, options: &ProjectOptions, args: &BuildArgs) -> Outcome {
    args.unsupported.check()?;
    let mut images = Images::open(global, options, &args.services, args.with_dependencies).await?;
    for spec in images.sources.values_mut().filter_map(|source| source.build.as_mut()) {
        args.apply_to(spec);
    }
    let always = ImageArgs {
        build: true,
        ..ImageArgs::default()
    };
    let mut steps = ensure_images::plan(&mut images.application, &images.sources, &images.known, always)?;
    ensure_images::retain_needed(&mut steps, &images.selected);
    if steps.is_empty() {
        output::note("no services to build");
    }
    if options.dry_run {
        for step in &steps {
            output::emit(&format!("would {}\n", step.line(false)))?;
        }
    } else {
        let progress = if args.quiet { Mode::Quiet } else { options.progress() };
        ensure_images::run(global, &images.client, steps, Detail::Steps(progress)).await?;
    }
    for image in images.pushed().iter().filter(|_| args.push) {
        push_one(global, options, &images, image, args.quiet).await?;
    }
    Ok(())
}

impl BuildArgs {
    fn apply_to(&self, spec: &mut BuildSpec) {
        for text in &self.build_arg {
            match text.split_once('=') {
                Some((name, value)) => spec.args.insert(name.to_string(), Some(value.to_string())),
                None => spec.args.insert(text.clone(), None),
            };
        }
        spec.no_cache |= self.no_cache;
        spec.pull |= self.pull;
        spec.ssh.extend(self.ssh.iter().cloned());
    }
}

/// Pulls the images of services. As in Compose, an image that can be built need not be in a registry.
pub async fn pull(global: &Global, options: &ProjectOptions, args: &PullArgs) -> Outcome {
    let images = Images::open(global, options, &args.services, args.include_deps).await?;
    let is_quiet = args.quiet || options.progress() == Mode::Quiet;
    let mut outcome = Ok(());
    for (image, (source, is_unnamed)) in images.each() {
        let is_skipped = match args.policy.as_deref() {
            Some("missing") => images.known.has(image),
            Some(_) => false,
            None => matches!(source.policy, PullPolicy::Never | PullPolicy::Build),
        };
        if is_skipped || is_unnamed || (args.ignore_buildable && source.build.is_some()) {
            continue;
        }
        if options.dry_run {
            output::emit(&format!("would pull {image}\n"))?;
            continue;
        }
        match transfer::pull_named(global, image, source.platform.unwrap_or_default(), is_quiet).await {
            Ok(()) if is_quiet => {}
            Ok(()) => output::note(&format!(" Image {image} Pulled")),
            Err(failure) => {
                failure.report();
                if source.build.is_some() {
                    output::note(&format!("{image} can be built with `gantry compose build`"));
                } else if !args.ignore_pull_failures {
                    outcome = Err(Failure::REPORTED);
                }
            }
        }
    }
    outcome
}

/// Pushes the images that services build.
pub async fn push(global: &Global, options: &ProjectOptions, args: &PushArgs) -> Outcome {
    let images = Images::open(global, options, &args.services, args.include_deps).await?;
    let names = images.pushed();
    if names.is_empty() {
        output::note("no images to push: no selected service has both `build` and `image`");
    }
    for image in &names {
        match push_one(global, options, &images, image, args.quiet).await {
            Err(failure) if args.ignore_push_failures => {
                failure.report();
            }
            outcome => outcome?,
        }
    }
    Ok(())
}

async fn push_one(global: &Global, options: &ProjectOptions, images: &Images, image: &str, is_quiet: bool) -> Outcome {
    if options.dry_run {
        return Ok(output::emit(&format!("would push {image}\n"))?);
    }
    let is_quiet = is_quiet || options.progress() == Mode::Quiet;
    let node = holder(&images.client, &images.known.cluster_name(image)).await?;
    let engine = Engine::open(global, node.as_deref()).await?;
    transfer::push_named(&engine, image, is_quiet).await?;
    if !is_quiet {
        output::note(&format!(" Image {image} Pushed"));
    }
    Ok(())
}

/// Returns a ready node that has the image, or `None` for the default: the local agent, which may push to any address, is preferred.
async fn holder(client: &Client, image: &str) -> Result<Option<String>, ApiError> {
    let reference = image.parse::<ImageReference>().ok().map(|parsed| parsed.to_string());
    let ((records, tags), nodes) = tokio::try_join!(client.images(), client.nodes())?;
    let tag = tags.iter().find(|tag| Some(&tag.reference) == reference.as_ref());
    if let Some(tag) = tag
        && is_on_local_agent(tag).await
    {
        return Ok(None);
    }
    let record = tag.and_then(|tag| records.iter().find(|record| record.digest == tag.digest));
    let mut ready = nodes
        .into_iter()
        .filter(|node| node.status == gantry_model::object::NodeStatus::Ready);
    let node = ready.find(|node| record.is_some_and(|record| record.nodes.contains(&node.id)));
    Ok(node.map(|node| node.name))
}

async fn is_on_local_agent(tag: &TagRecord) -> bool {
    let Some(engine) = Engine::local().await else {
        return false;
    };
    let images = engine.list_images(Empty {}).await.unwrap_or_default().items;
    images
        .iter()
        .any(|image| image.digest == tag.digest && image.references.contains(&tag.reference))
}
