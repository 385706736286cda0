//! Calls of the typed `Resources` and `Access` services.

use gantry_auth::{resource, verb};
use gantry_model::resource::{Kind, Quota, Resource};
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api;

use super::Client;

/// Maximum number of attempts of an update. Some writes in a namespace conflict with an update of it.
const ATTEMPTS_MAX: usize = 10;

impl Client {
    /// Returns a resource and its version, or `None` if it does not exist.
    pub async fn get_resource(
        &self,
        kind: Kind,
        namespace: &str,
        name: &str,
    ) -> Result<Option<(Resource, u64)>, ApiError> {
        let Some(found) = self.find_message(kind, namespace, name).await? else {
            return Ok(None);
        };
        let version = found.resource_version();
        Ok(Some((Resource::try_from(found)?, version)))
    }

    /// Returns a frontend or route and where it leads, or `None` if it does not exist.
    pub async fn get_with_endpoints(
        &self,
        kind: Kind,
        namespace: &str,
        name: &str,
    ) -> Result<Option<(Resource, Vec<api::EndpointStatus>)>, ApiError> {
        let Some(mut found) = self.find_message(kind, namespace, name).await? else {
            return Ok(None);
        };
        let endpoints = std::mem::take(&mut found.endpoints);
        Ok(Some((Resource::try_from(found)?, endpoints)))
    }

    /// Returns a resource as the server sent it, or `None` if it does not exist.
    pub async fn find_message(
        &self,
        kind: Kind,
        namespace: &str,
        name: &str,
    ) -> Result<Option<api::Resource>, ApiError> {
        match self.get_message(kind.into(), namespace, name).await {
            Ok(found) => Ok(Some(found)),
            Err(error) if error.code == ErrorCode::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the resources of a kind in a namespace, or all of them if it is empty. The values of secrets are empty.
    pub async fn list_resources(&self, kind: Kind, namespace: &str) -> Result<Vec<Resource>, ApiError> {
        let listed = self.list_with_endpoints(kind, namespace).await?;
        Ok(listed.into_iter().map(|(resource, _)| resource).collect())
    }

    /// Like [`Self::list_resources`], and returns where each frontend or route leads.
    pub async fn list_with_endpoints(
        &self,
        kind: Kind,
        namespace: &str,
    ) -> Result<Vec<(Resource, Vec<api::EndpointStatus>)>, ApiError> {
        let mut request = api::ListRequest {
            kind: api::Kind::from(kind).into(),
            namespace: namespace.to_string(),
            ..api::ListRequest::default()
        };
        let mut resources = Vec::new();
        loop {
            let page = self.resources().list(&request).await?;
            for mut message in page.resources {
                if let Some(api::resource::Spec::Secret(secret)) = &mut message.spec {
                    secret.redacted = false;
                }
                let endpoints = std::mem::take(&mut message.endpoints);
                resources.push((Resource::try_from(message)?, endpoints));
            }
            if page.next_page_token.is_empty() {
                return Ok(resources);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Creates a resource.
    pub async fn create_resource(&self, resource: &Resource) -> Result<(), ApiError> {
        let request = write_request(resource, 0);
        self.resources().create(&request).await.map(drop)
    }

    /// Replaces a resource if it still has the given version.
    pub async fn update_resource(&self, resource: &Resource, version: u64) -> Result<(), ApiError> {
        let request = write_request(resource, version);
        self.resources().update(&request).await.map(drop)
    }

    /// Applies `change` to the stored settings and quota of the namespace `initial`, or to `initial` if there are none, and writes
    /// the result. Starts again after a conflict. Returns the message as it was sent.
    pub async fn upsert_namespace(
        &self,
        initial: &Resource,
        change: impl Fn(&mut Resource, &mut Quota),
    ) -> Result<api::Resource, ApiError> {
        let key = initial.key();
        let mut attempts = 1;
        loop {
            let stored = self.find_message(key.kind, &key.namespace, &key.name).await?;
            let stored = stored.unwrap_or_else(|| api::Resource::new(initial, 0));
            let version = stored.resource_version();
            let mut resource = Resource::try_from(stored.clone())?;
            let mut quota = stored.quota().unwrap_or_default();
            change(&mut resource, &mut quota);
            let mut message = api::Resource::new(&resource, version);
            message.set_quotas(quota, stored.other_limits().to_vec());
            let request = api::WriteRequest {
                resource: Some(message.clone()),
                dry_run: false,
            };
            let written = match version {
                0 => self.resources().create(&request).await,
                _ => self.resources().update(&request).await,
            };
            match written {
                Err(error)
                    if matches!(error.code, ErrorCode::Conflict | ErrorCode::AlreadyExists)
                        && attempts < ATTEMPTS_MAX =>
                {
                    attempts += 1
                }
                written => return written.map(|_| message),
            }
        }
    }

    /// Deletes a resource.
    pub async fn delete_resource(&self, kind: Kind, namespace: &str, name: &str) -> Result<(), ApiError> {
        let request = api::DeleteRequest {
            kind: api::Kind::from(kind).into(),
            namespace: namespace.to_string(),
            name: name.to_string(),
            ..api::DeleteRequest::default()
        };
        self.resources().delete(&request).await.map(drop)
    }

    /// Returns the caller's identity.
    pub async fn who_am_i(&self) -> Result<api::WhoAmIResponse, ApiError> {
        let request = api::WhoAmIRequest {};
        self.access().who_am_i(&request).await
    }

    /// Returns whether the caller, or the user that the request names, has a permission.
    pub async fn review(&self, request: &api::ReviewAccessRequest) -> Result<api::ReviewAccessResponse, ApiError> {
        self.access().review_access(request).await
    }

    /// Returns whether the caller has a cluster-wide permission. Only users need a request to find out.
    pub async fn is_allowed(&self, verb: &str, resource: &str) -> Result<bool, ApiError> {
        if !self.is_user {
            return Ok(true);
        }
        let request = api::ReviewAccessRequest {
            verb: verb.to_string(),
            resource: resource.to_string(),
            ..api::ReviewAccessRequest::default()
        };
        Ok(self.review(&request).await?.allowed)
    }

    /// Returns the caller's namespace, if it has roles in exactly one and cannot read the others.
    pub async fn sole_namespace(&self) -> Result<Option<String>, ApiError> {
        if self.is_allowed(verb::LIST, resource::SERVICES).await? {
            return Ok(None);
        }
        let mut namespaces = self.who_am_i().await?.namespaces;
        Ok(namespaces.pop().filter(|_| namespaces.is_empty()))
    }
}

fn write_request(resource: &Resource, version: u64) -> api::WriteRequest {
    api::WriteRequest {
        resource: Some(api::Resource::new(resource, version)),
        dry_run: false,
    }
}
