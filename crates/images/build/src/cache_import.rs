//! Imports a build cache (`--cache-from`) from images with an annotation that maps steps to
//! layers.
//!
//! Step keys depend only on content, so they are identical on all machines that start from the same base.
//! **Invariant:** an imported entry enters the local cache only for a key that this build computed itself, and only if
//! the layer matches the digest in its image.

use std::collections::{BTreeMap, BTreeSet};

use gantry_dockerfile::{Budget, Key};
use gantry_image_store::{GcNode, Lease, Selector};
use gantry_model::build::{BuildEvent, BuildRequest, CACHE_ANNOTATION, cache_context};
use gantry_model::spec::BuildCache;
use gantry_model::{Digest, ImageReference, Timestamp};
use serde::{Deserialize, Serialize};

use crate::allowance::Allowance;
use crate::builder::Builder;
use crate::cache::{CacheRecord, description_of};
use crate::cancel::Cancel;
use crate::client::CacheRequest;
use crate::error::{BuildError, Result};
use crate::layout::{Layout, LayoutAccess};

/// A cache entry as stored in the annotation.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AnnotationEntry {
    pub(crate) key: Digest,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) linked: Option<Digest>,
    pub(crate) chain: Digest,
    pub(crate) size: u64,
    pub(crate) description: String,
    pub(crate) created_at: Timestamp,
}

/// Imported cache entries, each with the image that contains its layer.
#[derive(Debug, Default)]
pub(crate) struct ImportedCache {
    pub(crate) steps: BTreeMap<Key, (Digest, CacheRecord)>,
    /// Entries of linked steps, by parent-independent key.
    pub(crate) linked: BTreeMap<Key, (Digest, CacheRecord)>,
    /// Separate from the build's budget, since an oversized cache is only a warning.
    budget: Budget,
}

impl ImportedCache {
    /// Imports the requested caches. An unavailable cache is only a warning, since the first build has none.
    pub(crate) fn of(
        builder: &Builder,
        request: &BuildRequest,
        access: &LayoutAccess<'_>,
        allowance: &Allowance,
    ) -> Result<Self> {
        let mut imported = Self {
            budget: allowance.budget(),
            ..Self::default()
        };
        for target in parsed(&request.spec.cache_from)? {
            allowance.cancel().check()?;
            let (name, result) = match &target {
                BuildCache::Inline => continue,
                BuildCache::Registry { reference, .. } => {
                    let reference = parse_reference(reference)?;
                    let result = imported.import_registry(builder, request, &reference, access.lease);
                    (reference.familiar(), result)
                }
                BuildCache::Local { dir, .. } => (
                    dir.clone(),
                    imported.import_dir(builder, access, allowance.cancel(), dir),
                ),
            };
            if let Err(error) = result {
                access.client.event(BuildEvent::Warning {
                    rule: String::new(),
                    message: format!("failed to import cache from {name}: {error}"),
                    line: 0,
                });
            }
        }
        Ok(imported)
    }

    fn import_registry(
        &mut self,
        builder: &Builder,
        request: &BuildRequest,
        reference: &ImageReference,
        lease: &Lease,
    ) -> Result<()> {
        let config = &builder.config;
        let was_present = config.store.target(reference).is_some();
        let wanted = CacheRequest {
            reference,
            auth: &request.registry_auth,
            is_local: request.is_local,
        };
        let images = config.images.cache(&wanted)?;
        for image in &images {
            lease.retain(GcNode::Manifest(*image))?;
            self.add(builder, *image)?;
        }
        if !was_present && config.store.target(reference).is_some() {
            // A cache image is never run. Untagged, it stays until disk space is needed.
            let held: BTreeSet<Digest> = images.into_iter().collect();
            config.store.remove(&Selector::Reference(reference.clone()), &held)?;
        }
        Ok(())
    }

    /// Imports a cache from a client directory. Its images stay untagged until disk space is needed.
    fn import_dir(&mut self, builder: &Builder, access: &LayoutAccess<'_>, cancel: &Cancel, dir: &str) -> Result<()> {
        let layout = Layout::open(access, &cache_context(dir))?;
        for listed in layout.manifests()? {
            layout.import(listed.digest, None)?;
            for image in builder.config.store.images_below(listed.digest) {
                cancel.check()?;
                self.add(builder, image)?;
            }
        }
        Ok(())
    }

    fn add(&mut self, builder: &Builder, image: Digest) -> Result<()> {
        let (manifest, _) = builder.config.store.manifest(image)?;
        let text = manifest
            .annotations
            .get(CACHE_ANNOTATION)
            .and_then(|value| value.as_str());
        self.budget.charge_copy(&text)?;
        // An image from another builder or version contributes no entries.
        let shared: Vec<AnnotationEntry> = text
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default();
        let now = builder.config.env.now();
        for step in shared {
            let record = CacheRecord {
                chain: step.chain,
                size: step.size,
                description: description_of(&step.description),
                created_at: step.created_at,
                used_at: now,
            };
            if let Some(own) = step.linked {
                self.linked.insert(Key(own), (image, record.clone()));
            }
            self.steps.insert(Key(step.key), (image, record));
        }
        Ok(())
    }
}

pub(crate) fn parsed(targets: &[String]) -> Result<Vec<BuildCache>> {
    let targets = targets.iter().map(|target| target.parse::<BuildCache>());
    let targets: std::result::Result<Vec<_>, _> = targets.collect();
    targets.map_err(|error| BuildError::rejected(error.to_string(), "correct --cache-from or --cache-to"))
}

pub(crate) fn parse_reference(reference: &str) -> Result<ImageReference> {
    let parsed = reference.parse::<ImageReference>();
    parsed.map_err(|error| BuildError::rejected(error.to_string(), "use type=registry,ref=REGISTRY/NAME:TAG"))
}
