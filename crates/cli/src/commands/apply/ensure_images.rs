//! Builds or pulls the images that an application needs before it is applied.
//!
//! **Invariant:** all steps are planned up front from the cluster's images, so `plan` shows exactly what `apply` does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use gantry_client::{Client, Engine};
use gantry_compose::ImageSource;
use gantry_env::{Env, System};
use gantry_model::container::PullPolicy;
use gantry_model::object::TagRecord;
use gantry_model::resource::{NAMESPACE_IMAGE_PREFIX, image_namespace};
use gantry_model::spec::{Application, BuildSpec, ServiceSpec};
use gantry_model::{ApiError, DurationMs, ErrorCode, ImageReference, Name, Timestamp};
use gantry_proto::api::{Empty, PullImageRequest};
use gantry_rpc::Idempotency;
use serde_json::{Value, json};

use crate::args::{Global, pull_policy};
use crate::commands::build::{self, BuildJob, Mode, Target};
use crate::commands::container::registry_auth;
use crate::commands::image::transfer::pull_one;
use crate::failure::{Failure, Outcome};
use crate::output;

/// Prefix of a build context that refers to another service's image.
const SERVICE_CONTEXT: &str = "service:";

/// How long to wait for a node to report a new image to the cluster. After that, apply reports the image as missing.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between polls of the cluster's image list.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

// Build and pull options.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct ImageArgs {
    /// Build all images that have a 'build' section, even if the cluster already has them
    #[arg(long, conflicts_with = "no_build")]
    pub build: bool,
    /// Do not build images; use those in the cluster or a registry
    #[arg(long)]
    pub no_build: bool,
    /// When to pull images (overrides 'pull_policy')
    #[arg(long, value_parser = pull_policy(), value_name = "WHEN")]
    pub pull: Option<PullPolicy>,
}

/// The images available in the cluster.
#[derive(Debug, Default)]
pub struct ClusterImages {
    /// The time at which each reference was last updated.
    references: BTreeMap<String, Timestamp>,
    digests: BTreeSet<String>,
    now: Timestamp,
}

impl ClusterImages {
    /// Returns when the reference was last updated. A digest reference is never outdated.
    fn updated_at(&self, image: &str) -> Option<Timestamp> {
        let image: ImageReference = image.parse().ok()?;
        match image.digest() {
            Some(digest) => self.digests.contains(&digest.to_string()).then_some(self.now),
            None => self.references.get(&image.to_string()).copied(),
        }
    }
}

/// A build or pull of one image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The services that use the image.
    services: Vec<Name>,
    image: String,
    act: StepAction,
    reason: &'static str,
    /// Whether the cluster has no image with this name yet.
    is_new: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum StepAction {
    Build(Box<BuildSpec>),
    Pull { platform: String, only_missing: bool },
}

/// Plans the builds and pulls for an application, given the cluster's images.
///
/// # Errors
/// Fails if builds depend on each other in a cycle, or on a service that does not exist.
pub fn plan(
    application: &Application,
    sources: &BTreeMap<Name, ImageSource>,
    cluster_images: &ClusterImages,
    args: ImageArgs,
) -> Result<Vec<Step>, ApiError> {
    let mut steps: Vec<Step> = Vec::new();
    for name in in_build_order(sources)? {
        let Some(source) = sources.get(name) else { continue };
        for (image, source) in images(application, name, source) {
            let age = cluster_images
                .updated_at(image)
                .map(|since| cluster_images.now.since(since));
            let Some((act, reason)) = decide(&source, age, args) else {
                continue;
            };
            let act = match act {
                StepAction::Build(spec) => StepAction::Build(Box::new(with_images(*spec, application))),
                // No registry has the images of a namespace.
                StepAction::Pull { .. } if image_namespace(image).is_some() => continue,
                pull @ StepAction::Pull { .. } => pull,
            };
            add(&mut steps, name, image, act, (reason, age.is_none()));
        }
    }
    Ok(steps)
}

/// Adapts an application to a user who cannot move shared tags: built images get names in its namespace, and only missing images
/// are pulled. Returns a warning for each pull policy that is ignored.
pub fn confine_to_namespace(
    application: &mut Application,
    sources: &mut BTreeMap<Name, ImageSource>,
    cluster_images: &ClusterImages,
    args: &mut ImageArgs,
) -> Vec<String> {
    let namespace = application.namespace.clone();
    let (mut renamed, mut warnings) = (BTreeMap::new(), Vec::new());
    let mut keep_tags = |policy: &mut PullPolicy, setting: &str| {
        if matches!(policy, PullPolicy::Always | PullPolicy::Every(_)) {
            *policy = PullPolicy::Missing;
            warnings.push(format!(
                "warning: {setting} is ignored: moving an image tag requires a cluster-wide role"
            ));
        }
    };
    if let Some(policy) = &mut args.pull {
        keep_tags(policy, "--pull always");
    }
    for (name, source) in sources {
        keep_tags(&mut source.policy, &format!("the pull_policy of {name}"));
        let image = images(application, name, source)
            .first()
            .map(|(image, _)| (*image).to_string());
        let (Some(image), Some(build)) = (image, &mut source.build) else {
            continue;
        };
        for tag in &mut build.tags {
            *tag = in_namespace(tag, &namespace);
        }
        let own = in_namespace(&image, &namespace);
        if !args.no_build || cluster_images.updated_at(&own).is_some() {
            renamed.insert(image, own);
        }
    }
    for container in application.services.values_mut().flat_map(ServiceSpec::containers_mut) {
        if let Some(own) = renamed.get(&container.image) {
            container.image.clone_from(own);
        }
    }
    warnings
}

/// Returns the name of an image in a namespace. An invalid reference is left for the build to report.
fn in_namespace(image: &str, namespace: &Name) -> String {
    match image.parse::<ImageReference>() {
        Ok(reference) if image_namespace(image) != Some(namespace.as_str()) => {
            let path = reference.repository();
            let path = path.strip_prefix("library/").unwrap_or(path);
            let tag = reference.tag().unwrap_or("latest");
            format!("{NAMESPACE_IMAGE_PREFIX}{namespace}/{path}:{tag}")
        }
        Ok(_) | Err(_) => image.to_string(),
    }
}

/// Returns the images of a manifest service with their sources: its main image, and the images of its auxiliary
/// containers, which are never built. A service that shares another service's network is a co-located container of that
/// service.
fn images<'a>(application: &'a Application, name: &Name, source: &ImageSource) -> Vec<(&'a str, ImageSource)> {
    let Some(service) = application.services.get(name) else {
        let mut colocated = application
            .services
            .values()
            .flat_map(|service| &service.template.containers);
        let matching = colocated.find(|item| item.name == *name);
        return matching
            .map(|item| (item.spec.image.as_str(), source.clone()))
            .into_iter()
            .collect();
    };
    let pulled = ImageSource {
        build: None,
        ..source.clone()
    };
    let others = service.template.init_containers.iter();
    let others = others.map(|item| (item.spec.image.as_str(), pulled.clone()));
    std::iter::once((service.template.first().spec.image.as_str(), source.clone()))
        .chain(others)
        .collect()
}

/// Adds a step, or adds the service to an existing step for the same image.
fn add(steps: &mut Vec<Step>, name: &Name, image: &str, act: StepAction, (reason, is_new): (&'static str, bool)) {
    match steps.iter_mut().find(|step| step.image == image && step.act == act) {
        Some(step) if step.services.contains(name) => {}
        Some(step) => step.services.push(name.clone()),
        None => steps.push(Step {
            services: vec![name.clone()],
            image: image.to_string(),
            act,
            reason,
            is_new,
        }),
    }
}

/// Chooses between build and pull like `docker compose up`: a build takes the place of a pull. `age` is the time since
/// the reference was last updated in the cluster.
fn decide(source: &ImageSource, age: Option<DurationMs>, args: ImageArgs) -> Option<(StepAction, &'static str)> {
    let is_known = age.is_some();
    let pull = |only_missing| StepAction::Pull {
        platform: source.platform.clone().unwrap_or_default(),
        only_missing,
    };
    let policy = match args.pull {
        // An image that is always built is never pulled.
        _ if source.policy == PullPolicy::Build => PullPolicy::Build,
        Some(policy) => policy,
        None => source.policy,
    };
    let always = if args.pull.is_some() {
        "--pull always"
    } else {
        "pull_policy: always"
    };
    let is_outdated = |period| age.is_some_and(|age| age > period);
    let build = source.build.as_ref().filter(|_| !args.no_build);
    if let Some(spec) = build {
        let act = || StepAction::Build(Box::new(spec.clone()));
        return match policy {
            _ if args.build => Some((act(), "--build")),
            PullPolicy::Build => Some((act(), "pull_policy: build")),
            PullPolicy::Always => Some((pull(false), always)),
            PullPolicy::Every(period) if is_outdated(period) => Some((pull(false), "pull_policy interval elapsed")),
            PullPolicy::Missing | PullPolicy::Never | PullPolicy::Every(_) if is_known => None,
            PullPolicy::Missing | PullPolicy::Never | PullPolicy::Every(_) => Some((act(), "not in the cluster")),
        };
    }
    match policy {
        PullPolicy::Always => Some((pull(false), always)),
        PullPolicy::Never | PullPolicy::Build => None,
        PullPolicy::Every(period) if is_outdated(period) => Some((pull(false), "pull_policy interval elapsed")),
        PullPolicy::Missing | PullPolicy::Every(_) if is_known => None,
        PullPolicy::Missing | PullPolicy::Every(_) => Some((pull(true), "not in the cluster")),
    }
}

/// Sorts services so that each comes after the services whose images it builds from.
fn in_build_order(sources: &BTreeMap<Name, ImageSource>) -> Result<Vec<&Name>, ApiError> {
    let mut order: Vec<&Name> = Vec::new();
    while order.len() < sources.len() {
        let before = order.len();
        for (name, source) in sources {
            let needs = source.build.iter().flat_map(|spec| spec.additional_contexts.values());
            let mut needs = needs.filter_map(|context| context.strip_prefix(SERVICE_CONTEXT));
            let is_ready = needs.all(|need| order.iter().any(|done| done.as_str() == need));
            if is_ready && !order.contains(&name) {
                order.push(name);
            }
        }
        if order.len() == before {
            let left: Vec<&str> = sources
                .keys()
                .filter(|name| !order.contains(name))
                .map(Name::as_str)
                .collect();
            let reason = "builds depend on each other or on an undefined service";
            return Err(
                ApiError::new(ErrorCode::Invalid, format!("services {}", left.join(", ")), reason)
                    .hint("make additional_contexts refer to services in the manifest, without cycles"),
            );
        }
    }
    Ok(order)
}

/// Replaces `service:` build contexts with the images of those services.
fn with_images(mut spec: BuildSpec, application: &Application) -> BuildSpec {
    for context in spec.additional_contexts.values_mut() {
        let service = context.strip_prefix(SERVICE_CONTEXT);
        let image = service.and_then(|name| {
            let found = application.services.iter().find(|(other, _)| other.as_str() == name);
            found.map(|(_, service)| service.template.first().spec.image.clone())
        });
        if let Some(image) = image {
            *context = format!("docker-image://{image}");
        }
    }
    spec
}

/// Rewrites references to the cluster's own registry to their cluster names. For example, `10.0.0.1:7600/web:v1`
/// becomes `web:v1`, so nodes do not try to pull it from a server.
///
/// # Errors
/// Fails if no server responds.
pub async fn localize_references(client: &Client, application: &mut Application) -> Result<(), ApiError> {
    let has_port = |image: &str| image.split('/').next().is_some_and(|registry| registry.contains(':'));
    let has_registry_port = {
        let mut containers = application.services.values().flat_map(ServiceSpec::containers);
        containers.any(|container| has_port(&container.image))
    };
    if !has_registry_port {
        return Ok(());
    }
    let status = client
        .call(Idempotency::Idempotent, |mut cluster| async move {
            cluster.cluster_status(Empty {}).await
        })
        .await?;
    let is_server = |registry: &str| status.servers.iter().any(|server| server.address == registry);
    for container in application.services.values_mut().flat_map(ServiceSpec::containers_mut) {
        let image = &mut container.image;
        let Ok(reference) = image.parse::<ImageReference>() else {
            continue;
        };
        let localized = reference.clone().strip_cluster_registry(is_server);
        if localized != reference {
            *image = localized.familiar();
        }
    }
    Ok(())
}

/// Fetches the images available in the cluster.
///
/// # Errors
/// Fails if no server responds.
pub async fn cluster_images(client: &Client) -> Result<ClusterImages, ApiError> {
    let digests = available(client).await?;
    let tags = tags(client).await?.into_iter();
    let present = tags.filter(|(_, tag)| digests.contains(&tag.digest));
    Ok(ClusterImages {
        references: present.map(|(reference, tag)| (reference, tag.updated_at)).collect(),
        digests,
        now: System.now(),
    })
}

/// Returns the digests of the images stored on at least one node.
async fn available(client: &Client) -> Result<BTreeSet<String>, ApiError> {
    let images = client.images().await?.0.into_iter();
    let present = images.filter(|image| !image.nodes.is_empty());
    Ok(present.map(|image| image.digest).collect())
}

/// Returns the tag records by reference.
async fn tags(client: &Client) -> Result<BTreeMap<String, TagRecord>, ApiError> {
    let tags = client.images().await?.1.into_iter();
    Ok(tags.map(|tag| (tag.reference.clone(), tag)).collect())
}

/// Runs the builds and pulls sequentially. A reference to the digest of a pulled index is replaced by one to the pulled image,
/// because nodes report only that to the cluster.
///
/// # Errors
/// Stops at the first step that fails.
pub async fn run(global: &Global, client: &Client, application: &mut Application, steps: Vec<Step>) -> Outcome {
    for step in steps {
        let reference: ImageReference = step.image.parse().map_err(|error: gantry_model::ImageRefError| {
            ApiError::new(ErrorCode::Invalid, &step.image, error.to_string())
        })?;
        output::note(&step.line(true));
        let digests = match step.act {
            StepAction::Build(spec) => build_one(global, step.image, *spec).await?,
            StepAction::Pull { platform, only_missing } => {
                let engine = Engine::open(global, None).await?;
                let request = PullImageRequest {
                    registry_auth: registry_auth(&step.image).await,
                    reference: without_pinned_tag(&reference),
                    platform,
                    plain_http: false,
                    all_tags: false,
                    only_missing,
                };
                let reply = pull_one(global, &engine, request, false).await?;
                if let Some(pulled) = reply.images.first().filter(|_| step.is_new) {
                    repin(application, &reference, &pulled.digest);
                }
                reply.images.into_iter().map(|image| image.digest).collect()
            }
        };
        wait_until_reported(client, &reference, &digests).await?;
    }
    Ok(())
}

/// Drops the tag of `NAME:TAG@DIGEST`. Pulling with it would move the node's tag, which requires a cluster-wide role.
fn without_pinned_tag(reference: &ImageReference) -> String {
    match reference.digest() {
        Some(digest) => format!("{}@{digest}", reference.familiar_repository()),
        None => reference.familiar(),
    }
}

/// Replaces the digest of `reference`, if it has one, in all containers.
fn repin(application: &mut Application, reference: &ImageReference, digest: &str) {
    for container in application.services.values_mut().flat_map(ServiceSpec::containers_mut) {
        if let Some((name, _)) = container.image.split_once('@')
            && container
                .image
                .parse::<ImageReference>()
                .is_ok_and(|own| own == *reference)
        {
            container.image = format!("{name}@{digest}");
        }
    }
}

/// Builds one image and returns its digests, one per platform.
async fn build_one(global: &Global, image: String, spec: BuildSpec) -> Result<Vec<String>, Failure> {
    let mut tags = vec![image];
    tags.extend(spec.tags.iter().cloned());
    let job = BuildJob {
        spec,
        tags,
        annotations: BTreeMap::new(),
        push: false,
        node: None,
        progress: Mode::Auto,
        target: Target::Image,
    };
    let result = build::build(global, job).await?;
    Ok(result.map(|result| result.images).unwrap_or_default())
}

/// Waits until the reference resolves to one of `digests`. Nodes report new images asynchronously, and until then the
/// reference resolves to the old image.
async fn wait_until_reported(client: &Client, reference: &ImageReference, digests: &[String]) -> Result<(), ApiError> {
    let requested = reference.to_string();
    let poll = async {
        loop {
            let is_updated = tags(client)
                .await?
                .get(&requested)
                .is_some_and(|tag| digests.contains(&tag.digest));
            if is_updated || reference.digest().is_some() {
                return Ok::<(), ApiError>(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    // After the timeout, apply reports the missing image.
    tokio::time::timeout(REPORT_TIMEOUT, poll).await.unwrap_or(Ok(()))
}

impl Step {
    /// Returns whether the image is missing from the cluster, so that nothing that uses it can be planned yet.
    pub const fn adds_new_image(&self) -> bool {
        self.is_new
    }

    /// Describes the step, for example `build shop-web for web (not in the cluster)`.
    pub fn line(&self, is_in_progress: bool) -> String {
        let verb = match (&self.act, is_in_progress) {
            (StepAction::Build(_), true) => "building",
            (StepAction::Build(_), false) => "build",
            (StepAction::Pull { .. }, true) => "pulling",
            (StepAction::Pull { .. }, false) => "pull",
        };
        let services: Vec<&str> = self.services.iter().map(Name::as_str).collect();
        format!("{verb} {} for {} ({})", self.image, services.join(", "), self.reason)
    }

    /// Returns the step as JSON.
    pub fn json(&self) -> Value {
        let action = match self.act {
            StepAction::Build(_) => "build",
            StepAction::Pull { .. } => "pull",
        };
        json!({ "action": action, "image": self.image, "services": self.services, "reason": self.reason })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(manifest: &str) -> (Application, BTreeMap<Name, ImageSource>) {
        let source = gantry_compose::Source {
            name: "compose.yaml".to_string(),
            text: manifest.to_string(),
        };
        let options = gantry_compose::Options {
            base_dir: "/srv/shop".into(),
            ..gantry_compose::Options::default()
        };
        let loaded = gantry_compose::load(&[source], &options, &gantry_compose::MemoryFiles::default());
        (loaded.application.expect("a valid manifest"), loaded.images)
    }

    fn planned(manifest: &str, cluster_images: &[&str], args: ImageArgs) -> Result<Vec<String>, ApiError> {
        let (application, sources) = load(manifest);
        let now = Timestamp(DurationMs::secs(13 * 3600).0);
        let cluster_images = ClusterImages {
            references: cluster_images
                .iter()
                .map(|name| (name.to_string(), Timestamp(0)))
                .collect(),
            digests: BTreeSet::new(),
            now,
        };
        let steps = plan(&application, &sources, &cluster_images, args)?;
        Ok(steps.iter().map(|step| step.line(false)).collect())
    }

    const MANIFEST: &str = "\
services:
  api: {build: ., image: 'api:1'}
  copy: {image: 'redis:7'}
  db: {image: 'postgres:17', pull_policy: always}
  fixed: {image: 'tool:1', pull_policy: never}
  redis: {image: 'redis:7'}
  web: {build: {context: web, additional_contexts: {base: 'service:worker'}}}
  worker: {build: worker, pull_policy: build}
";

    #[test]
    fn missing_images_are_built_or_pulled() {
        let lines = planned(MANIFEST, &[], ImageArgs::default()).expect("no cycle");
        let expected = [
            "build api:1 for api (not in the cluster)",
            "pull redis:7 for copy, redis (not in the cluster)",
            "pull postgres:17 for db (pull_policy: always)",
            "build shop-worker for worker (pull_policy: build)",
            "build shop-web for web (not in the cluster)",
        ];
        assert_eq!(lines, expected);
        let all = [
            "docker.io/library/api:1",
            "docker.io/library/redis:7",
            "docker.io/library/postgres:17",
            "docker.io/library/shop-web:latest",
            "docker.io/library/shop-worker:latest",
        ];
        let lines = planned(MANIFEST, &all, ImageArgs::default()).expect("no cycle");
        assert_eq!(lines, [expected[2], expected[3]]);
    }

    #[test]
    fn confined_application_builds_into_its_namespace_and_moves_no_tag() {
        let manifest = "\
services:
  api: {build: ., image: 'ghcr.io/acme/api:1'}
  db: {image: 'postgres:17', pull_policy: always}
  web: {build: web}
  worker: {image: 'ghcr.io/acme/api:1'}
";
        let (mut application, mut sources) = load(manifest);
        let (known, mut args) = (ClusterImages::default(), ImageArgs::default());
        let warnings = confine_to_namespace(&mut application, &mut sources, &known, &mut args);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        let steps = plan(&application, &sources, &known, args).expect("no cycle");
        let lines: Vec<String> = steps.iter().map(|step| step.line(false)).collect();
        let expected = [
            "build gantry.local/shop/acme/api:1 for api (not in the cluster)",
            "pull postgres:17 for db (not in the cluster)",
            "build gantry.local/shop/shop-web:latest for web (not in the cluster)",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn pinned_image_is_pulled_without_its_tag() {
        let pulled = |image: &str| without_pinned_tag(&image.parse().expect("a reference"));
        let digest = format!("sha256:{}", "a".repeat(64));
        assert_eq!(
            pulled(&format!("localhost:5000/db:17@{digest}")),
            format!("localhost:5000/db@{digest}")
        );
        assert_eq!(pulled("postgres:17"), "postgres:17");
    }

    #[test]
    fn index_digest_is_replaced_by_the_pulled_image() {
        let [index, image] = ["a", "b"].map(|digit| format!("sha256:{}", digit.repeat(64)));
        let manifest = format!("services:\n  a: {{image: 'db:17@{index}'}}\n  b: {{image: 'db:17'}}\n");
        let (mut application, _) = load(&manifest);
        for pulled in [format!("db:17@{index}"), "db:17".to_string()] {
            repin(&mut application, &pulled.parse().expect("a reference"), &image);
        }
        let images: Vec<&str> = application
            .services
            .values()
            .map(|spec| spec.template.containers[0].spec.image.as_str())
            .collect();
        assert_eq!(images, [format!("db:17@{image}").as_str(), "db:17"]);
    }

    #[test]
    fn build_flags_force_or_forbid_building() {
        let manifest = "services: {a: {build: ., image: 'a:1'}}";
        let cluster_images = ["docker.io/library/a:1"];
        let forced = ImageArgs {
            build: true,
            ..ImageArgs::default()
        };
        assert_eq!(
            planned(manifest, &cluster_images, forced).expect("no cycle"),
            ["build a:1 for a (--build)"]
        );
        let forbidden = ImageArgs {
            no_build: true,
            ..ImageArgs::default()
        };
        let lines = planned(manifest, &[], forbidden).expect("no cycle");
        assert_eq!(lines, ["pull a:1 for a (not in the cluster)"]);
    }

    #[test]
    fn images_are_pulled_again_on_schedule_or_on_demand() {
        let manifest = "\
services:
  a: {image: 'a:1', pull_policy: every_12h}
  b: {image: 'b:1', pull_policy: daily}
  c: {image: 'c:1'}
  d: {build: ., image: 'd:1', pull_policy: build}
";
        let cluster_images = ["a", "b", "c", "d"].map(|name| format!("docker.io/library/{name}:1"));
        let cluster_images: Vec<&str> = cluster_images.iter().map(String::as_str).collect();
        let build = "build d:1 for d (pull_policy: build)".to_string();
        let lines = planned(manifest, &cluster_images, ImageArgs::default()).expect("no cycle");
        assert_eq!(lines, ["pull a:1 for a (pull_policy interval elapsed)", &build]);
        for (pull, pulled) in [
            (PullPolicy::Always, &["a", "b", "c"][..]),
            (PullPolicy::Missing, &[]),
            (PullPolicy::Never, &[]),
        ] {
            let args = ImageArgs {
                pull: Some(pull),
                ..ImageArgs::default()
            };
            let expected = pulled
                .iter()
                .map(|name| format!("pull {name}:1 for {name} (--pull always)"));
            let expected: Vec<String> = expected.chain([build.clone()]).collect();
            assert_eq!(
                planned(manifest, &cluster_images, args).expect("no cycle"),
                expected,
                "{pull:?}"
            );
        }
    }

    #[test]
    fn build_cycles_are_rejected() {
        let manifest = "\
services:
  a: {build: {context: ., additional_contexts: {x: 'service:b'}}}
  b: {build: {context: ., additional_contexts: {x: 'service:a'}}}
";
        let problem = planned(manifest, &[], ImageArgs::default()).expect_err("a cycle");
        assert!(problem.object.contains("a, b"), "{problem:?}");
    }
}
