//! An in-memory backend: a single node that never fails or loses data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use axum::http::Extensions;
use bytes::Bytes;
use futures::{StreamExt, stream};
use gantry_model::Digest;
use gantry_model::object::RegistryAction;
use gantry_registry_server::{
    Access, Allowed, Backend, ByteStream, Code, IssuedToken, Login, Manifest, ManifestTarget, Referrer, RegistryError,
    Repository, StoredManifest, UploadChunk,
};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

/// The password with full permissions.
pub const PASSWORD: &str = "all";
/// The password that can only pull `public/*`.
pub const READER: &str = "reader";

/// The chunk size of blob reads, small so that tests exercise streaming.
const CHUNK_BYTES: usize = 7;

#[derive(Debug, Default)]
struct Content {
    blobs: BTreeMap<Digest, Bytes>,
    manifests: BTreeMap<Digest, Bytes>,
    repositories: BTreeMap<String, RepositoryState>,
    uploads: BTreeMap<String, Vec<u8>>,
    tokens: BTreeMap<String, Access>,
    upload_count: usize,
}

#[derive(Debug, Default)]
struct RepositoryState {
    tags: BTreeMap<String, Digest>,
    manifests: BTreeSet<Digest>,
    blobs: BTreeSet<Digest>,
}

#[derive(Debug, Clone, Default)]
pub struct Memory(Arc<Mutex<Content>>);

pub fn digest_of(bytes: &[u8]) -> Digest {
    Digest::from_bytes(Sha256::digest(bytes).into())
}

impl Memory {
    fn content(&self) -> MutexGuard<'_, Content> {
        self.0.lock().expect("lock poisoned")
    }
}

fn descriptors(manifest: &Value) -> Vec<Digest> {
    let layers = manifest["layers"].as_array().into_iter().flatten();
    let all = std::iter::once(&manifest["config"]).chain(layers);
    all.filter_map(|descriptor| descriptor["digest"].as_str()?.parse().ok())
        .collect()
}

fn unknown(code: Code) -> RegistryError {
    RegistryError::new(code, "unknown")
}

impl Backend for Memory {
    fn certificate_access(&self, extensions: &Extensions) -> Option<Access> {
        extensions.get::<Access>().cloned()
    }

    async fn login(&self, login: Login) -> Result<Option<Access>, RegistryError> {
        Ok(match login {
            Login::Basic { password, .. } if password == PASSWORD => Some(Access::full("all")),
            Login::Basic { password, .. } if password == READER => Some(Access {
                read_only: Default::default(),
                principal: "reader".to_string(),
                allowed: vec![Allowed {
                    repositories: gantry_model::object::RepositoryPattern("public/*".to_string()),
                    actions: [RegistryAction::Pull].into(),
                }],
            }),
            Login::Basic { .. } => None,
            Login::Bearer(token) => self.content().tokens.get(&token).cloned(),
        })
    }

    async fn issue_token(&self, access: Access) -> Result<IssuedToken, RegistryError> {
        let mut content = self.content();
        let token = format!("token{}", content.tokens.len());
        content.tokens.insert(token.clone(), access);
        Ok(IssuedToken {
            token,
            expires_in_s: 300,
        })
    }

    async fn repositories(&self) -> Result<Vec<String>, RegistryError> {
        Ok(self.content().repositories.keys().cloned().collect())
    }

    async fn tags(&self, repository: &Repository) -> Result<Option<Vec<String>>, RegistryError> {
        let content = self.content();
        let state = content.repositories.get(&repository.familiar);
        Ok(state.map(|state| state.tags.keys().cloned().collect()))
    }

    async fn manifest(&self, repository: &Repository, target: &ManifestTarget) -> Result<Manifest, RegistryError> {
        let content = self.content();
        let state = content.repositories.get(&repository.familiar);
        let digest = state.and_then(|state| match target {
            ManifestTarget::Tag(tag) => state.tags.get(tag).copied(),
            ManifestTarget::Digest(digest) => state.manifests.get(digest).copied(),
        });
        let digest = digest.ok_or_else(|| unknown(Code::ManifestUnknown))?;
        let bytes = content.manifests[&digest].clone();
        let value: Value = serde_json::from_slice(&bytes).expect("only JSON is stored");
        Ok(Manifest {
            digest,
            media_type: value["mediaType"].as_str().unwrap_or_default().to_string(),
            bytes,
        })
    }

    async fn put_manifest(
        &self,
        repository: &Repository,
        target: &ManifestTarget,
        bytes: Bytes,
    ) -> Result<StoredManifest, RegistryError> {
        let digest = digest_of(&bytes);
        if matches!(target, ManifestTarget::Digest(wanted) if *wanted != digest) {
            return Err(unknown(Code::DigestInvalid));
        }
        let value: Value = serde_json::from_slice(&bytes).map_err(|_| unknown(Code::ManifestInvalid))?;
        let mut content = self.content();
        let state = content.repositories.entry(repository.familiar.clone()).or_default();
        if descriptors(&value).iter().any(|blob| !state.blobs.contains(blob)) {
            return Err(unknown(Code::ManifestBlobUnknown));
        }
        state.manifests.insert(digest);
        if let ManifestTarget::Tag(tag) = target {
            state.tags.insert(tag.clone(), digest);
        }
        content.manifests.insert(digest, bytes);
        Ok(StoredManifest {
            digest,
            subject: value["subject"]["digest"]
                .as_str()
                .and_then(|subject| subject.parse().ok()),
        })
    }

    async fn delete_manifest(&self, repository: &Repository, target: &ManifestTarget) -> Result<(), RegistryError> {
        let mut content = self.content();
        let state = content.repositories.get_mut(&repository.familiar);
        let removed = state.is_some_and(|state| match target {
            ManifestTarget::Tag(tag) => state.tags.remove(tag).is_some(),
            ManifestTarget::Digest(digest) => {
                state.tags.retain(|_, tagged| tagged != digest);
                state.manifests.remove(digest)
            }
        });
        removed.then_some(()).ok_or_else(|| unknown(Code::ManifestUnknown))
    }

    async fn referrers(&self, repository: &Repository, subject: Digest) -> Result<Vec<Referrer>, RegistryError> {
        let content = self.content();
        let manifests = content.repositories.get(&repository.familiar).into_iter();
        let manifests = manifests.flat_map(|state| &state.manifests);
        let referrers = manifests.filter_map(|digest| {
            let bytes = &content.manifests[digest];
            let value: Value = serde_json::from_slice(bytes).ok()?;
            let is_referrer = value["subject"]["digest"].as_str() == Some(&subject.to_string());
            is_referrer.then(|| Referrer {
                digest: *digest,
                size: bytes.len() as u64,
                media_type: value["mediaType"].as_str().unwrap_or_default().to_string(),
                artifact_type: value["artifactType"].as_str().map(str::to_string),
                annotations: BTreeMap::new(),
            })
        });
        Ok(referrers.collect())
    }

    async fn blob_size(&self, repository: &Repository, digest: Digest) -> Result<u64, RegistryError> {
        let content = self.content();
        let state = content.repositories.get(&repository.familiar);
        let is_present = state.is_some_and(|state| state.blobs.contains(&digest));
        is_present
            .then(|| content.blobs[&digest].len() as u64)
            .ok_or_else(|| unknown(Code::BlobUnknown))
    }

    async fn read_blob(&self, digest: Digest, start: u64, end: u64) -> Result<ByteStream, RegistryError> {
        let bytes = self.content().blobs[&digest].slice(start as usize..end as usize);
        let chunks: Vec<_> = bytes.chunks(CHUNK_BYTES).map(Bytes::copy_from_slice).map(Ok).collect();
        Ok(Box::pin(stream::iter(chunks)))
    }

    async fn delete_blob(&self, repository: &Repository, digest: Digest) -> Result<(), RegistryError> {
        let mut content = self.content();
        let state = content.repositories.get_mut(&repository.familiar);
        let removed = state.is_some_and(|state| state.blobs.remove(&digest));
        removed.then_some(()).ok_or_else(|| unknown(Code::BlobUnknown))
    }

    async fn mount(&self, repository: &Repository, digest: Digest, from: &Repository) -> Result<bool, RegistryError> {
        let mut content = self.content();
        let source = content.repositories.get(&from.familiar);
        let has = source.is_some_and(|state| state.blobs.contains(&digest));
        if has {
            let target = content.repositories.entry(repository.familiar.clone()).or_default();
            target.blobs.insert(digest);
        }
        Ok(has)
    }

    async fn begin_upload(&self, _: &Repository) -> Result<String, RegistryError> {
        let mut content = self.content();
        content.upload_count += 1;
        let name = format!("n.{}", content.upload_count);
        content.uploads.insert(name.clone(), Vec::new());
        Ok(name)
    }

    async fn upload_size(&self, _: &Repository, upload: &str) -> Result<u64, RegistryError> {
        let content = self.content();
        let upload = content.uploads.get(upload);
        upload
            .map(|bytes| bytes.len() as u64)
            .ok_or_else(|| unknown(Code::BlobUploadUnknown))
    }

    async fn write_upload(
        &self,
        repository: &Repository,
        upload: &str,
        mut chunk: UploadChunk,
    ) -> Result<u64, RegistryError> {
        let size = self.upload_size(repository, upload).await?;
        if chunk.offset.is_some_and(|offset| offset != size) {
            return Err(unknown(Code::RangeInvalid));
        }
        while let Some(bytes) = chunk.bytes.next().await {
            let bytes = bytes.map_err(|error| RegistryError::new(Code::Unavailable, error.to_string()))?;
            let mut content = self.content();
            content
                .uploads
                .get_mut(upload)
                .expect("exists")
                .extend_from_slice(&bytes);
        }
        let Some(wanted) = chunk.finish else {
            return self.upload_size(repository, upload).await;
        };
        let mut content = self.content();
        let bytes = content.uploads.remove(upload).expect("exists");
        if digest_of(&bytes) != wanted {
            return Err(unknown(Code::DigestInvalid));
        }
        let size = bytes.len() as u64;
        content.blobs.insert(wanted, bytes.into());
        let state = content.repositories.entry(repository.familiar.clone()).or_default();
        state.blobs.insert(wanted);
        Ok(size)
    }

    async fn cancel_upload(&self, _: &Repository, upload: &str) -> Result<(), RegistryError> {
        let removed = self.content().uploads.remove(upload);
        removed.map(drop).ok_or_else(|| unknown(Code::BlobUploadUnknown))
    }
}
