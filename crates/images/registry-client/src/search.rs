//! Searches repositories. Only the first version of the registry API has that, and Docker Hub, Quay and others still serve it.

use hyper::StatusCode;
use serde::Deserialize;

use crate::client::Client;
use crate::endpoint::Endpoint;
use crate::error::{RequestTarget, Result};
use crate::options::{Keychain, registry_key};
use crate::transport::auth::Scope;

/// A result of a search.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Repository {
    /// Its name.
    pub name: String,
    /// Its summary.
    pub description: Option<String>,
    /// How many users have starred it.
    pub star_count: u64,
    /// Whether it is one of Docker's official images.
    pub is_official: bool,
}

#[derive(Deserialize)]
struct Page {
    results: Option<Vec<Repository>>,
}

impl Client {
    /// Requests at most `limit` repositories that match a term.
    ///
    /// # Errors
    /// Fails if the registry is unreachable, rejects the credentials, or has no search.
    pub async fn search(&self, registry: &str, term: &str, limit: u32, keychain: &Keychain) -> Result<Vec<Repository>> {
        let registry = &registry_key(registry);
        let endpoint = Endpoint::index(registry, &self.transport.options)?;
        let target = RequestTarget::new(registry, "", "search");
        let mut call = self.transport.get(&target, &endpoint, keychain, "");
        call.scope = Scope::NONE;
        call.url.set_path("/v1/search");
        call.url
            .query_pairs_mut()
            .append_pair("q", term)
            .append_pair("n", &limit.to_string());
        let response = self.transport.send(&call, &[StatusCode::OK]).await?;
        let page = self.transport.json::<Page>(response).await;
        Ok(page.map_err(|cause| cause.at(&target))?.results.unwrap_or_default())
    }
}
