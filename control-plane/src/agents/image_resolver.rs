//! Determines the digest that a node is to pull for a service, and confirms what a node has pulled for a user.
//!
//! **Invariant:** only a server, or a node that an operator trusts, asks a registry what a tag means. The leader checks a pinned
//! digest against the manifest itself, and selects the platform of an index.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use gantry_image_spec::Platform;
use gantry_leader::tasks::pulls::Pull;
use gantry_model::build::RegistryAuth;
use gantry_model::limits::{IDENTIFIER_BYTES_MAX, truncate};
use gantry_model::object::{LABEL_TRUSTED_FOR_IMAGES, ManifestKind, Node};
use gantry_model::{ApiError, Digest, ErrorCode, ImageReference};
use gantry_proto::Convert;
use gantry_proto::api::{NamedImage, RegistryAccess};
use gantry_proto::internal::FetchManifestRequest;
use gantry_registry_client::limits::MANIFEST_BYTES_MAX;
use gantry_registry_client::{Client, FetchedManifest, Keychain, Options};
use gantry_rpc::status::to_error;

use crate::agents::client::agent;
use crate::context::Context;
use crate::context::current_call::Call;

/// Maximum nesting depth of indexes, as in the registry client.
const INDEX_DEPTH_MAX: usize = 4;

/// Time for a registry to confirm a tag. It is below the 30 s for which a client waits, so that the client learns the reason.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(20);

/// What a reference means for one platform.
pub(crate) struct Resolved {
    /// The manifest of the image.
    pub(crate) image: Digest,
    /// The index that lists the image, if the reference pins that.
    pub(crate) pinned_index: Option<FetchedManifest>,
}

/// Returns the credentials of a pull by registry host.
pub(crate) fn credentials(pull: &Pull) -> BTreeMap<String, RegistryAuth> {
    let auth = pull.auth.iter();
    auth.map(|auth| (pull.reference.registry().to_string(), auth.clone()))
        .collect()
}

/// Resolves the image that `puller` is to pull. The registry is asked by `resolver`, or else by this server. The caller sets the deadline.
///
/// # Errors
/// Fails if the registry cannot be asked, or has no such image.
pub(crate) async fn resolve(
    context: &Context,
    pull: &Pull,
    resolver: Option<&Node>,
    puller: &Node,
) -> Result<Resolved, ApiError> {
    let invalid = |reason: String| ApiError::invalid(format!("image {}", pull.reference), reason);
    let platform = match pull.platform.as_str() {
        "" => Platform::new(&puller.facts.os, &puller.facts.arch, ""),
        text => text.parse::<Platform>().map_err(|error| invalid(error.to_string()))?,
    };
    let is_pinned = pull.reference.digest().is_some();
    let mut reference = pull.reference.clone();
    for _ in 0..INDEX_DEPTH_MAX {
        let manifest = match resolver {
            Some(node) => fetch_through(context, node, pull, &reference).await?,
            None => {
                let client = client_of(context, pull)?;
                fetch(&client, credentials(pull), &reference).await?
            }
        };
        if manifest.kind != ManifestKind::Index {
            return Ok(Resolved {
                image: manifest.digest,
                pinned_index: None,
            });
        }
        let (member, kind) = manifest.select(&platform)?;
        if kind != ManifestKind::Index {
            return Ok(Resolved {
                image: member,
                pinned_index: is_pinned.then_some(manifest),
            });
        }
        if is_pinned {
            return Err(invalid("pins an index of indexes".to_string()).hint(format!("pin {member} instead")));
        }
        reference = reference.with_digest(member);
    }
    Err(invalid("indexes are nested too deeply".to_string()))
}

/// Returns the digest that the registry has for the tag of a pull, without fetching its manifest. It is asked as in [`resolve`].
pub(crate) async fn tagged_digest(context: &Context, pull: &Pull, resolver: Option<&Node>) -> Result<Digest, ApiError> {
    let Some(node) = resolver else {
        let client = client_of(context, pull)?;
        let keychain = Keychain::new(credentials(pull));
        return Ok(client.tagged_digest(&pull.reference, &keychain).await?);
    };
    let object = format!("node {}", node.name);
    let response = agent(context, node).resolve_tag(tag_request(pull)).await;
    let digest = response
        .map_err(|status| to_error(&status, &object))?
        .into_inner()
        .digest;
    digest
        .parse()
        .map_err(|_| ApiError::unavailable(object, "has reported an invalid digest"))
}

/// Lists the tags in the repository of a pull. The registry is asked as in [`resolve`].
pub(crate) async fn list_tags(
    context: &Context,
    pull: &Pull,
    resolver: Option<&Node>,
) -> Result<Vec<String>, ApiError> {
    let Some(node) = resolver else {
        let client = client_of(context, pull)?;
        let keychain = Keychain::new(credentials(pull));
        return Ok(client.tags(&pull.reference, &keychain).await?);
    };
    let response = agent(context, node).list_tags(tag_request(pull)).await;
    Ok(response
        .map_err(|status| to_error(&status, &format!("node {}", node.name)))?
        .into_inner()
        .tags)
}

fn client_of(context: &Context, pull: &Pull) -> Result<Client, ApiError> {
    Ok(Client::new(
        settings()?,
        context.dialer_for(&pull.namespace),
        context.env.clone(),
    ))
}

fn tag_request(pull: &Pull) -> FetchManifestRequest {
    FetchManifestRequest {
        reference: pull.reference.to_string(),
        registry_auth: credentials(pull).to_proto(),
        namespace: pull.namespace.to_string(),
        document_path: String::new(),
    }
}

/// Checks that the registry of a tag has the image that a node has reported for it.
///
/// # Errors
/// Fails if it has another one or cannot be asked, or if the caller's memory budget is used up.
pub(crate) async fn confirm(context: &Context, pulled: &RegistryAccess, tag: &NamedImage) -> Result<(), ApiError> {
    let object = format!("image {}", truncate(&tag.reference, IDENTIFIER_BYTES_MAX));
    let reference = tag.reference.parse::<ImageReference>();
    let reference = reference.map_err(|error| ApiError::invalid(object.clone(), error.to_string()))?;
    let mut options = settings()?;
    options
        .plain_http
        .extend(pulled.plain_http.then(|| reference.registry().to_string()));
    let auth = BTreeMap::<String, RegistryAuth>::from_proto(pulled.registry_auth.clone())?;
    // The caller chooses the registry, which may be slow to send a large manifest.
    let _memory = Call::current_share().reserve(MANIFEST_BYTES_MAX as usize)?;
    let client = Client::new(options, context.dialer(), context.env.clone());
    let fetched = tokio::time::timeout(CONFIRM_TIMEOUT, fetch(&client, auth, &reference)).await;
    let manifest = fetched.map_err(|_| {
        ApiError::new(
            ErrorCode::Timeout,
            object.clone(),
            "its registry did not confirm the tag to the server",
        )
        .hint("choose a node with --node")
    })??;
    if tag.digest.parse::<Digest>().is_ok_and(|digest| manifest.covers(digest)) {
        return Ok(());
    }
    let reason = "the node has reported another image than the registry has under this tag";
    Err(ApiError::conflict(object, reason).hint("pull it again, or choose a node with --node"))
}

/// Reads this server's registry settings. They are read for each use, so a change needs no restart.
pub(crate) fn settings() -> Result<Options, ApiError> {
    Options::read(Path::new(Options::PATH))
}

async fn fetch(
    client: &Client,
    auth: BTreeMap<String, RegistryAuth>,
    reference: &ImageReference,
) -> Result<FetchedManifest, ApiError> {
    let keychain = Keychain::new(auth);
    let fetched = client.fetch_manifest(reference, &keychain).await;
    fetched.map_err(|error| {
        let mut error = ApiError::from(error);
        if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) {
            error.reason = format!(
                "{} (asked by a server; to ask from a node, label it {LABEL_TRUSTED_FOR_IMAGES}=true)",
                error.reason
            );
        }
        error
    })
}

async fn fetch_through(
    context: &Context,
    node: &Node,
    pull: &Pull,
    reference: &ImageReference,
) -> Result<FetchedManifest, ApiError> {
    let object = format!("node {}", node.name);
    let request = FetchManifestRequest {
        reference: reference.to_string(),
        registry_auth: credentials(pull).to_proto(),
        namespace: pull.namespace.to_string(),
        document_path: String::new(),
    };
    let response = agent(context, node).fetch_manifest(request).await;
    let manifest = response.map_err(|status| to_error(&status, &object))?.into_inner();
    FetchedManifest::verify(reference, manifest.data)
}
