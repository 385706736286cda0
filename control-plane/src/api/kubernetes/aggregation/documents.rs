//! Keeps the documents of aggregated API servers that are merged into those of this server.
//!
//! **Invariant:** a server that is known to be down is not waited for, and any other at most once per lifetime of its document.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use futures::FutureExt;
use futures::future::join_all;
use gantry_kube_objects::{Json, openapi};
use gantry_kube_translate::api_services;
use gantry_model::DurationMs;
use serde_json::Value;

use super::backend;
use crate::context::Context;

/// How long a document, or the failure to get one, is kept.
const LIFETIME: DurationMs = DurationMs::secs(30);

/// The documents of one kind.
pub struct Documents {
    kind: DocumentKind,
    /// By the names of their APIServices.
    kept: Mutex<BTreeMap<String, Fetched>>,
}

/// What is fetched.
#[derive(Clone, Copy)]
pub enum DocumentKind {
    /// The `APIResourceList`.
    ResourceList,
    /// The part of `/openapi/v2` about the API version.
    Swagger,
}

struct Fetched {
    /// The APIService with its status, so that a recovery ends a kept failure.
    service: Value,
    /// In monotonic time.
    expires_at: DurationMs,
    document: Option<Value>,
}

impl Documents {
    pub fn new(kind: DocumentKind) -> Self {
        Self {
            kind,
            kept: Mutex::default(),
        }
    }

    /// Returns the documents of the servers that answer.
    pub async fn current(&self, context: &Context, services: &[Value]) -> BTreeMap<String, Value> {
        let now = context.env.monotonic();
        self.lock()
            .retain(|_, kept| now < kept.expires_at && services.contains(&kept.service));
        let mut fetches = Vec::new();
        for service in services {
            let is_kept = self.lock().contains_key(service.text("metadata.name"));
            if !is_kept && !api_services::is_unavailable(service) {
                fetches.push(self.fetch(context, service).boxed());
            }
        }
        join_all(fetches).await;
        let kept = self.lock();
        kept.iter()
            .filter_map(|(name, fetched)| Some((name.clone(), fetched.document.clone()?)))
            .collect()
    }

    async fn fetch(&self, context: &Context, service: &Value) {
        let document = match self.kind {
            DocumentKind::ResourceList => backend::resource_list(context, service).await.ok(),
            DocumentKind::Swagger => {
                let whole = backend::document(context, service, "/openapi/v2").await.ok();
                whole.map(|whole| openapi::swagger_part(whole, &backend::root(service)))
            }
        };
        let fetched = Fetched {
            service: service.clone(),
            expires_at: context.env.monotonic().saturating_add(LIFETIME),
            document,
        };
        self.lock().insert(service.text("metadata.name").to_string(), fetched);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Fetched>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
