//! Passes a request through the admission webhooks that match it. See `docs/kubernetes/extending.md`.
//!
//! **Invariant:** no lock or shared permit is held during a call, so a webhook that hangs delays only the requests that it matches.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::join_all;
use gantry_kube_objects::webhook::{Attributes, Operation, Review, Webhook};
use gantry_kube_objects::{Json, Status};
use gantry_kube_translate::{namespaces, uid};
use gantry_state::State;
use serde_json::{Value, json};

use super::request::Request;
use super::webhooks::Client;
use crate::context::Cost;

/// The webhooks whose rules match a request. Objects are in the requested version; a missing one is null.
pub struct Admission<'a> {
    request: &'a Request,
    attributes: Attributes<'a>,
    clients: Vec<Arc<Client>>,
}

impl<'a> Admission<'a> {
    /// Returns `None` if no rule matches. `name` is empty if it is not known yet.
    pub fn of(
        request: &'a Request,
        state: &State,
        operation: Operation,
        name: &'a str,
        is_dry_run: bool,
    ) -> Option<Self> {
        let resource = request.resource();
        let target = &request.target;
        let principal = &request.call.principal;
        let mut clients = request.webhooks.clients(state);
        clients.retain(|client| {
            client
                .webhook
                .matching_type(operation, resource, &target.subresource)
                .is_some()
        });
        if clients.is_empty() {
            return None;
        }
        let namespace = if resource.built_in_kind() == "Namespace" {
            name
        } else {
            &target.namespace
        };
        let attributes = Attributes {
            operation,
            resource,
            subresource: &target.subresource,
            namespace: &target.namespace,
            name,
            namespace_labels: namespaces::labels(state, namespace),
            user: json!({"username": principal.name, "groups": principal.groups}),
            is_dry_run,
        };
        Some(Self {
            request,
            attributes,
            clients,
        })
    }

    /// Calls the mutating webhooks in order. Those that ask for it are called once more if a later one has changed the object.
    pub async fn mutate(&self, old: &Value, new: &mut Value) -> Result<(), Status> {
        let mut changes = 0;
        let mut seen = vec![None; self.clients.len()];
        for is_first in [true, false] {
            for (client, seen) in self.clients.iter().zip(&mut seen) {
                let is_repeated = client.webhook.spec.text("reinvocationPolicy") == "IfNeeded";
                let is_due = is_first || (is_repeated && seen.is_some_and(|seen| seen < changes));
                if !client.webhook.is_mutating || !is_due {
                    continue;
                }
                let Some(review) = self.review(client, old, new).await? else {
                    continue;
                };
                if let Some(patched) = self.call(client, &review).await?.filter(|patched| *patched != *new) {
                    *new = patched;
                    changes += 1_usize;
                }
                *seen = Some(changes);
            }
        }
        Ok(())
    }

    /// Calls the validating webhooks concurrently, and returns the error of the first that denies.
    pub async fn validate(&self, old: &Value, new: &Value) -> Result<(), Status> {
        let mut calls = Vec::new();
        for client in &self.clients {
            if !client.webhook.is_mutating
                && let Some(review) = self.review(client, old, new).await?
            {
                calls.push(async move { self.call(client, &review).await.map(drop) }.boxed());
            }
        }
        join_all(calls).await.into_iter().collect()
    }

    /// Calls all webhooks for a body that is carried out instead of stored, such as an eviction.
    pub async fn admit(&self, body: &mut Value) -> Result<(), Status> {
        self.mutate(&Value::Null, body).await?;
        self.validate(&Value::Null, body).await
    }

    /// Calls all webhooks for a deletion or a connection. A patch is an error.
    pub async fn check(&self, old: &Value, new: &Value) -> Result<(), Status> {
        let mut mutated = new.clone();
        self.mutate(old, &mut mutated).await?;
        if mutated != *new {
            return Err(Status::internal(
                "an admission webhook changed the request, which this operation does not support",
            ));
        }
        self.validate(old, new).await
    }

    async fn review<'r>(&'r self, client: &'r Client, old: &Value, new: &Value) -> Result<Option<Review<'r>>, Status> {
        let webhook = &client.webhook;
        let uid = uid::generate(self.request.context.env.as_ref());
        let build = || Ok(Review::new(webhook, &self.attributes, old, new, &uid));
        self.request.compute(Cost::High, build).await?.or_else(|why| {
            let why = format!("failed to match webhook {:?}: {why}", webhook.name());
            self.fail(
                webhook,
                Status::forbidden(self.attributes.resource, self.attributes.name, why),
            )
        })
    }

    /// Returns the patched object.
    async fn call(&self, client: &Client, review: &Review<'_>) -> Result<Option<Value>, Status> {
        let response = match client.post(&self.request.context, review.document.to_string()).await {
            Ok(body) => self.request.compute(Cost::High, || Ok(review.read(&body))).await?,
            Err(why) => Err(why),
        };
        match response {
            Ok(response) => {
                self.request.warn(response.warnings);
                response.verdict
            }
            Err(why) => {
                let why = format!("failed calling webhook {:?}: {why}", client.webhook.name());
                self.fail(&client.webhook, Status::internal(why))
            }
        }
    }

    /// Applies the failure policy.
    fn fail<T>(&self, webhook: &Webhook, status: Status) -> Result<Option<T>, Status> {
        if !webhook.ignores_failures() {
            return Err(status);
        }
        self.request
            .warn([format!("ignored because of failurePolicy: {status}")]);
        Ok(None)
    }
}
