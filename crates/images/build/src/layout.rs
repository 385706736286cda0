//! OCI image layouts in client directories (OCI image specification, "Image Layout"), used for `oci-layout://` contexts
//! and `type=local` caches.
//!
//! Like a context, a layout is announced as a file list; only blobs missing from the store are requested, except in a
//! namespace's build.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::sync::Arc;

use gantry_image_store::limits::{DOCUMENT_BYTES_MAX, INDEX_DEPTH_MAX};
use gantry_image_store::{Descriptor, GcNode, Lease, ManifestInfo, Platform, Store};
use gantry_model::{Digest, ImageReference};

use crate::client::Client;
use crate::contents::Contents;
use crate::error::{BuildError, Result};
use crate::jobs::{FetchFile, JobRunner, SourceTree};
use crate::listings::Listing;
use crate::tree::describe_context;

const INDEX: &str = "index.json";
/// Annotation that holds an image's tag or full name.
const TAG: &str = "org.opencontainers.image.ref.name";
const DEFAULT_TAG: &str = "latest";
/// Maximum manifests that a namespace imports for one image, of which each rewrites the catalog: four for each of 16 platforms.
const NAMESPACE_MANIFESTS_MAX: usize = 64;

/// What a build needs to read its client's layouts.
pub(crate) struct LayoutAccess<'a> {
    pub(crate) store: &'a Store,
    pub(crate) lease: &'a Lease,
    pub(crate) client: &'a dyn Client,
    pub(crate) contents: Arc<Contents>,
}

/// An OCI image layout on the client.
pub(crate) struct Layout<'a> {
    access: &'a LayoutAccess<'a>,
    listing: Listing,
    /// Whether stored blobs must be in the layout too, because the build may not use all images of the store.
    requires_all_blobs: bool,
}

impl<'a> Layout<'a> {
    /// Opens the layout announced as the given context.
    pub(crate) fn open(access: &'a LayoutAccess<'a>, context: &str) -> Result<Self> {
        Ok(Self {
            access,
            listing: access.client.entries(context, &[])?,
            requires_all_blobs: access.contents.namespace().is_some(),
        })
    }

    /// Returns the descriptors in `index.json`.
    pub(crate) fn manifests(&self) -> Result<Vec<Descriptor>> {
        if self.fetch(INDEX)?.is_none() {
            return Err(BuildError::rejected(
                "the directory is not an OCI image layout: index.json not found",
                "create one with `gantry image save --oci` and tar, or `skopeo copy … oci:DIR`",
            ));
        }
        Ok(ManifestInfo::parse(&self.document(INDEX)?)?.manifests)
    }

    /// Finds the image or index with the given tag or digest. Defaults to the only entry, or to `latest`.
    pub(crate) fn find(&self, image: Option<&str>) -> Result<Digest> {
        let listed = self.manifests()?;
        if let (None, [only]) = (image, listed.as_slice()) {
            return Ok(only.digest);
        }
        let wanted = image.unwrap_or(DEFAULT_TAG);
        let is_wanted = |listed: &&Descriptor| tag(listed) == Some(wanted) || listed.digest.to_string() == wanted;
        let found = listed.iter().find(is_wanted).map(|found| found.digest);
        found.ok_or_else(|| {
            let tags: Vec<&str> = listed.iter().filter_map(tag).collect();
            let has = if tags.is_empty() {
                "no tags".to_string()
            } else {
                format!("the tags {}", tags.join(", "))
            };
            BuildError::rejected(
                format!("image {wanted:?} not found in the image layout, which has {has}"),
                "use oci-layout://DIR:TAG or oci-layout://DIR@DIGEST",
            )
        })
    }

    /// Imports an image into the store. For an index, imports the images that are present in the layout and match one
    /// of the platforms. Returns the manifests that the layout has supplied.
    pub(crate) fn import(&self, target: Digest, platforms: Option<&[Platform]>) -> Result<BTreeSet<Digest>> {
        let mut supplied = BTreeSet::new();
        self.import_recursive(target, platforms, INDEX_DEPTH_MAX, &mut supplied)?;
        Ok(supplied)
    }

    fn import_recursive(
        &self,
        target: Digest,
        platforms: Option<&[Platform]>,
        depth: usize,
        supplied: &mut BTreeSet<Digest>,
    ) -> Result<()> {
        supplied.insert(target);
        if self.requires_all_blobs && supplied.len() > NAMESPACE_MANIFESTS_MAX {
            return Err(BuildError::rejected(
                format!("the image in the layout has more than {NAMESPACE_MANIFESTS_MAX} manifests"),
                "copy only the platforms that the build needs into the layout",
            ));
        }
        self.access.lease.retain(GcNode::Manifest(target))?;
        let bytes = self.document(&blob_path(target))?;
        let info = ManifestInfo::parse(&bytes)?;
        for listed in &info.manifests {
            let is_wanted = depth > 0 && !supplied.contains(&listed.digest) && matches_platform(listed, platforms);
            if is_wanted && self.fetch(&blob_path(listed.digest))?.is_some() {
                self.import_recursive(listed.digest, platforms, depth - 1, supplied)?;
            }
        }
        for blob in info.blobs() {
            self.access.lease.retain(GcNode::Blob(blob.digest))?;
            if self.requires_all_blobs {
                self.check_blob(blob.digest)?;
            }
            if self.access.store.blob_size(blob.digest).is_none() {
                self.access.store.put_blob(&blob, self.file(&blob_path(blob.digest))?)?;
            }
        }
        self.access
            .store
            .put_manifest(self.access.lease, &bytes, Some(target))?;
        Ok(())
    }

    /// Checks that the layout has the content of a blob.
    fn check_blob(&self, expected: Digest) -> Result<()> {
        let found = self.require(&blob_path(expected))?;
        if found == expected {
            return Ok(());
        }
        Err(BuildError::DigestMismatch {
            what: "blob of the image layout".to_string(),
            expected: expected.to_string(),
            found,
        })
    }

    fn document(&self, path: &str) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        // Read one byte past the limit to detect oversized documents.
        let mut file = self.file(path)?.take(DOCUMENT_BYTES_MAX + 1);
        file.read_to_end(&mut bytes).map_err(BuildError::io("read", path))?;
        Ok(bytes)
    }

    fn file(&self, path: &str) -> Result<File> {
        self.access.contents.open_content(self.require(path)?)
    }

    fn require(&self, path: &str) -> Result<Digest> {
        self.fetch(path)?.ok_or_else(|| BuildError::NotFound {
            path: path.to_string(),
            location: describe_context(&self.listing.key.context),
        })
    }

    /// Returns the verified digest of a file, which the node then has, or `None` if the layout has no such file.
    fn fetch(&self, path: &str) -> Result<Option<Digest>> {
        let tree = SourceTree::Context {
            listing: self.listing.clone(),
            contents: Arc::clone(&self.access.contents),
        };
        let tree = tree.with_files()?;
        let job = FetchFile {
            tree: tree.spec,
            path: path.to_string(),
        };
        let jobs = JobRunner {
            helpers: self.access.store.helpers(),
            client: self.access.client,
        };
        jobs.run(&job, tree.grants)
    }
}

fn blob_path(digest: Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

fn matches_platform(listed: &Descriptor, platforms: Option<&[Platform]>) -> bool {
    match (&listed.platform, platforms) {
        (Some(platform), Some(wanted)) => wanted.iter().any(|wanted| platform.matches(wanted)),
        (None, _) | (_, None) => true,
    }
}

/// Returns a descriptor's tag. Some tools store the full image name in the annotation.
fn tag(listed: &Descriptor) -> Option<&str> {
    let name = listed.annotations.get(TAG)?.as_str()?;
    Some(match name.rsplit_once(':') {
        Some((_, tag)) if !tag.contains('/') => tag,
        Some(_) | None => name,
    })
}

/// Returns a digest reference for a context's unnamed image, used in the store and in messages.
pub(crate) fn reference(context: &str, target: Digest) -> ImageReference {
    let named = context.parse::<ImageReference>();
    let named = named.unwrap_or_else(|_| "oci-layout".parse().expect("valid reference"));
    named.with_digest(target)
}
