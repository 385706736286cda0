//! Reads the [numbers by which services scale](gantry_model::spec::MetricTarget), and passes them to the controller.
//!
//! Each service has a job of its own, so that a source that hangs delays no other.
//!
//! **Invariant:** it has no timer while no service has a metric.

use std::collections::BTreeSet;
use std::time::Duration;

use gantry_leader::{MetricSample, NoMetricSource, concealed_message, metric_source};
use gantry_model::demand::parse_metric;
use gantry_model::event::EventKind;
use gantry_model::limits::{CONTAINER_MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{Service, Suspension};
use gantry_model::spec::MetricTarget;
use gantry_model::{ApiError, DurationMs, ServiceId};
use gantry_proto::Convert;
use gantry_proto::internal::ReadMetricRequest;
use gantry_state::{Change, NewEvent, Object, Op, State, Transaction};

use crate::agents::client;
use crate::context::Context;
use crate::runner::{Activation, Changes, Jobs, Next, Schedule, Task, Trigger};

/// The pause between two readings, which is also the longest that work waits until its sleeping service wakes.
const INTERVAL: Duration = Duration::from_secs(2);

/// The time limit of the command or the request.
const READ_TIMEOUT: DurationMs = DurationMs::secs(5);

/// That of the call to the agent.
const CALL_TIMEOUT: Duration = Duration::from_secs(7);

/// The consecutive failures at which an event is recorded. Fewer are normal while the source starts.
const FAILURES_REPORTED: u32 = 3;

/// The consecutive readings after which earlier failures are forgotten: about five minutes.
const READINGS_STABLE: u32 = 150;

/// Starts a reader for each service that has a metric.
#[derive(Default)]
pub struct ReadMetrics {
    readers: Jobs<ServiceId>,
    running: BTreeSet<ServiceId>,
}

#[tonic::async_trait]
impl Task for ReadMetrics {
    fn schedule(&self) -> Schedule {
        Schedule::new(
            "scaling-metrics",
            Trigger::Changes(|change| service_with_metric(change).is_some()),
        )
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let (state, changes) = activation.take_changes().await;
        let mut due = Vec::from_iter(self.readers.take_finished().into_iter().map(|job| job.key));
        self.running.retain(|id| !due.contains(id));
        match changes {
            Changes::Unknown => due.extend(state.services().map(|service| service.id)),
            Changes::Known(changes) => due.extend(changes.iter().filter_map(service_with_metric)),
        }
        for id in due {
            if state.service(id).and_then(target_of).is_some() && self.running.insert(id) {
                self.readers.spawn(activation, id, follow(activation.clone(), id));
            }
        }
        Ok(Next::Idle)
    }
}

fn service_with_metric(change: &Change) -> Option<ServiceId> {
    let Some(Object::Service(service)) = change.after.as_deref() else {
        return None;
    };
    target_of(service).map(|_| service.id)
}

/// Returns the metric of a service that it can scale or wake.
fn target_of(service: &Service) -> Option<&MetricTarget> {
    let is_off = service.deleting || service.suspension == Some(Suspension::Stopped) || !service.quarantine.is_empty();
    service.spec.metric_target().filter(|_| !is_off)
}

/// Reads the metric of a service for as long as it has one.
async fn follow(activation: Activation, id: ServiceId) {
    let Activation { context, term, .. } = &activation;
    let mut readings = Readings::default();
    loop {
        let state = context.raft.shared_state();
        let Some((service, target)) = state
            .service(id)
            .and_then(|service| Some((service, target_of(service)?)))
        else {
            return;
        };
        let reading = read(context, &state, service, target).await;
        let value = reading.as_ref().ok().copied();
        term.report_metrics(vec![MetricSample::Metric { service: id, value }]);
        let message = match reading {
            Ok(_) => readings.succeeded().map(str::to_string),
            Err(error) => readings.failed().map(|message| format!("{message}: {error}")),
        };
        if let Some(message) = message {
            record(context, service, &message).await;
        }
        drop(state);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Decides which readings of one metric are worth an event. Each method returns the message, if there is one.
#[derive(Default)]
struct Readings {
    consecutive_failures: u32,
    consecutive_successes: u32,
    /// The runs of failures since the source was last stable. Each restarts the wait before a scale-in, however short it is.
    interruptions: u32,
}

impl Readings {
    fn succeeded(&mut self) -> Option<&'static str> {
        self.consecutive_successes = self.consecutive_successes.saturating_add(1);
        if self.consecutive_successes >= READINGS_STABLE {
            self.interruptions = 0;
        }
        (std::mem::take(&mut self.consecutive_failures) >= FAILURES_REPORTED).then_some("read its metric again")
    }

    fn failed(&mut self) -> Option<&'static str> {
        self.consecutive_successes = 0;
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        if self.consecutive_failures > 1 {
            let is_lasting = self.consecutive_failures == FAILURES_REPORTED;
            return is_lasting.then_some("failed to read its metric, so no replica is removed");
        }
        self.interruptions = self.interruptions.saturating_add(1);
        let is_recurring = self.interruptions == FAILURES_REPORTED;
        is_recurring.then_some("repeatedly fails to read its metric, and each failure delays the removal of replicas")
    }
}

/// Why a metric has no value.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Source(#[from] NoMetricSource),
    #[error("{}: {}", .0.object, .0.reason)]
    Node(ApiError),
    #[error("{replica}: {reason}")]
    Failed { replica: String, reason: String },
}

/// Returns the number in thousandths.
async fn read(context: &Context, state: &State, service: &Service, target: &MetricTarget) -> Result<u64, ReadError> {
    let replica = metric_source(state, service, &target.service)?;
    let node = client::node_of(state, replica).map_err(ReadError::Node)?;
    let request = ReadMetricRequest {
        replica: replica.id.0,
        action: target.action.to_proto(),
        timeout_ms: READ_TIMEOUT.0,
    };
    let mut agent = client::agent(context, node);
    let reply = client::call(node, CALL_TIMEOUT, agent.read_metric(request)).await;
    let reply = reply.map_err(ReadError::Node)?;
    let mut reason = match parse_metric(&reply.output) {
        _ if !reply.error.is_empty() => reply.error,
        Some(value) => return Ok(value),
        None => format!("expected one number of at least 0, but got '{}'", reply.output.trim()),
    };
    // Viewers read the event.
    for spec in state
        .service(replica.service)
        .into_iter()
        .chain([service])
        .map(|service| &service.spec)
    {
        reason = concealed_message(spec, &reason).to_string();
    }
    Err(ReadError::Failed {
        replica: replica.name(),
        reason: truncate(&reason, CONTAINER_MESSAGE_BYTES_MAX).to_string(),
    })
}

/// Records an event, which `explain` shows until the service next scales.
async fn record(context: &Context, service: &Service, message: &str) {
    let event = NewEvent::new(service.reference(), EventKind::Autoscaled, message);
    let step = |_: &State| Transaction::new(context.env.now(), vec![Op::Record(event.clone())]);
    if let Err(error) = context.commit_step(step).await {
        tracing::debug!(%error, "failed to record the state of a metric");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scattered_failures_are_reported_once_until_the_source_is_stable() {
        let mut readings = Readings::default();
        let mut events = |successes: u32| {
            let mut count = 0;
            for _ in 0..10 {
                count += usize::from(readings.failed().is_some());
                assert!((0..successes).all(|_| readings.succeeded().is_none()));
            }
            count
        };
        assert_eq!([events(7), events(READINGS_STABLE), events(7)], [1, 0, 1]);
    }
}
