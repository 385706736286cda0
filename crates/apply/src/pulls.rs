//! Specifies how the cluster pulls the images of a Compose project: with which policy, platform and credentials.

use std::collections::{BTreeMap, BTreeSet};

use gantry_compose::ImageSource;
use gantry_model::container::PullPolicy;
use gantry_model::object::{ImageRecord, TagRecord};
use gantry_model::spec::{Application, PullOptions, ServiceSpec};
use gantry_model::{ApiError, ErrorCode, ImageReference, NAME_LENGTH_MAX, Name};

use crate::Cluster;

/// The images available in the cluster.
#[derive(Debug, Default)]
pub struct ClusterImages {
    /// The tags, in their canonical form.
    pub references: BTreeSet<String>,
    /// The digests of the images that a node has.
    pub digests: BTreeSet<String>,
    /// The addresses of the cluster's own registry, as far as they are known.
    pub registries: BTreeSet<String>,
    /// The images of a project whose tags still name a build that was rolled back, as the project names them.
    pub rolled_back: BTreeSet<String>,
}

impl ClusterImages {
    /// Selects the images that a node has, and their tags.
    pub fn new(images: Vec<ImageRecord>, tags: Vec<TagRecord>) -> Self {
        let stored = images.into_iter().filter(|image| !image.nodes.is_empty());
        let digests: BTreeSet<String> = stored.map(|image| image.digest).collect();
        let present = tags.into_iter().filter(|tag| digests.contains(&tag.digest));
        Self {
            references: present.map(|tag| tag.reference).collect(),
            digests,
            ..Self::default()
        }
    }

    /// Returns the name of an image in the cluster: `web:v1` for `SERVER/web:v1`, and any other name unchanged.
    pub fn cluster_name(&self, image: &str) -> String {
        match image.parse::<ImageReference>() {
            Ok(reference) if self.registries.contains(reference.registry()) => {
                reference.strip_cluster_registry(|_| true).familiar()
            }
            Ok(_) | Err(_) => image.to_string(),
        }
    }

    /// Returns whether a node has the image.
    pub fn has(&self, image: &str) -> bool {
        self.cluster_name(image)
            .parse::<ImageReference>()
            .is_ok_and(|image| match image.digest() {
                Some(digest) => self.digests.contains(&digest.to_string()),
                None => self.references.contains(&image.to_string()),
            })
    }
}

/// The pull options of an application's images. Services that share an image share its options, so that they run the same digest and
/// none pulls a built one.
#[derive(Debug, Default)]
pub struct Pulls(BTreeMap<String, PullOptions>);

impl Pulls {
    /// Returns the options that the manifest specifies, for an application without builds.
    pub fn of(application: &Application, sources: &BTreeMap<Name, ImageSource>) -> Self {
        let mut pulls = Self::default();
        for (name, source) in sources {
            for (image, source) in images(application, name, source) {
                pulls.add(image, source.policy, source.platform);
            }
        }
        pulls
    }

    /// Adds one use of an image.
    pub fn add(&mut self, image: &str, policy: PullPolicy, platform: Option<String>) {
        let shared = self.0.entry(image.to_string()).or_default();
        if shared.policy == PullPolicy::Missing || policy == PullPolicy::Build {
            shared.policy = policy;
        }
        if shared.platform.is_empty() {
            shared.platform = platform.unwrap_or_default();
        }
    }

    /// Gives each service the options of its images.
    pub fn store(mut self, application: &mut Application) {
        self.0.retain(|_, options| *options != PullOptions::default());
        for spec in application.services.values_mut() {
            let mut own = self.0.clone();
            own.retain(|image, _| spec.uses_image(image));
            if !own.is_empty() {
                spec.image_pull.images = own;
            }
        }
    }
}

/// Returns the images of a manifest service with their sources: its main image, and the images of its auxiliary
/// containers, which are never built. A service that shares another service's network is a co-located container of that
/// service.
pub fn images<'a>(application: &'a Application, name: &Name, source: &ImageSource) -> Vec<(&'a str, ImageSource)> {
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
        policy: match source.policy {
            PullPolicy::Build => PullPolicy::Missing,
            policy => policy,
        },
        ..source.clone()
    };
    let others = service.template.init_containers.iter();
    let others = others.map(|item| (item.spec.image.as_str(), pulled.clone()));
    std::iter::once((service.template.first().spec.image.as_str(), source.clone()))
        .chain(others)
        .collect()
}

/// Makes the services name the secret of each registry that the cluster may pull from, if the manifest or the namespace has one.
///
/// # Errors
/// Fails if no server responds.
pub async fn name_secrets(
    cluster: &dyn Cluster,
    application: &mut Application,
    cluster_images: &ClusterImages,
) -> Result<(), ApiError> {
    let pulls_nothing = application
        .services
        .values()
        .all(|spec| registries_to_pull_from(spec, cluster_images).is_empty());
    if pulls_nothing {
        return Ok(());
    }
    let stored = match cluster.secret_names(application.namespace.as_str()).await {
        // The leader keeps the references that a service already has.
        Err(error) if matches!(error.code, ErrorCode::Denied | ErrorCode::NotFound) => BTreeSet::new(),
        stored => stored?,
    };
    for spec in application.services.values_mut() {
        let registries = registries_to_pull_from(spec, cluster_images);
        let names = registries.iter().filter_map(|registry| secret_name(registry));
        let existing = names.filter(|name| application.secrets.contains_key(name) || stored.contains(name));
        spec.image_pull.secrets.extend(existing);
    }
    Ok(())
}

/// Returns the registries that the cluster may ask for the images of a service.
pub fn registries_to_pull_from(spec: &ServiceSpec, cluster_images: &ClusterImages) -> BTreeSet<String> {
    let may_pull = |image: &&String| match spec.image_pull.images.get(*image).map(|options| options.policy) {
        None | Some(PullPolicy::Missing) => spec.image_pull.follow.is_some() || !cluster_images.has(image),
        Some(PullPolicy::Always | PullPolicy::Every(_)) => true,
        Some(PullPolicy::Never | PullPolicy::Build) => false,
    };
    let images = spec.images().map(|(image, _)| image).filter(may_pull);
    let references = images.filter_map(|image| image.parse::<ImageReference>().ok());
    references.map(|reference| reference.registry().to_string()).collect()
}

/// Returns `registry-HOST`, with `_` for the characters that a name cannot have.
pub fn secret_name(registry: &str) -> Option<Name> {
    let name = format!("registry-{registry}").replace([':', '[', ']'], "_");
    name.chars().take(NAME_LENGTH_MAX).collect::<String>().parse().ok()
}
