//! Turns the conditions and the failure events of services into alerts.
//!
//! The runs of a cron job are reported as the cron job, which recovers when a later run succeeds. A service that only waits for a
//! failed dependency is not reported.

use gantry_model::event::{Event, EventKind};
use gantry_model::notification::{Alert, AlertKind};
use gantry_model::object::{ConditionKind, ConditionReason, Rollout, Service, ServiceStatus};
use gantry_model::version::ClusterVersion;
use gantry_model::{Name, ObjectRef, Timestamp};
use gantry_state::State;

use super::tracker::Findings;
use crate::operations::health;

/// Failed attempts after which a pull is reported, although it is still retried. With their backoff they take at least 15 seconds.
const PULL_ATTEMPTS_MAX: u32 = 5;

/// Returns the problems of all services. It visits the replicas only of services that have not converged.
pub fn findings(state: &State) -> Findings {
    let mut findings = Findings {
        kinds: &[
            AlertKind::CrashLoop,
            AlertKind::RolloutFailed,
            AlertKind::JobFailed,
            AlertKind::ServiceFailed,
        ],
        ..Findings::default()
    };
    for service in state.services().filter(|service| is_watched(service)) {
        let status = state.status_of(service.id);
        if service.spec.cron.is_some() {
            let healthy_at = service.job.last_success.unwrap_or_default();
            findings.unconfirmed.insert(service.object(), healthy_at);
        } else if !status.is_some_and(ServiceStatus::is_converged) {
            findings.unconfirmed.insert(service.object(), Timestamp(0));
        }
        let Some((kind, reason, since)) = status.and_then(|status| failure(state, service, status)) else {
            continue;
        };
        let owner = service.owner.and_then(|id| state.service(id));
        let is_superseded = owner.is_some_and(|owner| !is_watched(owner) || owner.job.last_success > Some(since));
        if kind != AlertKind::JobFailed || !is_superseded {
            findings
                .alerts
                .push(alert(kind, &owner.unwrap_or(service).reference(), &reason, since));
        }
    }
    findings
}

fn is_watched(service: &Service) -> bool {
    !service.deleting && service.suspension.is_none() && !service.spec.is_one_off()
}

/// Returns the kind of a service's problem, its reason, and its beginning.
fn failure(state: &State, service: &Service, status: &ServiceStatus) -> Option<(AlertKind, String, Timestamp)> {
    let converged = status.condition(ConditionKind::Converged)?;
    let rollout = service.rollout.as_deref();
    let crash_loop = || {
        let reason = gantry_reconcile::crashing_replica(state, service)?;
        Some((AlertKind::CrashLoop, reason, converged.since))
    };
    let Some(failed) = status.condition(ConditionKind::Failed) else {
        if let Some(reason) = service
            .describe_pull()
            .filter(|_| service.pull.attempts >= PULL_ATTEMPTS_MAX)
        {
            return Some((AlertKind::RolloutFailed, reason, converged.since));
        }
        // The condition needs a progress deadline, and waits for as long as any service of the same apply is starting.
        let crashing = if converged.holds { None } else { crash_loop() };
        return crashing.or_else(|| {
            let rolled_back = status.condition(ConditionKind::RolledBack)?;
            let is_automatic = rolled_back.reason == ConditionReason::UpdateFailed;
            is_automatic.then(|| {
                (
                    AlertKind::RolloutFailed,
                    rolled_back.message.to_string(),
                    rolled_back.since,
                )
            })
        });
    };
    let of_kind = |kind| Some((kind, failed.message.to_string(), failed.since));
    match failed.reason {
        ConditionReason::DependencyFailed => None,
        ConditionReason::RolloutPaused if rollout.is_some_and(|rollout| rollout.paused_by_user) => crash_loop(),
        ConditionReason::RolloutPaused | ConditionReason::ImagePullFailed => of_kind(AlertKind::RolloutFailed),
        ConditionReason::ProgressDeadlineExceeded if rollout.is_some_and(Rollout::is_running) => {
            of_kind(AlertKind::RolloutFailed)
        }
        ConditionReason::ProgressDeadlineExceeded => crash_loop().or_else(|| of_kind(AlertKind::ServiceFailed)),
        ConditionReason::CrashLoop => of_kind(AlertKind::CrashLoop),
        ConditionReason::JobFailed => of_kind(AlertKind::JobFailed),
        _ => of_kind(AlertKind::ServiceFailed),
    }
}

/// Returns the failure or update that an event reports. Its condition may be gone before it is observed: a job is deleted after its TTL, and a
/// client rolls back at once.
pub fn alert_of(state: &State, event: &Event) -> Option<Alert> {
    let (kind, reason) = match event.kind {
        EventKind::JobFailed => (AlertKind::JobFailed, format!("the job failed: {}", event.message)),
        // A server of the previous release could not read the kind in the channel's record.
        EventKind::Killed if state.cluster_version() >= Some(ClusterVersion::HISTORY) => {
            return health::killed(state, event).map(|symptom| symptom.to_alert());
        }
        EventKind::ImageUpdated => (AlertKind::ImageUpdated, event.message.clone()),
        EventKind::ImageUpdateBlocked => (AlertKind::ImageUpdateBlocked, event.message.clone()),
        EventKind::RolloutPaused | EventKind::RollbackStarted if event.actor.is_empty() => {
            (AlertKind::RolloutFailed, event.message.clone())
        }
        _ => return None,
    };
    let namespace = Name::new(event.object.namespace.as_str()).ok()?;
    let name = event.object.service_name()?;
    let named = |name: &str| state.service_named(&namespace, &Name::new(name).ok()?);
    let subject = match named(name) {
        Some(service) if service.spec.is_one_off() => return None,
        Some(service) => service.owner.and_then(|id| state.service(id)),
        // A run has the name of its cron job and a timestamp.
        None => name
            .rsplit_once('-')
            .and_then(|(cron, _)| named(cron))
            .filter(|cron| cron.spec.cron.is_some()),
    };
    let object = subject.map_or_else(|| event.object.clone(), Service::reference);
    Some(alert(kind, &object, &reason, event.at))
}

fn alert(kind: AlertKind, service: &ObjectRef, reason: &str, since: Timestamp) -> Alert {
    let name = service.qualified_name();
    let remedy = format!("run `gantry explain {name}` and `gantry logs {name}`");
    Alert::new(kind, &service.to_string(), reason, &remedy, since)
}

#[cfg(test)]
mod tests {
    use gantry_model::ServiceId;
    use gantry_model::object::{PendingImage, ReplicaCounts};
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn pull_that_keeps_failing_is_a_failed_rollout() {
        let name = |text: &str| Name::new(text).expect("a name");
        let mut service = Service::new(
            ServiceId(1),
            name("shop"),
            name("web"),
            Default::default(),
            Timestamp(1),
        );
        service.pull.images.push(PendingImage {
            image: "web:1".to_string(),
            refresh: false,
            digest: None,
        });
        let status: ServiceStatus = from_value(json!({
            "service": service.id, "observed_generation": 1, "observed_revision": 1, "summary": "", "replicas": ReplicaCounts::default(),
            "conditions": [{ "kind": "converged", "holds": false, "reason": "pulling_image", "since": 1 }],
        }))
        .expect("a status");
        for (attempts, expected) in [
            (PULL_ATTEMPTS_MAX - 1, None),
            (PULL_ATTEMPTS_MAX, Some(AlertKind::RolloutFailed)),
        ] {
            service.pull.attempts = attempts;
            let found = failure(&State::default(), &service, &status);
            assert_eq!(found.map(|(kind, _, _)| kind), expected);
        }
    }
}
