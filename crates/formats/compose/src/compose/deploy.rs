//! `deploy`: replica count, placement and rollout settings. Defaults follow Swarm.

use gantry_model::spec::{
    Constraint, ConstraintKey, ConstraintOp, EndpointMode, FailureAction, Mode, Placement, Preference, UpdateConfig,
    UpdateOrder,
};

use super::keys;
use super::scalar::{choice, count, duration, non_empty_text, parsed, scalar};
use crate::yaml::cursor::Cursor;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ModeName {
    Replicated,
    Global,
    ReplicatedJob,
    GlobalJob,
}

const MODES: &[(&str, ModeName)] = &[
    ("replicated", ModeName::Replicated),
    ("global", ModeName::Global),
    ("replicated-job", ModeName::ReplicatedJob),
    ("global-job", ModeName::GlobalJob),
];

const ENDPOINT_MODES: &[(&str, EndpointMode)] = &[
    ("vip", EndpointMode::Vip),
    ("dnsrr", EndpointMode::Dnsrr),
    ("none", EndpointMode::None),
];
const ORDERS: &[(&str, UpdateOrder)] = &[
    ("stop-first", UpdateOrder::StopFirst),
    ("start-first", UpdateOrder::StartFirst),
];
const FAILURE_ACTIONS: &[(&str, FailureAction)] = &[
    ("pause", FailureAction::Pause),
    ("continue", FailureAction::Continue),
    ("rollback", FailureAction::Rollback),
];

/// `deploy.mode` with `deploy.replicas` or `scale`, which must agree.
pub(crate) fn mode(service: &Cursor<'_>) -> Mode {
    let deploy = service.get("deploy");
    let word = deploy
        .as_ref()
        .and_then(|deploy| deploy.read("mode", |at| choice(&at.deferring(), MODES)));
    let replicas_at = deploy.as_ref().and_then(|deploy| deploy.get("replicas"));
    let scale_at = service.get("scale");
    let requested = replicas_at.as_ref().and_then(count);
    let scaled = scale_at.as_ref().and_then(count);
    if let (Some(requested), Some(scaled), Some(at)) = (requested, scaled, &scale_at)
        && requested != scaled
    {
        at.error(format!("scale {scaled} differs from deploy.replicas {requested}"));
    }
    let given = requested.or(scaled);
    let replicas = given.unwrap_or(1);
    match word.unwrap_or(ModeName::Replicated) {
        ModeName::Replicated => Mode::Replicated { replicas },
        ModeName::ReplicatedJob => Mode::ReplicatedJob {
            completions: replicas,
            parallelism: replicas,
        },
        global @ (ModeName::Global | ModeName::GlobalJob) => {
            for at in replicas_at.iter().chain(&scale_at) {
                at.warn_ignored("a global service has one replica per node");
            }
            if global == ModeName::Global {
                Mode::Global
            } else {
                Mode::GlobalJob
            }
        }
    }
}

/// Returns whether the number of replicas is given, or follows from the mode.
pub(crate) fn has_count(service: &Cursor<'_>, mode: Mode) -> bool {
    let has_replicas = service
        .get("deploy")
        .is_some_and(|deploy| deploy.get("replicas").is_some());
    has_replicas || service.get("scale").is_some() || !matches!(mode, Mode::Replicated { .. })
}

/// `deploy.endpoint_mode`.
pub(crate) fn endpoint_mode(deploy: &Cursor<'_>) -> EndpointMode {
    deploy
        .read("endpoint_mode", |at| choice(&at.deferring(), ENDPOINT_MODES))
        .unwrap_or_default()
}

/// `deploy.placement`, plus the node constraints implied by `platform`.
pub(crate) fn placement(service: &Cursor<'_>, mode: Mode) -> Placement {
    let mut placement = Placement::default();
    if let Some(deploy) = service.get("deploy")
        && let Some(at) = deploy.get("placement")
    {
        at.check_keys(keys::PLACEMENT);
        if let Some(list) = at.get("constraints").map(Cursor::deferring) {
            placement.constraints = list.items().iter().filter_map(parsed).collect();
        }
        if let Some(list) = at.get("preferences").map(Cursor::deferring) {
            placement.preferences = list.items().iter().filter_map(preference).collect();
        }
        if let Some(limit) = at.get("max_replicas_per_node") {
            placement.max_replicas_per_node = count(&limit).unwrap_or(0);
            if placement.max_replicas_per_node > 0 && matches!(mode, Mode::Global | Mode::GlobalJob) {
                limit.warn_ignored("a global service has one replica per node");
                placement.max_replicas_per_node = 0;
            }
        }
    }
    if let Some(platform) = service.read("platform", platform) {
        placement.constraints.extend(platform_constraints(&platform));
    }
    placement
}

fn preference(at: &Cursor<'_>) -> Option<Preference> {
    at.check_keys(keys::PREFERENCE);
    let spread = at.require("spread")?;
    parsed::<ConstraintKey>(&spread).map(Preference::Spread)
}

/// Reads `OS[/ARCHITECTURE[/VARIANT]]`, or an architecture alone.
pub(crate) fn platform(at: &Cursor<'_>) -> Option<String> {
    const ARCHITECTURES: &[&str] = &[
        "386", "aarch64", "amd64", "arm", "arm64", "ppc64le", "riscv64", "s390x", "x86_64", "x86-64",
    ];
    let text = non_empty_text(at)?.to_ascii_lowercase();
    match text.split('/').collect::<Vec<_>>()[..] {
        [architecture] if ARCHITECTURES.contains(&architecture) => Some(format!("linux/{text}")),
        ["linux", ..] if !text.split('/').any(str::is_empty) => Some(text),
        _ => {
            at.error_with(
                format!("platform '{text}' is not supported"),
                "use linux/ARCHITECTURE, such as linux/amd64",
            );
            None
        }
    }
}

/// Converts a platform to constraints. The variant selects an image, not a node.
fn platform_constraints(platform: &str) -> Vec<Constraint> {
    let mut parts = platform.split('/');
    let system = parts.next().unwrap_or_default();
    let architecture = parts.next();
    let equal = |key: ConstraintKey, value: &str| Constraint {
        key,
        op: ConstraintOp::Equal,
        value: value.to_string(),
    };
    let mut constraints = vec![equal(ConstraintKey::Os, system)];
    if let Some(architecture) = architecture {
        let canonical = match architecture {
            "x86_64" | "x86-64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        constraints.push(equal(ConstraintKey::Arch, canonical));
    }
    constraints
}

/// `deploy.update_config`.
pub(crate) fn update(deploy: &Cursor<'_>) -> UpdateConfig {
    deploy.read_or_default("update_config", rollout)
}

/// `deploy.rollback_config`.
pub(crate) fn rollback(deploy: &Cursor<'_>) -> UpdateConfig {
    let config = deploy.read("rollback_config", |at| {
        let mut config = rollout(at);
        if config.failure_action == FailureAction::Rollback {
            at.get("failure_action")?
                .warn_ignored("a failed rollback cannot be rolled back, so it pauses");
            config.failure_action = FailureAction::Pause;
        }
        Some(config)
    });
    config.unwrap_or_default()
}

fn rollout(at: &Cursor<'_>) -> UpdateConfig {
    at.check_keys(keys::UPDATE_CONFIG);
    let default = UpdateConfig::default();
    let parallelism = at.read("parallelism", count);
    let mut config = UpdateConfig {
        delay: at.read("delay", duration).unwrap_or(default.delay),
        failure_action: at
            .read("failure_action", |at| choice(&at.deferring(), FAILURE_ACTIONS))
            .unwrap_or(default.failure_action),
        monitor: at.read("monitor", duration).unwrap_or(default.monitor),
        max_failure_permille: at
            .read("max_failure_ratio", permille)
            .unwrap_or(default.max_failure_permille),
        order: at.read("order", |at| choice(at, ORDERS)).unwrap_or(default.order),
        ..default
    };
    config.allow_downtime = config.order == UpdateOrder::StopFirst && at.get("order").is_some();
    if let Some(parallelism) = parallelism {
        config.set_parallelism(parallelism);
    }
    config
}

/// Reads a ratio from 0 to 1, rounded to thousandths.
fn permille(at: &Cursor<'_>) -> Option<u32> {
    let text = scalar(at)?.text.trim();
    match text.parse::<f64>() {
        Ok(ratio) if (0.0..=1.0).contains(&ratio) => Some((ratio * 1000.0).round() as u32),
        Ok(_) | Err(_) => {
            at.error(format!("invalid ratio '{text}': expected a number from 0 to 1"));
            None
        }
    }
}
