//! Keeps the resource lists of aggregated API servers for aggregated discovery.
//!
//! **Invariant:** a server that is known to be down is not waited for, and any other at most once per lifetime of its list.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use futures::FutureExt;
use futures::future::join_all;
use gantry_kube_objects::Json;
use gantry_kube_translate::api_services;
use gantry_model::DurationMs;
use serde_json::Value;

use super::backend;
use crate::context::Context;

/// How long a list, or the failure to get one, is kept.
const LIFETIME: DurationMs = DurationMs::secs(30);

/// The lists by the names of their APIServices.
#[derive(Default)]
pub struct ResourceLists(Mutex<BTreeMap<String, Fetched>>);

struct Fetched {
    /// The APIService with its status, so that a recovery ends a kept failure.
    service: Value,
    /// In monotonic time.
    expires_at: DurationMs,
    list: Option<Value>,
}

impl ResourceLists {
    /// Returns the lists of the servers that answer.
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
            .filter_map(|(name, fetched)| Some((name.clone(), fetched.list.clone()?)))
            .collect()
    }

    async fn fetch(&self, context: &Context, service: &Value) {
        let list = backend::resource_list(context, service).await.ok();
        let fetched = Fetched {
            service: service.clone(),
            expires_at: context.env.monotonic().saturating_add(LIFETIME),
            list,
        };
        self.lock().insert(service.text("metadata.name").to_string(), fetched);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Fetched>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
