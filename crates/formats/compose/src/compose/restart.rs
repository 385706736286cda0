//! `restart` and `deploy.restart_policy`.

use gantry_model::DurationMs;
use gantry_model::spec::{Mode, RestartCondition, RestartPolicy, ServiceSpec};

use super::keys;
use super::scalar::{choice, count, duration, scalar};
use crate::yaml::cursor::Cursor;

/// Swarm's delay between restarts (`api/defaults` of SwarmKit).
const SWARM_DELAY: DurationMs = DurationMs::secs(5);

const CONDITIONS: &[(&str, RestartCondition)] = &[
    ("none", RestartCondition::None),
    ("on-failure", RestartCondition::OnFailure),
    ("any", RestartCondition::Any),
    // Docker Compose also accepts the values of `restart`.
    ("no", RestartCondition::None),
    ("always", RestartCondition::Any),
    ("unless-stopped", RestartCondition::Any),
];

/// Returns the configured policy, if any. `deploy.restart_policy` takes precedence over `restart`.
pub(crate) fn restart(service: &Cursor<'_>, mode: Mode) -> Option<RestartPolicy> {
    let mut policy = service.read("restart", |at| engine_policy(&at.deferring()));
    if let Some(deploy) = service.get("deploy")
        && let Some(at) = deploy.get("restart_policy")
    {
        policy = Some(swarm_policy(&at, mode));
    }
    if !mode.is_job() {
        return policy;
    }
    if policy
        .as_ref()
        .is_some_and(|policy| policy.condition == RestartCondition::Any)
    {
        service.deferring().error_key(
            "a job cannot be restarted after it succeeds",
            Some("use restart_policy.condition on-failure or none".to_string()),
        );
    }
    Some(policy.unwrap_or(RestartPolicy {
        condition: RestartCondition::OnFailure,
        ..RestartPolicy::default()
    }))
}

/// Applies Compose's default, `no`, unless a setting implies that the service is a server. The cluster replaces a replica that is lost
/// with its node, so one that is lost in a shorter reboot also comes back.
pub(crate) fn allow_completion(service: &Cursor<'_>, spec: &mut ServiceSpec) {
    let is_configured = service.get("restart").is_some() || service.get("deploy").is_some();
    if !is_configured && spec.stateful.is_none() && spec.autoscale.is_none() {
        spec.restart = RestartPolicy::of_compose().into();
    }
}

/// Leaves unhealthy containers running, as Compose does, unless `deploy` asks for Swarm's rules. Limits and reservations alone do not:
/// they are common in files that are written for Compose.
pub(crate) fn keep_unhealthy(service: &Cursor<'_>, spec: &mut ServiceSpec) {
    let is_for_swarm = |deploy: Cursor<'_>| deploy.get("resources").is_none() || deploy.all_entries().len() > 1;
    if service.get("deploy").is_some_and(is_for_swarm) {
        return;
    }
    for container in spec.template.all_mut() {
        container.keeps_unhealthy = container.probes.is_default();
    }
}

/// Reads `no`, `always`, `unless-stopped` or `on-failure[:N]`, with Docker Engine's backoff.
fn engine_policy(at: &Cursor<'_>) -> Option<RestartPolicy> {
    let text = &scalar(at)?.text;
    let (word, attempts) = match text.split_once(':') {
        Some((word, attempts)) => (word, Some(attempts)),
        None => (text.as_str(), None),
    };
    let condition = match word {
        "no" | "false" | "never" | "none" => RestartCondition::None,
        "always" | "unless-stopped" => RestartCondition::Any,
        "on-failure" => RestartCondition::OnFailure,
        _ => {
            at.error_with(
                format!("invalid restart policy '{text}'"),
                "use no, always, unless-stopped, on-failure or on-failure:N",
            );
            return None;
        }
    };
    let max_attempts = match attempts.map(str::parse::<u32>) {
        None => None,
        Some(Ok(attempts)) if condition == RestartCondition::OnFailure => {
            Some(attempts).filter(|attempts| *attempts > 0)
        }
        Some(Ok(_) | Err(_)) => {
            at.error_with(
                format!("invalid restart policy '{text}'"),
                "only on-failure accepts a retry count",
            );
            return None;
        }
    };
    Some(RestartPolicy {
        condition,
        max_attempts,
        ..RestartPolicy::default()
    })
}

fn swarm_policy(at: &Cursor<'_>, mode: Mode) -> RestartPolicy {
    at.check_keys(keys::RESTART_POLICY);
    let delay = at.read("delay", duration).unwrap_or(SWARM_DELAY);
    let condition = if mode.is_job() {
        RestartCondition::OnFailure
    } else {
        RestartCondition::Any
    };
    RestartPolicy {
        condition: at
            .read("condition", |at| choice(&at.deferring(), CONDITIONS))
            .unwrap_or(condition),
        delay,
        delay_max: delay,
        max_attempts: at.read("max_attempts", count).filter(|attempts| *attempts > 0),
        window: at.read("window", duration).unwrap_or(DurationMs::ZERO),
        ..RestartPolicy::default()
    }
}
