//! Lists, changes and deletes the objects of aggregated API servers, as the controllers of Kubernetes do.

use gantry_kube_objects::{Json, Status};
use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::backend::{self, Query};
use crate::context::Context;

/// The number of objects per page of a list.
const PAGE_ITEMS: usize = 200;

/// What the request for a list accepts: only the metadata is needed.
const ACCEPTED_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

/// The objects of one type that can be listed and deleted.
pub struct Collection<'a> {
    context: &'a Context,
    service: &'a Value,
    /// Its item of the `APIResourceList`.
    resource: Value,
    user: String,
}

impl<'a> Collection<'a> {
    /// Returns the collections of these APIServices, for a service account of `kube-system`.
    pub async fn all(context: &'a Context, services: &'a [Value], account: &str) -> Result<Vec<Self>, Status> {
        let mut collections = Vec::new();
        for service in services {
            for resource in backend::resource_list(context, service).await?.items("resources") {
                let allows = |verb: &str| resource.items("verbs").contains(&verb.into());
                if allows("list") && allows("delete") && !resource.text("name").contains('/') {
                    collections.push(Self {
                        context,
                        service,
                        resource: resource.clone(),
                        user: format!("system:serviceaccount:kube-system:{account}"),
                    });
                }
            }
        }
        Ok(collections)
    }

    /// Returns its plural and group, joined by a dot.
    pub fn name(&self) -> String {
        format!("{}.{}", self.resource.text("name"), self.service.text("spec.group"))
    }

    /// Returns whether an owner reference in `namespace` can name one of its objects.
    pub fn has_type_of(&self, namespace: &str, owner: &Value) -> bool {
        let group = owner.text("apiVersion").split('/').next();
        group == Some(self.service.text("spec.group"))
            && owner["kind"] == self.resource["kind"]
            && !(namespace.is_empty() && self.resource.is_true("namespaced"))
    }

    /// Returns the metadata of its objects in a namespace, or of all if that is empty.
    pub async fn list(&self, namespace: &str) -> Result<Vec<Value>, Status> {
        let mut all = Vec::new();
        if !namespace.is_empty() && !self.resource.is_true("namespaced") {
            return Ok(all);
        }
        let mut token = String::new();
        loop {
            let path = format!("{}?limit={PAGE_ITEMS}&continue={token}", self.path(namespace));
            let mut page = self.send(Method::GET, &path, Value::Null).await?;
            for item in page.items_mut("items") {
                let mut metadata = item.at_mut("metadata").take();
                for unused in ["managedFields", "annotations", "labels"] {
                    metadata.remove_at(unused);
                }
                all.push(metadata);
            }
            token = utf8_percent_encode(page.text("metadata.continue"), NON_ALPHANUMERIC).to_string();
            if token.is_empty() {
                return Ok(all);
            }
        }
    }

    /// Returns the metadata of an object, or null.
    pub async fn get(&self, namespace: &str, name: &str) -> Result<Value, Status> {
        let object = self.send_to(Method::GET, namespace, name, Value::Null).await?;
        Ok(object.at("metadata").clone())
    }

    /// Deletes an object, unless it has changed.
    pub async fn delete(&self, metadata: &Value) -> Result<(), Status> {
        let preconditions = json!({"uid": metadata["uid"], "resourceVersion": metadata["resourceVersion"]});
        let options = json!({"kind": "DeleteOptions", "apiVersion": "v1", "propagationPolicy": "Background", "preconditions": preconditions});
        self.send_to(
            Method::DELETE,
            metadata.text("namespace"),
            metadata.text("name"),
            options,
        )
        .await
        .map(drop)
    }

    /// Replaces a list in the metadata of an object, unless the object has changed.
    pub async fn replace(&self, metadata: &Value, field: &str, items: &[Value]) -> Result<(), Status> {
        let patch = json!({"metadata": {"resourceVersion": metadata["resourceVersion"], field: items}});
        self.send_to(Method::PATCH, metadata.text("namespace"), metadata.text("name"), patch)
            .await
            .map(drop)
    }

    fn path(&self, namespace: &str) -> String {
        let mut path = backend::root(self.service);
        if !namespace.is_empty() && self.resource.is_true("namespaced") {
            path = format!("{path}/namespaces/{namespace}");
        }
        format!("{path}/{}", self.resource.text("name"))
    }

    /// Returns null if the object does not exist.
    async fn send_to(&self, method: Method, namespace: &str, name: &str, body: Value) -> Result<Value, Status> {
        let path = format!(
            "{}/{}",
            self.path(namespace),
            utf8_percent_encode(name, NON_ALPHANUMERIC)
        );
        match self.send(method, &path, body).await {
            Err(status) if status.code == 404 => Ok(Value::Null),
            result => result,
        }
    }

    async fn send(&self, method: Method, path: &str, body: Value) -> Result<Value, Status> {
        let user = self.user.as_str();
        let accepted = if path.contains('?') {
            ACCEPTED_LIST
        } else {
            "application/json"
        };
        backend::send(
            self.context,
            self.service,
            Query {
                method,
                path,
                user,
                accepted,
                body,
            },
        )
        .await
    }
}
