//! Has a server check the images of standalone containers and builds against the signature rules.
//!
//! **Invariant:** no server is asked unless a rule applies. A container is checked when it is created, so it restarts without one.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use gantry_model::build::{BuildRequest, BuildResult};
use gantry_model::{ApiError, Digest, ErrorCode, ImageReference, Name};
use gantry_proto::Convert;
use gantry_proto::api::RegistryAuth;
use gantry_proto::internal::session_client::SessionClient;
use gantry_proto::internal::{AdmitImageRequest, RecordBuildRequest};
use gantry_rpc::{Idempotency, WithLimits};
use tokio::runtime::Handle;

use super::NodeService;

/// The checks for one container or build.
pub(super) struct ImageAdmission {
    service: NodeService,
    namespace: Option<Name>,
    auth: BTreeMap<String, RegistryAuth>,
    /// For each rule that applies, whether it only warns.
    only_warns: Vec<bool>,
    is_builder: bool,
    bases: Mutex<Vec<AdmitImageRequest>>,
    runtime: Handle,
}

impl ImageAdmission {
    /// Returns `None` if the cluster has no rules.
    pub(super) fn new(
        service: &NodeService,
        namespace: Option<Name>,
        auth: &BTreeMap<String, RegistryAuth>,
    ) -> Option<Self> {
        let view = service.shared.cluster_view.load();
        let node = view.node.as_ref().filter(|node| !node.signature_rules.is_empty())?;
        let applying = node
            .signature_rules
            .iter()
            .filter(|rule| rule.applies_in(namespace.as_ref()));
        let only_warns = applying.map(|rule| rule.only_warns).collect();
        Some(Self {
            service: service.clone(),
            namespace,
            auth: auth.clone(),
            only_warns,
            is_builder: node.signature_rules.iter().any(|rule| rule.builders.contains(&node.id)),
            bases: Mutex::default(),
            runtime: Handle::current(),
        })
    }

    /// Like [`Self::new`], for a build.
    pub(super) fn of_build(service: &NodeService, request: &BuildRequest) -> Option<Self> {
        let auth: BTreeMap<String, RegistryAuth> = request.registry_auth.to_proto();
        Self::new(service, request.namespace(), &auth)
    }

    /// Checks an image, and returns the warnings.
    pub(super) async fn admit(&self, image: &str, digest: Digest) -> Result<Vec<String>, ApiError> {
        if self.only_warns.is_empty() {
            return Ok(Vec::new());
        }
        let request = self.request(image, digest);
        let admitted = self
            .service
            .diagnostics
            .servers
            .call(Idempotency::Idempotent, |channel| {
                let request = request.clone();
                async move { SessionClient::new(channel).with_limits().admit_image(request).await }
            });
        match admitted.await {
            Ok(reply) => Ok(reply.warnings),
            Err(error) if matches!(error.code, ErrorCode::Denied | ErrorCode::Invalid) => Err(error),
            Err(mut error) => {
                error.reason = format!("failed to check the signature of {image}: {}", error.reason);
                if self.only_warns.contains(&false) {
                    return Err(error);
                }
                tracing::warn!(%error, "using an image that is not verified");
                Ok(vec![error.reason])
            }
        }
    }

    /// Like [`Self::admit`], on a thread of the build that uses the image.
    pub(super) fn admit_base(&self, reference: &ImageReference, digest: Digest) -> Result<Vec<String>, ApiError> {
        let image = reference.to_string();
        let request = self.request(&image, digest);
        self.bases.lock().unwrap_or_else(PoisonError::into_inner).push(request);
        self.runtime.block_on(self.admit(&image, digest))
    }

    /// Reports a finished build, if a rule trusts this node's builds.
    pub(super) async fn record_build(&self, build: &BuildRequest, result: &BuildResult) -> Result<(), ApiError> {
        if !self.is_builder {
            return Ok(());
        }
        if !build.spec.cache_from.is_empty() {
            return Err(ApiError::invalid(
                "build",
                "it imports a cache, whose layers were built elsewhere",
            ));
        }
        let request = RecordBuildRequest {
            digests: result.images.iter().chain([&result.digest]).cloned().collect(),
            bases: self.bases.lock().unwrap_or_else(PoisonError::into_inner).clone(),
        };
        let recorded = self
            .service
            .diagnostics
            .servers
            .call(Idempotency::Idempotent, |channel| {
                let request = request.clone();
                async move { SessionClient::new(channel).with_limits().record_build(request).await }
            });
        recorded.await.map(|_| ())
    }

    /// Describes an image with its names on this node, which a namespace does not see.
    fn request(&self, image: &str, digest: Digest) -> AdmitImageRequest {
        let store = self.service.images.store();
        let info = store.info(digest).ok().filter(|_| self.namespace.is_none());
        let local = info
            .into_iter()
            .flat_map(|info| info.references)
            .map(|reference| reference.to_string());
        let shared = local.filter(|name| gantry_model::resource::image_namespace(name).is_none());
        // An ID would be read as a repository of Docker Hub, unlike the 64 digits of a digest.
        let is_id =
            !image.contains(['@', '/']) && matches!(store.find(image), Ok(gantry_image_store::Selector::Digest(_)));
        let written = if is_id { digest.hex() } else { image.to_string() };
        AdmitImageRequest {
            names: std::iter::once(written).chain(shared).collect(),
            digest: digest.to_string(),
            namespace: self.namespace.as_ref().map(ToString::to_string).unwrap_or_default(),
            registry_auth: self.auth.clone(),
        }
    }
}
