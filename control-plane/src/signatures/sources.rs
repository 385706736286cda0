//! Reads the documents of a repository from the cluster's registry or from an external one.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use gantry_leader::signatures::Subject;
use gantry_model::build::RegistryAuth;
use gantry_model::object::{Node, NodeStatus};
use gantry_model::{ApiError, Digest, ImageReference};
use gantry_proto::Convert;
use gantry_proto::internal::FetchManifestRequest;
use gantry_registry_client::{Client, Keychain};
use gantry_rpc::status::to_error;
use gantry_state::State;
use serde_json::{Value, json};

use super::search::{Document, Source};
use crate::agents::client::agent;
use crate::agents::{image_resolver, node_images};
use crate::context::Context;
use crate::registry::holders;

/// Time for one node to send a document, after which the next one is asked.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(4);

/// A repository of the cluster's registry.
pub(super) struct ClusterSource<'a> {
    pub(super) context: &'a Context,
    pub(super) state: &'a State,
    pub(super) repository: String,
}

impl ClusterSource<'_> {
    /// Lists only what was pushed to this repository, so that no other can crowd out its signatures.
    fn referrers(&self, subject: Digest) -> Bytes {
        let all = self
            .state
            .referrers_of(subject)
            .filter_map(|referrer| referrer.digest.parse::<Digest>().ok());
        let own = all.filter(|digest| self.state.registry_manifest(&self.repository, *digest).is_some());
        let entries: Vec<Value> = own.map(|digest| json!({ "digest": digest })).collect();
        json!({ "manifests": entries }).to_string().into()
    }
}

#[tonic::async_trait]
impl Source for ClusterSource<'_> {
    async fn read(&self, document: &Document) -> Result<Bytes, ApiError> {
        let digest = match document {
            Document::Referrers(subject) => return Ok(self.referrers(*subject)),
            Document::Blob(digest) => Some(*digest),
            Document::Manifest(digest) => self.state.image(&digest.to_string()).map(|_| *digest),
            Document::Tag(tag) => {
                let record = self.state.tag(&format!("{}:{tag}", self.repository));
                record.and_then(|record| record.digest.parse::<Digest>().ok())
            }
        };
        let Some(digest) = digest else { return Ok(Bytes::new()) };
        for node in holders(self.state, digest) {
            let reading = node_images::read_document(self.context, node, digest);
            if let Ok(Ok(bytes)) = tokio::time::timeout(HOLDER_TIMEOUT, reading).await {
                return Ok(bytes.into());
            }
        }
        Err(ApiError::unavailable(
            "",
            format!("no node that holds {digest} is available"),
        ))
    }
}

/// A repository of an external registry. As for a pull, a node that is trusted for images asks it, or else this server.
pub(super) struct ExternalSource<'a> {
    context: &'a Context,
    reference: &'a ImageReference,
    namespace: String,
    auth: BTreeMap<String, RegistryAuth>,
    client: Client,
    node: Option<&'a Node>,
}

impl<'a> ExternalSource<'a> {
    pub(super) fn new(
        context: &'a Context,
        state: &'a State,
        subject: &Subject,
        reference: &'a ImageReference,
    ) -> Result<Self, ApiError> {
        let namespace = subject.namespace.as_ref();
        let dialer = namespace.map_or_else(|| context.dialer(), |namespace| context.dialer_for(namespace));
        Ok(Self {
            context,
            reference,
            namespace: namespace.map(ToString::to_string).unwrap_or_default(),
            auth: subject.auth.clone(),
            client: Client::new(image_resolver::settings()?, dialer, context.env.clone()),
            node: state
                .nodes()
                .find(|node| node.is_trusted_for_images() && node.status == NodeStatus::Ready),
        })
    }
}

#[tonic::async_trait]
impl Source for ExternalSource<'_> {
    async fn read(&self, document: &Document) -> Result<Bytes, ApiError> {
        let path = match document {
            Document::Tag(tag) => format!("manifests/{tag}"),
            Document::Manifest(digest) => format!("manifests/{digest}"),
            Document::Blob(digest) => format!("blobs/{digest}"),
            Document::Referrers(digest) => format!("referrers/{digest}"),
        };
        let Some(node) = self.node else {
            let keychain = Keychain::new(self.auth.clone());
            return Ok(self.client.fetch_document(self.reference, &path, &keychain).await?);
        };
        let request = FetchManifestRequest {
            reference: self.reference.to_string(),
            registry_auth: self.auth.to_proto(),
            namespace: self.namespace.clone(),
            document_path: path,
        };
        let response = agent(self.context, node).fetch_manifest(request).await;
        let chunk = response.map_err(|status| to_error(&status, &format!("node {}", node.name)))?;
        Ok(chunk.into_inner().data)
    }
}
