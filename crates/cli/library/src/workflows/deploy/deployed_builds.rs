//! Keeps the build that a service runs when a user whose builds have another tag deploys it.
//!
//! **Invariant:** only a service that already uses the other tag keeps it. No tag moves, and no build gets that image as its base.
//! Out of scope: denying host access to an editor's image, which admission does.
//!
//! # Example
//!
//! An admin has deployed `shop-web`, and an editor then `gantry.local/shop/shop-web`. The admin's next `up` keeps the editor's tag,
//! unless it has `--build`, or `shop-web` has been built again since.

use std::collections::{BTreeMap, BTreeSet};

use gantry_apply::pulls::{ClusterImages, images};
use gantry_client::Client;
use gantry_compose::ImageSource;
use gantry_model::container::PullPolicy;
use gantry_model::object::{Service, TagRecord};
use gantry_model::resource::image_namespace;
use gantry_model::spec::{Application, ServiceSpec};
use gantry_model::{ApiError, ImageReference, Name};

use super::ensure_images::{ImageArgs, in_namespace};
use crate::output;

/// Gives the services of a planned application the builds that they keep. Returns whether there are any.
pub(super) async fn keep(
    client: &Client,
    application: &mut Application,
    sources: &BTreeMap<Name, ImageSource>,
    known: &ClusterImages,
    args: ImageArgs,
) -> Result<bool, ApiError> {
    let built = built_if_missing(application, sources, args);
    if built.is_empty() {
        return Ok(false);
    }
    let mut has_kept = false;
    for service in client.services(application.namespace.as_str()).await? {
        let Some(spec) = application.services.get_mut(&service.name) else {
            continue;
        };
        for own in &built {
            let Some(other) = other_build(&service, own).filter(|other| spec.uses_image(own) && known.has(other))
            else {
                continue;
            };
            let (_, tags) = client.images().await?;
            if !is_built_since_deployment(&service, &known.cluster_name(own), &tags) {
                let object = service.object();
                output::note(&format!(
                    "{object} keeps the deployed build {other}; to deploy your own, pass --build"
                ));
                rename(spec, own, other);
                has_kept = true;
            }
        }
    }
    Ok(has_kept)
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
    let Ok(reference) = image.parse::<ImageReference>() else {
        return false;
    };
    let reference = reference.to_string();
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
