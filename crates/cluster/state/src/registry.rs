//! State queries for the built-in registry.

use std::collections::BTreeSet;

use gantry_model::object::{ImageRecord, RegistryToken, RepositoryManifest, TagRecord, UploadedBlob};
use gantry_model::{Digest, TokenId};

use crate::index::ReferenceKind;
use crate::{Key, Object, RegistryKey, RegistryObject, State, Table};

/// Maximum nesting depth of image indexes.
const INDEX_DEPTH_MAX: usize = 4;

impl State {
    /// The tags of a repository (normalised, without a tag), in order.
    pub fn tags_of<'a>(&'a self, repository: &str) -> impl Iterator<Item = &'a TagRecord> {
        let prefix = format!("{repository}:");
        let from = Key::Tag(prefix.clone());
        self.objects
            .range(from..)
            .map_while(move |(key, stored)| match (key, stored.object.as_ref()) {
                (Key::Tag(reference), Object::Tag(tag)) if reference.starts_with(&prefix) => Some(tag),
                _ => None,
            })
    }

    /// Digests of the images that services run, in order.
    pub fn images_of_services(&self) -> impl Iterator<Item = &String> {
        self.indexes.service_images.keys()
    }

    /// Digests of the images that retained revisions and releases reference, in order.
    pub fn images_of_revisions(&self) -> impl Iterator<Item = &String> {
        self.indexes.revision_images.keys()
    }

    /// Returns whether a service, a revision or a release names this manifest as `NAME@DIGEST`.
    #[must_use]
    pub fn has_pinned_reference(&self, digest: Digest) -> bool {
        self.indexes.pinned_references.contains_key(&digest)
    }

    /// Images and artifacts that have this blob as their configuration or a layer.
    pub fn images_with_blob(&self, blob: Digest) -> impl Iterator<Item = &ImageRecord> {
        self.referencing(blob, ReferenceKind::Blob)
    }

    /// Indexes that list a manifest.
    pub fn indexes_with(&self, manifest: Digest) -> impl Iterator<Item = &ImageRecord> {
        self.referencing(manifest, ReferenceKind::Child)
    }

    /// Returns the manifests that the indexes among `roots` list, directly or indirectly.
    ///
    /// Use this instead of following [`Self::indexes_with`] upwards: any node can report thousands of indexes that list an image and each
    /// other, and a search from the roots never visits them.
    #[must_use]
    pub fn members_of(&self, roots: impl IntoIterator<Item = impl AsRef<str>>) -> BTreeSet<Digest> {
        let mut members = BTreeSet::new();
        let mut level: Vec<&ImageRecord> = roots.into_iter().filter_map(|root| self.image(root.as_ref())).collect();
        for _ in 0..INDEX_DEPTH_MAX {
            for index in std::mem::take(&mut level) {
                for member in &index.manifest.manifests {
                    if members.insert(*member) {
                        level.extend(self.image(&member.to_string()));
                    }
                }
            }
        }
        members
    }

    /// Manifests whose `subject` is this manifest.
    pub fn referrers_of(&self, manifest: Digest) -> impl Iterator<Item = &ImageRecord> {
        self.referencing(manifest, ReferenceKind::Subject)
    }

    fn referencing(&self, digest: Digest, kind: ReferenceKind) -> impl Iterator<Item = &ImageRecord> {
        self.indexes
            .referencing(digest, kind)
            .filter_map(|manifest| self.image(&manifest.to_string()))
    }

    fn registry(&self, key: RegistryKey) -> Option<&RegistryObject> {
        self.get(&Key::Registry(key))?.object.as_registry()
    }

    /// All registry objects.
    pub fn registry_objects(&self) -> impl Iterator<Item = &RegistryObject> {
        self.table(Table::Registry)
            .filter_map(|stored| stored.object.as_registry())
    }

    /// The manifests that were pushed by digest, in order of repository.
    pub fn registry_manifests(&self) -> impl Iterator<Item = &RepositoryManifest> {
        self.registry_objects().filter_map(|object| match object {
            RegistryObject::Manifest(manifest) => Some(manifest),
            RegistryObject::Blob(_) | RegistryObject::Token(_) => None,
        })
    }

    /// A manifest of a repository that was pushed by digest.
    #[must_use]
    pub fn registry_manifest(&self, repository: &str, digest: Digest) -> Option<&RepositoryManifest> {
        match self.registry(RegistryKey::Manifest(repository.to_string(), digest))? {
            RegistryObject::Manifest(manifest) => Some(manifest),
            RegistryObject::Blob(_) | RegistryObject::Token(_) => None,
        }
    }

    /// An uploaded blob that may not yet be referenced by a manifest.
    #[must_use]
    pub fn uploaded_blob(&self, digest: Digest) -> Option<&UploadedBlob> {
        match self.registry(RegistryKey::Blob(digest))? {
            RegistryObject::Blob(blob) => Some(blob),
            RegistryObject::Manifest(_) | RegistryObject::Token(_) => None,
        }
    }

    /// All uploaded blobs.
    pub fn uploaded_blobs(&self) -> impl Iterator<Item = &UploadedBlob> {
        self.registry_objects().filter_map(|object| match object {
            RegistryObject::Blob(blob) => Some(blob),
            RegistryObject::Manifest(_) | RegistryObject::Token(_) => None,
        })
    }

    /// A token of the registry.
    #[must_use]
    pub fn registry_token(&self, id: TokenId) -> Option<&RegistryToken> {
        match self.registry(RegistryKey::Token(id))? {
            RegistryObject::Token(token) => Some(token),
            RegistryObject::Manifest(_) | RegistryObject::Blob(_) => None,
        }
    }

    /// All tokens of the registry.
    pub fn registry_tokens(&self) -> impl Iterator<Item = &RegistryToken> {
        self.registry_objects().filter_map(|object| match object {
            RegistryObject::Token(token) => Some(token),
            RegistryObject::Manifest(_) | RegistryObject::Blob(_) => None,
        })
    }
}
