//! Request routing: maps a path and method to an operation.

use axum::http::Method;
use gantry_model::Digest;
use gantry_model::object::RegistryAction;

use crate::backend::{ManifestTarget, Repository};
use crate::{Code, RegistryError};

/// The resource that a request addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Resource {
    /// The registry itself.
    Base,
    /// The token service.
    Token,
    /// All repositories.
    Catalog,
    /// The tags of a repository.
    Tags(Repository),
    /// A manifest.
    Manifest(Repository, ManifestTarget),
    /// The referrers of a manifest.
    Referrers(Repository, Digest),
    /// A blob.
    Blob(Repository, Digest),
    /// New uploads.
    Uploads(Repository),
    /// One upload.
    Upload(Repository, String),
}

impl Resource {
    /// Parses a path below `/v2`.
    pub(crate) fn parse(path: &str) -> Result<Self, RegistryError> {
        let path = path.strip_prefix("/v2").unwrap_or(path);
        let path = path.strip_prefix('/').unwrap_or(path);
        match path {
            "" => return Ok(Self::Base),
            "token" => return Ok(Self::Token),
            "_catalog" => return Ok(Self::Catalog),
            _ => {}
        }
        let unknown = || RegistryError::new(Code::Unsupported, format!("unsupported operation /v2/{path}"));
        if let Some(name) = path.strip_suffix("/tags/list") {
            return Repository::parse(name).map(Self::Tags);
        }
        let trimmed = path.strip_suffix('/').unwrap_or(path);
        if let Some(name) = trimmed.strip_suffix("/blobs/uploads") {
            return Repository::parse(name).map(Self::Uploads);
        }
        // Only the path above may end with a slash.
        let split = path.rsplit_once('/').filter(|(_, last)| !last.is_empty());
        let (rest, last) = split.ok_or_else(unknown)?;
        if let Some(name) = rest.strip_suffix("/blobs/uploads") {
            return Ok(Self::Upload(Repository::parse(name)?, last.to_string()));
        }
        if let Some(name) = rest.strip_suffix("/blobs") {
            return Ok(Self::Blob(Repository::parse(name)?, digest(last)?));
        }
        if let Some(name) = rest.strip_suffix("/referrers") {
            return Ok(Self::Referrers(Repository::parse(name)?, digest(last)?));
        }
        let name = rest.strip_suffix("/manifests").ok_or_else(unknown)?;
        Ok(Self::Manifest(Repository::parse(name)?, target(last)?))
    }

    /// Returns the repository and the action that must be permitted on it, or `None` if any authenticated caller may
    /// proceed.
    pub(crate) fn required_access(&self, method: &Method) -> Option<(&Repository, RegistryAction)> {
        let by_method = match *method {
            Method::GET | Method::HEAD => RegistryAction::Pull,
            Method::DELETE => RegistryAction::Delete,
            _ => RegistryAction::Push,
        };
        match self {
            Self::Base | Self::Token | Self::Catalog => None,
            Self::Tags(repository) | Self::Referrers(repository, _) => Some((repository, RegistryAction::Pull)),
            Self::Manifest(repository, _) | Self::Blob(repository, _) => Some((repository, by_method)),
            Self::Uploads(repository) | Self::Upload(repository, _) => Some((repository, RegistryAction::Push)),
        }
    }
}

/// Parses a digest. Only SHA-256 is supported.
pub(crate) fn digest(text: &str) -> Result<Digest, RegistryError> {
    text.parse()
        .map_err(|error| RegistryError::new(Code::DigestInvalid, format!("{error}")))
}

fn target(text: &str) -> Result<ManifestTarget, RegistryError> {
    if text.contains(':') {
        return digest(text).map(ManifestTarget::Digest);
    }
    // A tag is valid if a reference containing it is.
    let is_tag = format!("x:{text}").parse::<gantry_model::ImageReference>().is_ok();
    if !is_tag {
        // No manifest can have this name, so report it as unknown.
        return Err(RegistryError::new(
            Code::ManifestUnknown,
            format!("invalid tag '{text}'"),
        ));
    }
    Ok(ManifestTarget::Tag(text.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHA: &str = "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

    fn repository(name: &str) -> Repository {
        Repository::parse(name).expect(name)
    }

    #[test]
    fn paths_map_to_resources() {
        let sha = SHA.parse().expect("a digest");
        let web = || repository("web");
        let deep = || repository("ghcr.io/a/manifests/b");
        for (path, resource) in [
            ("/v2", Resource::Base),
            ("/v2/", Resource::Base),
            ("/v2/token", Resource::Token),
            ("/v2/_catalog", Resource::Catalog),
            ("/v2/web/tags/list", Resource::Tags(web())),
            (
                "/v2/web/manifests/v1",
                Resource::Manifest(web(), ManifestTarget::Tag("v1".into())),
            ),
            (
                &format!("/v2/ghcr.io/a/manifests/b/manifests/{SHA}"),
                Resource::Manifest(deep(), ManifestTarget::Digest(sha)),
            ),
            (&format!("/v2/web/referrers/{SHA}"), Resource::Referrers(web(), sha)),
            (&format!("/v2/web/blobs/{SHA}"), Resource::Blob(web(), sha)),
            ("/v2/web/blobs/uploads/", Resource::Uploads(web())),
            ("/v2/web/blobs/uploads", Resource::Uploads(web())),
            ("/v2/web/blobs/uploads/a.b", Resource::Upload(web(), "a.b".into())),
        ] {
            assert_eq!(Resource::parse(path), Ok(resource), "{path}");
        }
    }

    #[test]
    fn invalid_paths_have_specific_error_codes() {
        for (path, code) in [
            ("/v2/web", Code::Unsupported),
            ("/v2/web/x/y", Code::Unsupported),
            ("/v2/web/manifests/uploads/", Code::Unsupported),
            (&format!("/v2/web/blobs/{SHA}/"), Code::Unsupported),
            ("/v2/Web/tags/list", Code::NameInvalid),
            ("/v2/a..b/tags/list", Code::NameInvalid),
            ("/v2/web:1/tags/list", Code::NameInvalid),
            ("/v2/web/blobs/sha256:00", Code::DigestInvalid),
            ("/v2/web/manifests/sha512:00", Code::DigestInvalid),
            ("/v2/web/manifests/.a", Code::ManifestUnknown),
        ] {
            assert_eq!(Resource::parse(path).expect_err(path).code, code, "{path}");
        }
    }

    #[test]
    fn repository_names_are_normalized_like_image_names() {
        assert_eq!(repository("web").name, "docker.io/library/web");
        assert_eq!(repository("library/web").familiar, "web");
        assert_eq!(repository("ghcr.io/a/b").name, "ghcr.io/a/b");
    }
}
