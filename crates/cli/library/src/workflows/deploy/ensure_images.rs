//! Builds the images that an application needs before it is applied, and specifies how the cluster pulls the others.
//!
//! **Invariant:** all builds are planned up front from the cluster's images, so `plan` shows exactly what `apply` does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use gantry_apply::pulls::{ClusterImages, Pulls, images, name_secrets, registries_to_pull_from, secret_name};
use gantry_auth::{resource, verb};
use gantry_client::Client;
use gantry_compose::ImageSource;
use gantry_model::container::PullPolicy;
use gantry_model::resource::{Kind, NAMESPACE_IMAGE_PREFIX, image_namespace};
use gantry_model::spec::{Application, BuildSpec, DataSpec, ServiceSpec};
use gantry_model::{ApiError, Bytes64, ImageReference, Name};
use gantry_proto::api::Empty;
use gantry_registry_client::DockerConfig;
use serde_json::{Value, json};

use crate::args::{Global, pull_policy};
use crate::failure::{Failure, Outcome};
use crate::output;
use crate::output::progress::Mode;
use crate::workflows::build::sink::Target;
use crate::workflows::build::{self, BuildJob, Detail};

/// Prefix of a build context that refers to another service's image.
const SERVICE_CONTEXT: &str = "service:";

/// The labels of an image whose tag other projects may share: the project that has built it, and the name that it had there.
pub(super) const LABEL_BUILT_BY: &str = "gantry.built-by";
pub(super) const LABEL_BUILT_AS: &str = "gantry.built-as";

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
    /// Send your registry logins to the cluster, as secrets that the namespace's editors can read
    #[arg(long)]
    pub with_registry_auth: bool,
}

impl ImageArgs {
    /// Returns the name of each option, and whether it is given.
    pub const fn given(&self) -> [(&'static str, bool); 4] {
        [
            ("--build", self.build),
            ("--no-build", self.no_build),
            ("--pull", self.pull.is_some()),
            ("--with-registry-auth", self.with_registry_auth),
        ]
    }
}

/// The build of one image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The services that use the image.
    services: Vec<Name>,
    image: String,
    /// The name of the image in the cluster.
    tag: String,
    spec: BuildSpec,
    secret_files: Vec<String>,
    reason: &'static str,
    /// Whether the cluster has no image with this name yet.
    is_new: bool,
}

/// Plans the builds for an application, given the cluster's images, and sets the pull options of its services.
///
/// # Errors
/// Fails if builds depend on each other in a cycle, or on a service that does not exist.
pub fn plan(
    application: &mut Application,
    sources: &BTreeMap<Name, ImageSource>,
    cluster_images: &ClusterImages,
    args: ImageArgs,
) -> Result<Vec<Step>, ApiError> {
    let mut steps: Vec<Step> = Vec::new();
    let mut options = Pulls::default();
    for name in in_build_order(sources)? {
        let Some(source) = sources.get(name) else { continue };
        for (image, source) in images(application, name, source) {
            let is_new = !cluster_images.has(image);
            let (policy, reason) = decide(image, &source, cluster_images, args);
            if let (Some(reason), Some(mut spec)) = (reason, source.build) {
                if is_shareable(image, application) {
                    spec.labels
                        .insert(LABEL_BUILT_BY.to_string(), application.namespace.to_string());
                    spec.labels
                        .insert(LABEL_BUILT_AS.to_string(), cluster_images.cluster_name(image));
                }
                let step = Step {
                    services: vec![name.clone()],
                    image: image.to_string(),
                    tag: cluster_images.cluster_name(image),
                    spec: with_images(spec, application),
                    secret_files: source.secret_files,
                    reason,
                    is_new,
                };
                add(&mut steps, step);
            }
            options.add(image, policy, source.platform);
        }
    }
    options.store(application);
    Ok(steps)
}

/// Returns whether other projects may build an image under the same name. The default name and the private ones include the project.
pub(super) fn is_shareable(image: &str, application: &Application) -> bool {
    let mut services = application.services.keys();
    image_namespace(image).is_none() && !services.any(|service| image == format!("{}-{service}", application.namespace))
}

/// Makes the services name the secret of each registry that the cluster may pull from, if the manifest or the namespace
/// has one. With `--with-registry-auth`, the user's login becomes that secret, unless the manifest defines it. Returns a
/// note for each login.
///
/// # Errors
/// Fails if no server responds.
pub async fn add_credentials(
    client: &Client,
    application: &mut Application,
    cluster_images: &ClusterImages,
    args: ImageArgs,
) -> Result<Vec<String>, ApiError> {
    let mut notes = Vec::new();
    if let Some(config) = DockerConfig::for_user().filter(|_| args.with_registry_auth) {
        let specs = application.services.values();
        let registries: BTreeSet<String> = specs
            .flat_map(|spec| registries_to_pull_from(spec, cluster_images))
            .collect();
        for registry in registries {
            if let Some(name) = secret_name(&registry)
                && !application.secrets.contains_key(&name)
                && let Ok(Some(auth)) = config.credential(&registry).await
            {
                notes.push(format!(
                    "storing your login for {registry} as secret {}/{name}, which the namespace's editors can use",
                    application.namespace
                ));
                let secret = DataSpec {
                    content: Some(Bytes64(auth.to_pull_secret(&registry))),
                    shared_name: None,
                    labels: BTreeMap::new(),
                };
                application.secrets.insert(name, secret);
            }
        }
    }
    name_secrets(client, application, cluster_images).await?;
    Ok(notes)
}

/// Gives the images of an application the names that they have in this cluster, and returns the cluster's images.
///
/// # Errors
/// Fails if no server responds.
pub async fn localize(
    client: &Client,
    application: &mut Application,
    sources: &mut BTreeMap<Name, ImageSource>,
    args: ImageArgs,
) -> Result<ClusterImages, ApiError> {
    let mut known = cluster_images(client).await?;
    known.registries = cluster_registries(client, application).await?;
    let has_builds = sources.values().any(|source| source.build.is_some());
    if !client.is_allowed(verb::UPDATE, resource::IMAGES).await?
        || (has_builds && owns_its_builds(client, &application.namespace).await?)
    {
        confine_to_namespace(application, sources, &known, args);
    }
    Ok(known)
}

/// Returns whether a namespace is isolated or a preview. Its builds must then belong to it, also if an administrator starts them.
async fn owns_its_builds(client: &Client, namespace: &Name) -> Result<bool, ApiError> {
    match client.get_resource(Kind::Namespace, "", namespace.as_str()).await {
        Ok(stored) => {
            Ok(stored.is_some_and(|(resource, _)| resource.isolation().is_some() || resource.expiry().is_some()))
        }
        // A custom role need not allow reading namespaces.
        Err(error) if error.code == gantry_model::ErrorCode::Denied => Ok(false),
        Err(error) => Err(error),
    }
}

/// Drops the builds that `application` does not need, after services were removed from it.
pub fn retain_needed(steps: &mut Vec<Step>, application: &Application) {
    let images = application.services.values().flat_map(ServiceSpec::images);
    let mut needed: BTreeSet<String> = images.map(|(image, _)| image.clone()).collect();
    for step in steps.iter().rev() {
        if needed.contains(&step.image) {
            let contexts = step.spec.additional_contexts.values();
            let bases = contexts.filter_map(|context| context.strip_prefix("docker-image://"));
            needed.extend(bases.map(str::to_string));
        }
    }
    steps.retain(|step| needed.contains(&step.image));
}

/// Adapts an application to a user who cannot move shared tags: built images get names in its namespace.
fn confine_to_namespace(
    application: &mut Application,
    sources: &mut BTreeMap<Name, ImageSource>,
    cluster_images: &ClusterImages,
    args: ImageArgs,
) {
    let namespace = application.namespace.clone();
    let mut renamed = BTreeMap::new();
    for (name, source) in sources {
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
        if !args.no_build || cluster_images.has(&own) {
            renamed.insert(image, own);
        }
    }
    for (image, _) in application.services.values_mut().flat_map(ServiceSpec::images_mut) {
        if let Some(own) = renamed.get(image.as_str()) {
            image.clone_from(own);
        }
    }
}

/// Returns the name of an image in a namespace. An invalid reference is left for the build to report.
pub(super) fn in_namespace(image: &str, namespace: &Name) -> String {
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

/// Adds a step, or adds its service to an existing step for the same build.
fn add(steps: &mut Vec<Step>, new: Step) {
    match steps
        .iter_mut()
        .find(|step| step.image == new.image && step.spec == new.spec)
    {
        Some(step) => step.services.extend(new.services),
        None => steps.push(new),
    }
}

/// Chooses between build and pull like `docker compose up`: a build takes the place of a pull. Returns the policy for the
/// cluster, and the reason to build now.
fn decide(
    image: &str,
    source: &ImageSource,
    cluster_images: &ClusterImages,
    args: ImageArgs,
) -> (PullPolicy, Option<&'static str>) {
    let policy = match args.pull {
        // An image that is always built is never pulled.
        _ if source.policy == PullPolicy::Build => PullPolicy::Build,
        Some(policy) => policy,
        None => source.policy,
    };
    if source.build.is_none() || args.no_build {
        return (policy, None);
    }
    let is_new = !cluster_images.has(image);
    // No other registry has the images of a namespace or of the cluster's registry.
    let is_pullable = image_namespace(image).is_none() && cluster_images.cluster_name(image) == image;
    let reason = match policy {
        _ if args.build => Some("--build"),
        PullPolicy::Build => Some("pull_policy: build"),
        PullPolicy::Always if is_pullable => return (policy, None),
        PullPolicy::Every(_) if is_pullable && !is_new => return (policy, None),
        _ if cluster_images.rolled_back.contains(image) => Some("its last build was rolled back"),
        PullPolicy::Missing | PullPolicy::Never | PullPolicy::Always | PullPolicy::Every(_) => {
            is_new.then_some("not in the cluster")
        }
    };
    (PullPolicy::Build, reason)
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
            return Err(ApiError::invalid(format!("services {}", left.join(", ")), reason)
                .hint("make additional_contexts refer to services in the manifest, without cycles"));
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

/// Returns the addresses of the cluster's own registry, unless no image of the application can name one.
///
/// # Errors
/// Fails if no server responds.
async fn cluster_registries(client: &Client, application: &Application) -> Result<BTreeSet<String>, ApiError> {
    let has_port = |image: &str| image.split('/').next().is_some_and(|registry| registry.contains(':'));
    let has_registry_port = {
        let mut containers = application.services.values().flat_map(ServiceSpec::containers);
        containers.any(|container| has_port(&container.image))
    };
    if !has_registry_port {
        return Ok(BTreeSet::new());
    }
    let status = client.cluster().cluster_status(&Empty {}).await?;
    Ok(status.servers.into_iter().map(|server| server.address).collect())
}

/// Fetches the images available in the cluster.
///
/// # Errors
/// Fails if no server responds.
pub async fn cluster_images(client: &Client) -> Result<ClusterImages, ApiError> {
    let (images, tags) = client.images().await?;
    Ok(ClusterImages::new(images, tags))
}

/// Runs the builds sequentially.
///
/// # Errors
/// Stops at the first build that fails.
pub async fn run(global: &Global, client: &Client, steps: Vec<Step>, progress: Detail) -> Outcome {
    for step in steps {
        let reference: ImageReference = step
            .tag
            .parse()
            .map_err(|error: gantry_model::ImageRefError| ApiError::invalid(&step.image, error.to_string()))?;
        if !matches!(progress, Detail::Steps(Mode::Quiet | Mode::Rawjson)) {
            output::note(&step.line(true));
        }
        let digests = build_one(global, step, progress).await?;
        wait_until_reported(client, &reference, &digests).await?;
    }
    Ok(())
}

/// Builds one image and returns its digests, one per platform.
async fn build_one(global: &Global, step: Step, progress: Detail) -> Result<Vec<String>, Failure> {
    let mut tags = vec![step.image];
    tags.extend(step.spec.tags.iter().cloned());
    let job = BuildJob {
        spec: step.spec,
        secret_files: step.secret_files,
        tags,
        annotations: BTreeMap::new(),
        push: false,
        node: None,
        progress,
        target: Target::Image,
        result_files: Vec::new(),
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
            let (_, tags) = client.images().await?;
            let is_updated = tags
                .iter()
                .any(|tag| tag.reference == requested && digests.contains(&tag.digest));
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

    /// Returns the name of the image, as the services have it.
    pub fn image(&self) -> &str {
        &self.image
    }

    /// Returns what is built.
    pub const fn spec(&self) -> &BuildSpec {
        &self.spec
    }

    /// Describes the step, for example `build shop-web for web (not in the cluster)`.
    pub fn line(&self, is_in_progress: bool) -> String {
        let verb = if is_in_progress { "building" } else { "build" };
        let services: Vec<&str> = self.services.iter().map(Name::as_str).collect();
        format!("{verb} {} for {} ({})", self.image, services.join(", "), self.reason)
    }

    /// Returns the step as JSON.
    pub fn json(&self) -> Value {
        json!({ "action": "build", "image": self.image, "services": self.services, "reason": self.reason })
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

    /// Returns the builds, followed by the pull policies that differ from the default.
    fn planned(manifest: &str, cluster_images: &[&str], args: ImageArgs) -> Result<Vec<String>, ApiError> {
        let (mut application, sources) = load(manifest);
        let cluster_images = ClusterImages {
            references: cluster_images
                .iter()
                .map(|name| format!("docker.io/library/{name}"))
                .collect(),
            ..ClusterImages::default()
        };
        let steps = plan(&mut application, &sources, &cluster_images, args)?;
        let options = application.services.values().flat_map(|spec| &spec.image_pull.images);
        let options = options.filter(|(_, image_options)| image_options.policy != PullPolicy::Build);
        let policies = options.map(|(image, image_options)| format!("{image}: {:?}", image_options.policy));
        Ok(steps.iter().map(|step| step.line(false)).chain(policies).collect())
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
    fn missing_images_are_built_and_the_others_left_to_the_cluster() {
        let lines = planned(MANIFEST, &[], ImageArgs::default()).expect("no cycle");
        let expected = [
            "build api:1 for api (not in the cluster)",
            "build shop-worker for worker (pull_policy: build)",
            "build shop-web for web (not in the cluster)",
            "postgres:17: Always",
            "tool:1: Never",
        ];
        assert_eq!(lines, expected);
        let all = ["api:1", "shop-web:latest", "shop-worker:latest"];
        let lines = planned(MANIFEST, &all, ImageArgs::default()).expect("no cycle");
        assert_eq!(lines, [expected[1], expected[3], expected[4]]);
    }

    #[test]
    fn confined_application_builds_into_its_namespace() {
        let manifest = "\
services:
  api: {build: ., image: 'ghcr.io/acme/api:1', pull_policy: always}
  web: {build: web}
  worker: {image: 'ghcr.io/acme/api:1'}
";
        let (mut application, mut sources) = load(manifest);
        let known = ClusterImages::default();
        let args = ImageArgs::default();
        confine_to_namespace(&mut application, &mut sources, &known, args);
        let steps = plan(&mut application, &sources, &known, args).expect("no cycle");
        let lines: Vec<String> = steps.iter().map(|step| step.line(false)).collect();
        let expected = [
            "build gantry.local/shop/acme/api:1 for api (not in the cluster)",
            "build gantry.local/shop/shop-web:latest for web (not in the cluster)",
        ];
        assert_eq!(lines, expected);
        let mut specs = application.services.values();
        assert!(specs.all(|spec| registries_to_pull_from(spec, &known).is_empty()));
    }

    #[test]
    fn flags_override_the_manifest() {
        let manifest = "services: {a: {build: ., image: 'a:1'}, b: {image: 'b:1', pull_policy: never}}";
        let lines = |known: &[&str], build, no_build, pull| {
            let args = ImageArgs {
                build,
                no_build,
                pull,
                with_registry_auth: false,
            };
            planned(manifest, known, args).expect("no cycle")
        };
        let always = Some(PullPolicy::Always);
        assert_eq!(
            lines(&["a:1"], true, false, always),
            ["build a:1 for a (--build)", "b:1: Always"]
        );
        assert_eq!(lines(&["a:1"], false, false, always), ["a:1: Always", "b:1: Always"]);
        assert_eq!(lines(&[], false, true, None), ["b:1: Never"]);
    }

    #[test]
    fn build_cycles_are_rejected() {
        let manifest = "\
services:
  a: {build: {context: ., additional_contexts: {x: 'service:b'}}}
  b: {build: {context: ., additional_contexts: {x: 'service:a'}}}
";
        let error = planned(manifest, &[], ImageArgs::default()).expect_err("a cycle");
        assert!(error.object.contains("a, b"), "{error:?}");
    }
}
