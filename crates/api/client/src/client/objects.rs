//! Reads services, replicas, revisions and nodes through the `Resources` service.

use std::collections::BTreeMap;

use gantry_model::object::{Node, Replica, RevisionRecord, Service};
use gantry_model::{ApiError, NodeId};
use gantry_proto::{Convert, api};
use gantry_rpc::status;

use super::Client;
use super::query::{Listed, Query};
use super::watch::Update;

/// The largest page that a server returns.
const PAGE_SIZE: u32 = 5_000;

impl Client {
    /// Returns one object. Services and nodes may also be named by id.
    pub async fn get<T: Listed>(&self, namespace: &str, name: &str) -> Result<T, ApiError> {
        T::decode(self.get_message(T::KIND, namespace, name).await?)
    }

    pub(super) async fn get_message(
        &self,
        kind: api::Kind,
        namespace: &str,
        name: &str,
    ) -> Result<api::Resource, ApiError> {
        let request = api::GetRequest {
            kind: kind.into(),
            namespace: namespace.to_string(),
            name: name.to_string(),
            generic_type: None,
        };
        self.resources().get(&request).await
    }

    /// Returns the selected objects, all at the same version.
    pub async fn list<T: Listed>(&self, query: &Query) -> Result<Vec<T>, ApiError> {
        let mut request = api::ListRequest {
            kind: T::KIND.into(),
            namespace: query.namespace.clone(),
            label_selector: query.labels.clone(),
            field_selector: Some(query.fields.clone()),
            page_size: PAGE_SIZE,
            ..api::ListRequest::default()
        };
        let mut objects = Vec::new();
        loop {
            let page = match self.resources().list(&request).await {
                Err(error) if status::is_version_too_old(&error) => return self.initial_state(query).await,
                page => page?,
            };
            for resource in page.resources {
                objects.push(T::decode(resource)?);
            }
            if page.next_page_token.is_empty() {
                return Ok(objects);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Lists objects that change faster than their pages can be read: the initial state of a watch does not expire.
    async fn initial_state<T: Listed>(&self, query: &Query) -> Result<Vec<T>, ApiError> {
        let mut watch = self.watch(query);
        let mut objects = Vec::new();
        loop {
            match watch.next().await? {
                Update::Reset => objects.clear(),
                Update::Applied(object) => objects.push(object),
                Update::Deleted(_) | Update::Synced => return Ok(objects),
            }
        }
    }

    /// Returns the services of a namespace, or of all namespaces if it is empty.
    pub async fn services(&self, namespace: &str) -> Result<Vec<Service>, ApiError> {
        self.list(&Query::namespace(namespace)).await
    }

    /// Returns a service by name, `NAMESPACE/NAME` or id.
    pub async fn service(&self, namespace: &str, name: &str) -> Result<Service, ApiError> {
        self.get(namespace, name).await
    }

    /// Returns the replicas that a service name, `SERVICE.SLOT` or an id prefix denotes, or all of the namespace if `name` is empty.
    pub async fn replicas(&self, namespace: &str, name: &str) -> Result<Vec<Replica>, ApiError> {
        if name.is_empty() {
            return self.list(&Query::namespace(namespace)).await;
        }
        let request = api::FindReplicasRequest {
            namespace: namespace.to_string(),
            name: name.to_string(),
        };
        Ok(Convert::from_proto(
            self.cluster().find_replicas(&request).await?.replicas,
        )?)
    }

    /// Returns the revisions of a service, oldest first.
    pub async fn revisions(&self, service: &Service) -> Result<Vec<RevisionRecord>, ApiError> {
        let query = Query::namespace(service.namespace.as_str()).of_service(service.name.as_str());
        self.list(&query).await
    }

    /// Returns all nodes.
    pub async fn nodes(&self) -> Result<Vec<Node>, ApiError> {
        self.list(&Query::default()).await
    }

    /// Returns a node by name, id or id prefix.
    pub async fn node(&self, name: &str) -> Result<Node, ApiError> {
        self.get("", name).await
    }

    /// Returns the names of all nodes by id.
    pub async fn node_names(&self) -> Result<BTreeMap<NodeId, String>, ApiError> {
        Ok(self
            .nodes()
            .await?
            .into_iter()
            .map(|node| (node.id, node.name))
            .collect())
    }
}
