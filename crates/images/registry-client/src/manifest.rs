//! Manifests fetched from registries: their kind, their references, and platform selection in an index.

use bytes::Bytes;
use gantry_image_spec::{Descriptor, INDEX_DOCKER, INDEX_OCI, MANIFEST_DOCKER, MANIFEST_OCI, Platform};
use gantry_model::object::ManifestKind;
use gantry_model::{ApiError, Digest, ImageReference};
use serde::Deserialize;

use crate::error::Cause;
use crate::transport::sanitize;
use crate::verify;

/// Docker schema 1, which is never requested and is recognized only to reject it with a clear error.
const SCHEMA_1: &str = "application/vnd.docker.distribution.manifest.v1";

/// The accepted manifest types, in order of preference.
pub(crate) const ACCEPT: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.v2+json";

/// A manifest whose digest has been verified.
#[derive(Debug, Clone)]
pub struct FetchedManifest {
    /// The digest of `bytes`.
    pub digest: Digest,
    /// The media type declared by the document or the registry.
    pub media_type: String,
    /// Whether this is an image or an index. An artifact counts as an image.
    pub kind: ManifestKind,
    /// The bytes as received.
    pub bytes: Bytes,
}

impl FetchedManifest {
    /// Parses the manifest that another process has fetched for `reference`.
    ///
    /// # Errors
    /// Fails if the bytes are not a manifest, or the reference is pinned to another digest.
    pub fn verify(reference: &ImageReference, bytes: Bytes) -> Result<Self, ApiError> {
        let parse = || -> Result<Self, Cause> {
            if let Some(pinned) = reference.digest() {
                verify::check(&bytes, pinned)?;
            }
            let document = ManifestDocument::parse(&bytes)?;
            Ok(Self {
                digest: verify::digest_of(&bytes),
                media_type: document.media_type(""),
                kind: document.kind()?,
                bytes: bytes.clone(),
            })
        };
        parse().map_err(|cause| ApiError::unavailable(format!("image {reference}"), cause.to_string()))
    }

    /// Returns whether `digest` is that of this manifest, or of one that it lists.
    #[must_use]
    pub fn covers(&self, digest: Digest) -> bool {
        let entries = ManifestDocument::parse(&self.bytes)
            .ok()
            .and_then(|document| document.manifests);
        self.digest == digest || entries.iter().flatten().any(|entry| entry.digest == digest)
    }

    /// Returns the platforms of the images that an index lists.
    #[must_use]
    pub fn platforms(&self) -> Vec<Platform> {
        let document = ManifestDocument::parse(&self.bytes).ok();
        let entries = document.and_then(|document| document.manifests).into_iter().flatten();
        entries
            .filter(Entry::is_image)
            .filter_map(|entry| entry.platform)
            .collect()
    }

    /// Selects the entry of an index that a pull for `platform` would use. Returns its digest and its kind.
    ///
    /// # Errors
    /// Fails if no entry matches.
    pub fn select(&self, platform: &Platform) -> Result<(Digest, ManifestKind), ApiError> {
        let failed = |cause: Cause| ApiError::not_found(format!("image index {}", self.digest), cause.to_string());
        let document = ManifestDocument::parse(&self.bytes).map_err(failed)?;
        let entries = document.manifests.unwrap_or_default();
        let entry = choose(platform, &entries).map_err(failed)?;
        let kind = match entry.media_type.as_str() {
            INDEX_OCI | INDEX_DOCKER => ManifestKind::Index,
            _ => ManifestKind::Image,
        };
        Ok((entry.digest, kind))
    }
}

/// The fields of a manifest or index that are needed to follow its references.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ManifestDocument {
    #[serde(default)]
    schema_version: u32,
    #[serde(default)]
    media_type: Option<String>,
    #[serde(default)]
    pub(crate) config: Option<Entry>,
    #[serde(default)]
    pub(crate) layers: Option<Vec<Entry>>,
    #[serde(default)]
    pub(crate) manifests: Option<Vec<Entry>>,
}

/// A descriptor.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Entry {
    #[serde(default)]
    pub(crate) media_type: String,
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    #[serde(default)]
    pub(crate) platform: Option<Platform>,
    #[serde(default)]
    pub(crate) artifact_type: Option<String>,
}

impl Entry {
    pub(crate) fn descriptor(&self) -> Descriptor {
        Descriptor::new(self.media_type.clone(), self.digest, self.size)
    }
}

impl ManifestDocument {
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, Cause> {
        let parts: Self = serde_json::from_slice(bytes)
            .map_err(|error| Cause::malformed(format!("manifest: {}", sanitize(&error.to_string()))))?;
        if parts.schema_version == 1
            || parts
                .media_type
                .as_deref()
                .is_some_and(|kind| kind.starts_with(SCHEMA_1))
        {
            return Err(Cause::malformed(
                "Docker schema 1 is no longer supported; push the image again with Docker 1.10 or later",
            ));
        }
        Ok(parts)
    }

    /// Determines the kind from the fields, because an OCI manifest need not declare its media type.
    pub(crate) fn kind(&self) -> Result<ManifestKind, Cause> {
        match (&self.manifests, &self.layers, &self.config) {
            (Some(_), None, None) => Ok(ManifestKind::Index),
            (None, _, Some(_)) => Ok(ManifestKind::Image),
            _ => Err(Cause::malformed("neither an image manifest nor an index")),
        }
    }

    /// Returns the media type to push the manifest with.
    pub(crate) fn media_type(&self, content_type: &str) -> String {
        if let Some(declared) = self.media_type.as_deref().filter(|declared| !declared.is_empty()) {
            return declared.to_string();
        }
        match content_type {
            MANIFEST_OCI | INDEX_OCI | MANIFEST_DOCKER | INDEX_DOCKER => content_type.to_string(),
            _ if self.manifests.is_some() => INDEX_OCI.to_string(),
            _ => MANIFEST_OCI.to_string(),
        }
    }

    /// Returns the config and the layers.
    pub(crate) fn blobs(&self) -> impl Iterator<Item = &Entry> {
        self.config.iter().chain(self.layers.iter().flatten())
    }
}

/// Selects the index entry that best matches a platform, ignoring attestations and artifacts.
pub(crate) fn choose<'a>(wanted: &Platform, entries: &'a [Entry]) -> Result<&'a Entry, Cause> {
    let images = entries.iter().filter(|entry| entry.is_image());
    let mut candidates: Vec<_> = images.filter_map(|entry| Some((rank(wanted, entry)?, entry))).collect();
    candidates.sort_by_key(|(rank, _)| *rank);
    candidates
        .first()
        .map(|(_, entry)| *entry)
        .ok_or_else(|| Cause::NoPlatform {
            wanted: wanted.to_string(),
            available: available(entries),
        })
}

/// Ranks how well an entry matches; 0 is best. 32-bit ARM also runs images for older variants. An entry without a
/// platform ranks last.
fn rank(wanted: &Platform, entry: &Entry) -> Option<u8> {
    const LAST: u8 = 100;
    let Some(found) = &entry.platform else {
        return Some(LAST);
    };
    if found.os != wanted.os || found.architecture != wanted.architecture {
        return None;
    }
    match (wanted.variant.as_deref(), found.variant.as_deref()) {
        (wanted, found) if wanted == found => Some(0),
        // The only variant of 64-bit ARM in use, and the baseline of amd64.
        (None, Some("v8" | "v1")) | (Some("v8" | "v1"), None) => Some(1),
        (variant, found) if wanted.architecture == "arm" => {
            let variant = arm_version(variant)?;
            let found = arm_version(found)?;
            variant.checked_sub(found).map(|older| older.saturating_add(2))
        }
        (None, None | Some(_)) => Some(LAST - 1),
        (Some(_), _) => None,
    }
}

/// Parses a 32-bit ARM variant. Like containerd, defaults to v7.
fn arm_version(variant: Option<&str>) -> Option<u8> {
    variant.unwrap_or("v7").strip_prefix('v')?.parse().ok()
}

impl Entry {
    fn is_image(&self) -> bool {
        let unknown = |platform: &Platform| platform.os == "unknown" || platform.architecture == "unknown";
        self.artifact_type.is_none() && !self.platform.as_ref().is_some_and(unknown)
    }
}

fn available(entries: &[Entry]) -> String {
    let images = entries.iter().filter(|entry| entry.is_image());
    let mut platforms: Vec<_> = images
        .filter_map(|entry| Some(entry.platform.as_ref()?.to_string()))
        .collect();
    platforms.sort();
    platforms.dedup();
    if platforms.is_empty() {
        "none".to_string()
    } else {
        sanitize(&platforms.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(platforms: &[&str]) -> Vec<Entry> {
        let entry = |(at, text): (usize, &&str)| Entry {
            media_type: MANIFEST_OCI.to_string(),
            digest: Digest::from_bytes([u8::try_from(at).expect("index fits in u8"); 32]),
            size: 1,
            platform: (!text.is_empty()).then(|| Platform::parse(text)),
            artifact_type: None,
        };
        platforms.iter().enumerate().map(entry).collect()
    }

    fn chosen(wanted: &str, platforms: &[&str]) -> Option<String> {
        let entries = index(platforms);
        let wanted: Platform = wanted.parse().expect(wanted);
        let found = choose(&wanted, &entries).ok()?.digest;
        let at = entries.iter().position(|entry| entry.digest == found)?;
        Some(platforms[at].to_string())
    }

    #[test]
    fn best_matching_platform_is_chosen() {
        for (wanted, platforms, expected) in [
            (
                "linux/amd64",
                vec!["unknown/unknown", "linux/arm64/v8", "linux/amd64"],
                Some("linux/amd64"),
            ),
            (
                "linux/arm64",
                vec!["linux/amd64", "linux/arm64/v8"],
                Some("linux/arm64/v8"),
            ),
            (
                "linux/aarch64/v8",
                vec!["linux/amd64", "linux/arm64"],
                Some("linux/arm64"),
            ),
            (
                "linux/arm/v7",
                vec!["linux/arm/v5", "linux/arm/v6", "linux/arm/v8"],
                Some("linux/arm/v6"),
            ),
            ("linux/arm/v6", vec!["linux/arm/v7"], None),
            (
                "linux/amd64",
                vec!["linux/amd64/v3", "linux/amd64"],
                Some("linux/amd64"),
            ),
            ("linux/amd64", vec!["windows/amd64"], None),
            ("linux/amd64", vec!["", "windows/amd64"], Some("")),
            ("linux/s390x", vec!["unknown/unknown"], None),
        ] {
            assert_eq!(
                chosen(wanted, &platforms).as_deref(),
                expected,
                "{wanted} of {platforms:?}"
            );
        }
    }

    #[test]
    fn missing_platform_error_lists_available_ones() {
        let entries = index(&["linux/arm64/v8", "linux/amd64", "unknown/unknown"]);
        let wanted = Platform::parse("linux/riscv64");
        let error = choose(&wanted, &entries).expect_err("no matching platform").to_string();
        assert_eq!(
            error,
            "no image for linux/riscv64; available: linux/amd64, linux/arm64/v8"
        );
    }

    #[test]
    fn a_relayed_index_must_have_the_pinned_digest() {
        let member = Digest::from_bytes([7; 32]);
        let platform = r#""platform":{"os":"linux","architecture":"arm64"}"#;
        let index = format!(r#"{{"schemaVersion":2,"manifests":[{{"digest":"{member}","size":1,{platform}}}]}}"#);
        let verify_as = |digest: Digest| {
            let reference: ImageReference = format!("web@{digest}").parse().expect("a valid reference");
            FetchedManifest::verify(&reference, Bytes::from(index.clone()))
        };
        let verified = verify_as(verify::digest_of(index.as_bytes())).expect("the digest matches");
        let selected = verified.select(&Platform::parse("linux/arm64"));
        assert_eq!(selected, Ok((member, ManifestKind::Image)));
        assert!(verified.select(&Platform::parse("linux/amd64")).is_err());
        assert!(verified.covers(member) && !verified.covers(Digest::from_bytes([8; 32])));
        assert!(verify_as(member).is_err());
    }

    #[test]
    fn manifest_kinds_are_distinguished() {
        let digest = Digest::from_bytes([7; 32]);
        let descriptor = format!(r#"{{"mediaType":"x","digest":"{digest}","size":1}}"#);
        let kind = |text: String| ManifestDocument::parse(text.as_bytes()).and_then(|parts| parts.kind());
        let image = format!(r#"{{"schemaVersion":2,"config":{descriptor},"layers":[]}}"#);
        assert!(matches!(kind(image), Ok(ManifestKind::Image)));
        let several = format!(r#"{{"schemaVersion":2,"manifests":[{descriptor}]}}"#);
        assert!(matches!(kind(several), Ok(ManifestKind::Index)));
        let old = kind(r#"{"schemaVersion":1,"fsLayers":[]}"#.into())
            .expect_err("schema 1")
            .to_string();
        assert!(old.contains("schema 1"), "{old}");
        // CVE-2021-41190: an ambiguous document that different readers interpret differently.
        let both = format!(r#"{{"schemaVersion":2,"config":{descriptor},"layers":[],"manifests":[]}}"#);
        assert!(kind(both).is_err());
        assert!(kind("<html>".into()).is_err());
    }
}
