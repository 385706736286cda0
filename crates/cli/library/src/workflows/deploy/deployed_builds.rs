//! Keeps the build that a service runs when a user whose builds have another tag deploys it, or another project has moved its tag.
//! It also finds the builds that were rolled back.
//!
//! **Invariant:** only a service that already uses the other tag keeps it. No tag moves, and no build gets that image as its base.
//! Out of scope: denying host access to an editor's image, which admission does.
//!
//! # Example
//!
//! An admin has deployed `shop-web`, and an editor then `gantry.local/shop/shop-web`. The admin's next `up` keeps the editor's tag,
//! unless it has `--build`, or `shop-web` has been built again since.
//!
//! The projects `prod` and `stage` both build `acme/app`. After a build of `stage`, the next `up` of `prod` keeps the digest that it runs.

use std::collections::{BTreeMap, BTreeSet};

use gantry_apply::pulls::{ClusterImages, images};
use gantry_client::{Client, Engine};
use gantry_compose::ImageSource;
use gantry_model::container::PullPolicy;
use gantry_model::object::{ImageRecord, RolloutKind, Service, TagRecord};
use gantry_model::resource::image_namespace;
use gantry_model::spec::{Application, ServiceSpec};
use gantry_model::{ApiError, ImageReference, Name};
use gantry_proto::Convert;
use gantry_proto::api::ImageRequest;
use serde_json::Value;

use super::ensure_images::{ImageArgs, LABEL_BUILT_AS, LABEL_BUILT_BY, Step, in_namespace, is_shareable};
use crate::output;

const CHOICES: &str = "to build again, pass --build; to deploy the image that has the tag, pass --no-build";

/// Gives the services of a planned application the builds that they keep. Returns whether any has another tag.
pub(super) async fn keep(
    client: &Client,
    application: &mut Application,
    sources: &BTreeMap<Name, ImageSource>,
    steps: &[Step],
    known: &ClusterImages,
    args: ImageArgs,
) -> Result<bool, ApiError> {
    let built = built_if_missing(application, sources, args);
    if built.is_empty() {
        return Ok(false);
    }
    let mut has_kept = false;
    let services = client.services(application.namespace.as_str()).await?;
    for service in &services {
        let Some(spec) = application.services.get_mut(&service.name) else {
            continue;
        };
        for own in &built {
            let Some(other) = other_build(service, own).filter(|other| spec.uses_image(own) && known.has(other)) else {
                continue;
            };
            let (_, tags) = client.images().await?;
            if !is_built_since_deployment(service, &known.cluster_name(own), &tags) {
                let object = service.object();
                output::note(&format!(
                    "{object} keeps the deployed build {other}; to deploy your own, pass --build"
                ));
                rename(spec, own, other);
                has_kept = true;
            }
        }
    }
    // `--no-build` asks for the cluster's image, which is how a tested build is promoted.
    for image in built.iter().filter(|_| !args.no_build) {
        if is_shareable(image, application) && steps.iter().all(|step| step.image() != image) {
            keep_own_digests(client, application, &services, image, known).await?;
        }
    }
    Ok(has_kept)
}

/// Returns the images whose tags still name the build that a rollback has undone. They are built again, because a user who has
/// repaired the sources would otherwise deploy that build once more.
pub(super) async fn rolled_back(
    client: &Client,
    application: &Application,
    sources: &BTreeMap<Name, ImageSource>,
    known: &ClusterImages,
    args: ImageArgs,
) -> Result<BTreeSet<String>, ApiError> {
    let built = built_if_missing(application, sources, args);
    let mut undone = BTreeSet::new();
    if built.is_empty() || args.no_build {
        return Ok(undone);
    }
    let project = application.namespace.as_str();
    let mut services = client.services(project).await?;
    services.retain(|service| {
        service
            .rollout
            .as_deref()
            .is_some_and(|rollout| rollout.kind == RolloutKind::Rollback)
    });
    if services.is_empty() {
        return Ok(undone);
    }
    let (records, tags) = client.images().await?;
    for image in built {
        let tag = canonical(&known.cluster_name(&image));
        let Some(tagged) = tagged_image(&tag, &records, &tags) else {
            continue;
        };
        let has_left = |service: &Service| {
            runs_other_digest(service, &image, &tagged.digest) && !is_built_since_deployment(service, &tag, &tags)
        };
        if !services.iter().any(has_left) {
            continue;
        }
        // The build of another project, or one that a user has pushed, may not come from these sources.
        if !is_shareable(&image, application)
            || building_project(client, tagged, &tag)
                .await
                .is_ok_and(|builder| builder.as_deref() == Some(project))
        {
            undone.insert(image);
        }
    }
    Ok(undone)
}

/// Returns whether a service uses `image`, but not the build with this digest.
fn runs_other_digest(service: &Service, image: &str, digest: &str) -> bool {
    let mut images = service.spec.images();
    images.any(|(used, pinned)| used == image && pinned.as_deref().is_some_and(|pinned| pinned != digest))
}

/// Pins `image` to the digests that the project's services run, if its tag now names the build of another project.
async fn keep_own_digests(
    client: &Client,
    application: &mut Application,
    services: &[Service],
    image: &str,
    known: &ClusterImages,
) -> Result<(), ApiError> {
    let deployed = deployed_digests(services, image, known);
    let (records, tags) = client.images().await?;
    let tag = canonical(&known.cluster_name(image));
    let Some(tagged) = tagged_image(&tag, &records, &tags) else {
        return Ok(());
    };
    let project = application.namespace.as_str();
    // A service that is new to the image gets the build of its project too.
    let Some(first) = deployed.values().next() else {
        // Nothing that runs is at stake, so a user who cannot inspect images may go on.
        if let Ok(Some(other)) = building_project(client, tagged, &tag).await
            && other != project
        {
            output::warn(&format!(
                "project {project} gets the build of {image} from project {other}; to build its own, pass --build"
            ));
        }
        return Ok(());
    };
    if deployed.values().all(|digest| *digest == tagged.digest) {
        return Ok(());
    }
    let builder = building_project(client, tagged, &tag).await.map_err(|error| {
        let reason = format!("failed to find out which project has built it: {}", error.reason);
        ApiError::new(error.code, format!("image {image}"), reason).hint(CHOICES)
    })?;
    let Some(other) = builder.filter(|other| other != project) else {
        return Ok(());
    };
    output::warn(&format!(
        "project {project} keeps the build of {image} that it runs, because project {other} has moved that tag; {CHOICES}"
    ));
    for (name, spec) in &mut application.services {
        for (_, digest) in spec.images_mut().filter(|(used, _)| used.as_str() == image) {
            *digest = Some(deployed.get(name).unwrap_or(first).to_string());
        }
    }
    Ok(())
}

/// Returns the digest of `image` that each service runs, if a node still has it.
fn deployed_digests<'a>(services: &'a [Service], image: &str, known: &ClusterImages) -> BTreeMap<&'a Name, &'a str> {
    let mut digests = BTreeMap::new();
    for service in services {
        let pinned = service.spec.images().find(|(used, _)| used.as_str() == image);
        if let Some((_, Some(digest))) = pinned
            && known.digests.contains(digest)
        {
            digests.insert(&service.name, digest.as_str());
        }
    }
    digests
}

/// Returns a reference in the form of the cluster's tags. An invalid one matches none of them.
fn canonical(image: &str) -> String {
    let reference = image.parse::<ImageReference>();
    reference.map_or_else(|_| image.to_string(), |reference| reference.to_string())
}

fn tagged_image<'a>(reference: &str, records: &'a [ImageRecord], tags: &[TagRecord]) -> Option<&'a ImageRecord> {
    let tag = tags.iter().find(|tag| tag.reference == reference)?;
    records.iter().find(|record| record.digest == tag.digest)
}

/// Returns the project that has built an image under this tag; `None` if a user has given it the tag, as with `gantry build` or a push.
async fn building_project(client: &Client, image: &ImageRecord, tag: &str) -> Result<Option<String>, ApiError> {
    let mut failure = ApiError::not_found("image", "no node has it");
    for node in &image.nodes {
        let request = ImageRequest {
            image: image.digest.clone(),
        };
        match Engine::relayed(client).await?.on(*node).inspect_image(request).await {
            Ok(reply) => {
                let details = Value::from_proto(reply.details)?;
                let labels = &details["Config"]["Labels"];
                let has_built_tag = labels[LABEL_BUILT_AS]
                    .as_str()
                    .is_some_and(|name| canonical(name) == tag);
                let project = labels[LABEL_BUILT_BY].as_str().filter(|_| has_built_tag);
                return Ok(project.map(str::to_string));
            }
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Returns the images that have a `build` section, and that the user has asked neither to build nor to pull again.
fn built_if_missing(
    application: &Application,
    sources: &BTreeMap<Name, ImageSource>,
    args: ImageArgs,
) -> BTreeSet<String> {
    let mut built = BTreeSet::new();
    for (name, source) in sources {
        let is_forced = args.build || source.policy == PullPolicy::Build;
        let is_reused = matches!(
            args.pull.unwrap_or(source.policy),
            PullPolicy::Missing | PullPolicy::Never
        );
        if source.build.is_some() && is_reused && !is_forced {
            built.extend(
                images(application, name, source)
                    .first()
                    .map(|(image, _)| (*image).to_string()),
            );
        }
    }
    built
}

/// Returns the build that a service runs in place of `own`: the private tag of a shared one, or the reverse.
fn other_build<'a>(service: &'a Service, own: &str) -> Option<&'a str> {
    if service.deleting || service.spec.uses_image(own) {
        return None;
    }
    let namespace = &service.namespace;
    let (image, _) = service.spec.image_pull.images.iter().find(|(image, options)| {
        options.policy == PullPolicy::Build
            && image_namespace(image).is_some() != image_namespace(own).is_some()
            && in_namespace(image, namespace) == in_namespace(own, namespace)
    })?;
    Some(image.as_str())
}

/// Returns whether the tag of `image` has moved since the service's last rollout began, as after `compose build`.
fn is_built_since_deployment(service: &Service, image: &str, tags: &[TagRecord]) -> bool {
    let deployed_at = service
        .rollout
        .as_deref()
        .map_or(service.created_at, |rollout| rollout.started_at);
    let reference = canonical(image);
    tags.iter()
        .any(|tag| tag.reference == reference && tag.updated_at > deployed_at)
}

/// Makes a spec use the build `other` instead of `own`.
fn rename(spec: &mut ServiceSpec, own: &str, other: &str) {
    for (image, _) in spec.images_mut().filter(|(image, _)| image.as_str() == own) {
        *image = other.to_string();
    }
    let mut options = spec.image_pull.images.remove(own).unwrap_or_default();
    options.policy = PullPolicy::Build;
    spec.image_pull.images.insert(other.to_string(), options);
}

#[cfg(test)]
mod tests {
    use gantry_model::{ServiceId, Timestamp};
    use serde_json::{from_value, json};

    use super::*;

    const SHARED: &str = "shop-web";
    const PRIVATE: &str = "gantry.local/shop/shop-web:latest";

    fn running(image: &str) -> Service {
        let spec = json!({
            "mode": { "replicated": { "replicas": 1 } },
            "template": { "containers": [{ "name": "main", "spec": { "image": image } }] },
            "image_pull": { "images": { image: { "policy": "build" } } },
        });
        let service = json!({
            "id": ServiceId(1), "namespace": "shop", "name": "web", "revision": 1, "created_at": 5, "updated_at": 9, "spec": spec,
        });
        from_value(service).expect("a service")
    }

    #[test]
    fn admin_and_editor_keep_each_others_build() {
        for (own, other) in [(SHARED, PRIVATE), (PRIVATE, SHARED)] {
            let deployed = running(other);
            assert_eq!(other_build(&deployed, own), Some(other));
            let mut spec = ServiceSpec::clone(&running(own).spec);
            rename(&mut spec, own, other);
            assert_eq!(spec, *deployed.spec);
        }
        for image in [
            SHARED,
            "gantry.local/blog/shop-web:latest",
            "gantry.local/shop/shop-web:v1",
        ] {
            assert_eq!(other_build(&running(image), SHARED), None);
        }
    }

    #[test]
    fn only_a_later_build_replaces_the_deployed_one() {
        for (built_at, replaces) in [(4, false), (6, true)] {
            let tag = TagRecord {
                reference: "docker.io/library/shop-web:latest".to_string(),
                digest: String::new(),
                updated_at: Timestamp(built_at),
                pushed: false,
            };
            assert_eq!(is_built_since_deployment(&running(PRIVATE), SHARED, &[tag]), replaces);
        }
    }
}
