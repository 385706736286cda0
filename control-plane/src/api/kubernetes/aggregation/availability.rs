//! The leader's task that keeps the condition `Available` of APIServices.
//!
//! **Invariant:** it writes only when the result of a check changes, and has no timer while no other server is registered.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use gantry_kube_objects::{Json, KubeKind};
use gantry_kube_translate::api_services::{self, Availability};
use gantry_kube_translate::document;
use gantry_kube_translate::network::endpoints_of;
use gantry_model::{ApiError, DurationMs};
use gantry_state::State;
use serde_json::Value;

use super::backend;
use crate::context::Context;
use crate::runner::{Activation, Next, Pause, Schedule, Task, Trigger};

/// Minimum time between two looks at the APIServices and their endpoints.
const PAUSE: Duration = Duration::from_secs(1);

/// Interval between the checks of an available server, as in kube-apiserver.
const INTERVAL_AVAILABLE: DurationMs = DurationMs::secs(30);

/// Interval between the checks of any other.
const INTERVAL_UNAVAILABLE: DurationMs = DurationMs::secs(3);

/// What a check has seen. A change of any of it makes the next one due.
#[derive(PartialEq)]
struct Subject {
    service: Value,
    has_service: bool,
    endpoints: usize,
}

/// Checks the servers of the APIServices.
#[derive(Default)]
pub struct CheckApiServices {
    /// The last check of each APIService, and when the next is due on the monotonic clock.
    checked: BTreeMap<String, (Subject, DurationMs)>,
}

#[tonic::async_trait]
impl Task for CheckApiServices {
    fn schedule(&self) -> Schedule {
        Schedule::new("api-services", Trigger::GENERIC_RESOURCES).with_pause(Pause::fixed(PAUSE))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let subjects = subjects(&context.raft.state());
        let next = if subjects.is_empty() {
            Next::Idle
        } else {
            Next::After(PAUSE)
        };
        let now = context.env.monotonic();
        self.checked
            .retain(|_, (subject, due_at)| now < *due_at && subjects.contains(subject));
        let mut checks = Vec::new();
        for subject in subjects {
            if !self.checked.contains_key(subject.service.text("metadata.name")) {
                checks.push(check(context, subject).boxed());
            }
        }
        for (subject, due_at) in join_all(checks).await {
            self.checked
                .insert(subject.service.text("metadata.name").to_string(), (subject, due_at));
        }
        Ok(next)
    }
}

fn subjects(state: &State) -> Vec<Subject> {
    let subject = |service: Value| {
        let namespace = service.text("spec.service.namespace");
        let name = service.text("spec.service.name");
        let port = service
            .integer("spec.service.port")
            .and_then(|port| u16::try_from(port).ok());
        Subject {
            has_service: document::read(state, KubeKind::Service, namespace, name).is_some(),
            endpoints: endpoints_of(state, namespace, name, port.unwrap_or(443)).len(),
            service,
        }
    };
    api_services::all_remote(state).into_iter().map(subject).collect()
}

/// Checks a server and records the result. Returns when the next check is due.
async fn check(context: &Context, subject: Subject) -> (Subject, DurationMs) {
    let (reason, message) = match backend::resource_list(context, &subject.service).await {
        Ok(_) => ("Passed", "all checks passed".to_string()),
        Err(status) if subject.endpoints > 0 => ("FailedDiscoveryCheck", status.message),
        Err(status) if subject.has_service => ("MissingEndpoints", status.message),
        Err(status) => ("ServiceNotFound", status.message),
    };
    let result = Availability {
        is_available: reason == "Passed",
        reason,
        message,
    };
    let record = |state: &State| api_services::record(state, context.env.as_ref(), &subject.service, &result);
    if let Err(error) = context.commit_step(record).await {
        tracing::warn!(%error, "failed to record the availability of an APIService; retrying");
    }
    let interval = if result.is_available {
        INTERVAL_AVAILABLE
    } else {
        INTERVAL_UNAVAILABLE
    };
    (subject, context.env.monotonic().saturating_add(interval))
}
