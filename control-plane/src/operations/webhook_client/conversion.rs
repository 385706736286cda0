//! Converts custom resources with the webhook of their definition.

use futures::FutureExt;
use gantry_kube_objects::conversion_review::{ResponseError, Review};
use gantry_kube_objects::custom::{Versions, conversion};
use gantry_kube_objects::webhook::Webhook;
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_kube_translate::uid;
use gantry_model::ApiError;
use serde_json::{Value, json};

use super::{CallError, post};
use crate::context::{Context, Cost, WebhookClient};

/// How long a webhook may take, as in kube-apiserver.
const TIMEOUT_SECONDS: u64 = 30;

/// The encoded size of the objects in one call, unless a single one is larger. The response then stays within the limits of a body.
const BATCH_BYTES: usize = 256 << 10;

/// The client of a conversion webhook.
pub struct Converter {
    /// Any version of the type.
    resource: ResourceType,
    client: WebhookClient,
}

/// Why a batch of objects was not converted.
#[derive(Debug, thiserror::Error)]
enum ConversionError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Isolation(#[from] ApiError),
    #[error(transparent)]
    Response(#[from] ResponseError),
}

impl Converter {
    /// Returns `None` if the type has no conversion webhook.
    pub fn of(resource: &ResourceType) -> Option<Self> {
        let config = conversion::webhook(resource)?.at("clientConfig");
        let webhook = Webhook {
            spec: json!({"clientConfig": config, "timeoutSeconds": TIMEOUT_SECONDS}),
            is_mutating: false,
        };
        Some(Self {
            resource: resource.clone(),
            client: WebhookClient::new(webhook),
        })
    }

    /// Converts and prunes the objects that are not in this API version yet. After an error, the objects are unusable.
    pub async fn convert(
        &self,
        context: &Context,
        versions: &Versions,
        objects: Vec<&mut Value>,
        api_version: &str,
    ) -> Result<(), Status> {
        for batch in batches(objects, api_version) {
            let called = self.call(context, versions, batch, api_version).boxed().await;
            called.map_err(|why| {
                let kind = self.resource.qualified_kind();
                Status::internal(format!("conversion webhook for {kind} to {api_version} failed: {why}"))
            })?;
        }
        Ok(())
    }

    async fn call(
        &self,
        context: &Context,
        versions: &Versions,
        mut objects: Vec<&mut Value>,
        api_version: &str,
    ) -> Result<(), ConversionError> {
        let originals = objects.iter_mut().map(|object| object.take()).collect();
        let review = Review::new(
            &self.resource,
            originals,
            api_version,
            &uid::generate(context.env.as_ref()),
        );
        let body = post(context, &self.client, review.document.to_string()).await?;
        let read = context.isolation.run(Cost::High, || Ok(review.read(&body))).await;
        let converted = read??;
        for (object, mut converted) in objects.into_iter().zip(converted) {
            versions.prune(&mut converted);
            *object = converted;
        }
        Ok(())
    }
}

/// Groups the objects that are in another version.
fn batches<'a>(objects: Vec<&'a mut Value>, api_version: &str) -> Vec<Vec<&'a mut Value>> {
    let mut batches: Vec<Vec<&mut Value>> = Vec::new();
    let mut bytes = 0;
    for object in objects
        .into_iter()
        .filter(|object| object.text("apiVersion") != api_version)
    {
        let size = object.to_string().len();
        bytes += size;
        match batches.last_mut() {
            Some(batch) if bytes <= BATCH_BYTES => batch.push(object),
            _ => {
                batches.push(vec![object]);
                bytes = size;
            }
        }
    }
    batches
}
