//! `x-gantry`: settings that Compose has no keys for. Unlike in other extension fields, unknown keys are errors.
//!
//! At the top level it sets namespace defaults. In a service it extends `deploy`.

use gantry_model::Name;
use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::spec::{
    Affinity, Balance, Constraint, GANG_REPLICAS_MAX, Gang, GenericResource, Mode, PREFERENCES_MAX, PRIORITY_MAX,
    Placement, Preference, ServiceAffinity, ServiceAffinityRule, ServiceSpec, Strategy, TaintEffect, Toleration,
    VolumeRule, WEIGHT_MAX, is_device, parse_device_fraction,
};

use super::scalar::{boolean, choice, integer, name, non_empty_text, parsed};
use super::{Context, keys, policy, workload};
use crate::yaml::cursor::Cursor;

const RULES: &[(&str, ServiceAffinityRule)] = &[
    ("affinity", ServiceAffinityRule::Affinity),
    ("anti_affinity", ServiceAffinityRule::AntiAffinity),
];
const VOLUME_RULES: &[(&str, VolumeRule)] = &[
    ("prefer", VolumeRule::Prefer),
    ("stay", VolumeRule::Stay),
    ("ignore", VolumeRule::Ignore),
];
const EFFECTS: &[(&str, TaintEffect)] = &[
    ("prefer_no_schedule", TaintEffect::PreferNoSchedule),
    ("no_schedule", TaintEffect::NoSchedule),
    ("no_execute", TaintEffect::NoExecute),
];

/// Returns the default placement strategy for the namespace's services.
pub(crate) fn namespace_strategy(root: &Cursor<'_>) -> Option<Strategy> {
    let extension = root.get("x-gantry")?;
    extension.check_keys(keys::X_GANTRY_TOP);
    extension.read("placement", |at| {
        at.check_keys(keys::X_GANTRY_TOP_PLACEMENT);
        at.read("strategy", parsed)
    })
}

/// Applies a service's `x-gantry` to its spec.
pub(crate) fn extend(service: &Cursor<'_>, service_name: &Name, spec: &mut ServiceSpec, context: &Context<'_>) {
    let Some(extension) = service.get("x-gantry") else {
        return;
    };
    extension.check_keys(keys::X_GANTRY);
    if let Some(at) = extension.get("placement") {
        at.check_keys(keys::X_GANTRY_PLACEMENT);
        placement(&at, service_name, &mut spec.placement, context);
        if matches!(spec.mode, Mode::Global | Mode::GlobalJob) && !spec.placement.preferences.is_empty() {
            at.read("spread", |spread| {
                spread.error_with("a global service already has one replica per node", "remove it");
                Some(())
            });
        }
    }
    if let Some(at) = extension.get("disruption") {
        at.check_keys(keys::DISRUPTION);
        spec.placement.max_unavailable = at.read("max_unavailable", parsed);
        spec.placement.disruption_group = at.read("group", parsed);
    }
    if let Some(at) = extension.get("balance") {
        at.check_keys(keys::BALANCE);
        let near_zone = at.read("prefer", |at| choice(at, &[("node", false), ("zone", true)]));
        spec.balance = Balance {
            sticky: at.read("sticky", |at| choice(at, &[("client", true)])).unwrap_or(false),
            near: near_zone.is_some(),
            near_zone: near_zone.unwrap_or(false),
        };
    }
    workload::extend(&extension, spec);
    spec.policy = extension.read("policy", |at| policy::policy(at, &context.namespace));
    if let Some(at) = extension.get("reserve") {
        reserve(&at, spec);
    }
    if let Some(at) = extension.get("kubernetes_store")
        && boolean(&at) == Some(true)
    {
        check_kubernetes_store(&at, spec);
        spec.template.add_kubernetes_store(&context.namespace, service_name);
    }
}

/// The network is not joined implicitly, because every pod of the cluster can then connect to the service.
fn check_kubernetes_store(at: &Cursor<'_>, spec: &ServiceSpec) {
    if spec.stateful.is_none() {
        at.error_with("the replicas need names that outlast them", "add x-gantry.stateful");
    }
    if spec.networks.values().all(|attached| attached.network != POD_NETWORK) {
        at.error_with(
            "the Kubernetes API is only reachable from the network of the pods",
            format!("add a network with {{name: {POD_NETWORK}, external: true}} to the service"),
        );
    }
}

fn placement(at: &Cursor<'_>, service_name: &Name, placement: &mut Placement, context: &Context<'_>) {
    placement.strategy = at.read("strategy", parsed);
    placement.rebalance = at.read("rebalance", parsed);
    placement.gang = gang(at);
    placement
        .constraints
        .extend(at.read_list("constraints", parsed::<Constraint>));
    placement.affinities = at.read_list("affinities", affinity);
    if let Some(list) = at.get("spread") {
        placement.preferences.extend(list.items().iter().filter_map(spread));
        if placement.preferences.len() > PREFERENCES_MAX {
            list.error_with(
                format!("too many spread levels: {}", placement.preferences.len()),
                format!("use at most {PREFERENCES_MAX}"),
            );
        }
    }
    placement.service_affinity = at.read_list("service_affinity", |item| service_affinity(item, service_name, context));
    placement.tolerations = at.read_list("tolerations", toleration);
    placement.priority = at.read("priority", |at| bounded(at, PRIORITY_MAX)).unwrap_or(0);
    placement.volumes = at.read("volumes", |at| choice(at, VOLUME_RULES)).unwrap_or_default();
}

fn gang(placement: &Cursor<'_>) -> Option<Gang> {
    if let (None, Some(minimum)) = (placement.get("gang"), placement.get("gang_min")) {
        minimum.error_with("the service is in no gang", "name one with 'gang'");
    }
    let minimum = placement.read("gang_min", |at| integer(at, 1, i64::from(GANG_REPLICAS_MAX)));
    Some(Gang {
        name: placement.read("gang", non_empty_text)?,
        min_replicas: minimum.and_then(|count| u32::try_from(count).ok()),
    })
}

/// Reads an integer from `-limit` to `limit`.
fn bounded(at: &Cursor<'_>, limit: i32) -> Option<i32> {
    let value = integer(at, i64::from(-limit), i64::from(limit))?;
    i32::try_from(value).ok()
}

fn affinity(at: &Cursor<'_>) -> Option<Affinity> {
    at.check_keys(keys::AFFINITY);
    let (Some(constraint), Some(weight)) = (at.get("constraint"), at.get("weight")) else {
        at.error("'constraint' and 'weight' are required");
        return None;
    };
    Some(Affinity {
        constraint: parsed(&constraint)?,
        weight: bounded(&weight, WEIGHT_MAX)?,
    })
}

fn spread(at: &Cursor<'_>) -> Option<Preference> {
    at.check_keys(keys::SPREAD);
    let by = at.require("by")?;
    let by = parsed(&by)?;
    match at.get("max_skew") {
        None => Some(Preference::Spread(by)),
        Some(skew) => {
            let skew = integer(&skew, 1, i64::from(u32::MAX))?;
            Some(Preference::Even {
                by,
                max_skew: u32::try_from(skew).ok()?,
            })
        }
    }
}

fn service_affinity(at: &Cursor<'_>, service_name: &Name, context: &Context<'_>) -> Option<ServiceAffinity> {
    at.check_keys(keys::SERVICE_AFFINITY);
    let (Some(service_at), rule, weight) = (at.get("service"), at.get("rule"), at.get("weight")) else {
        at.error("'service' is missing");
        return None;
    };
    let service = name(&service_at)?;
    if service == *service_name {
        let help = "use max_replicas_per_node, or spread with max_skew";
        service_at.error_with("a service cannot have an affinity rule for itself", help);
        return None;
    }
    if !context.service_names.contains(&service) {
        service_at.error(format!("service '{service}' not found"));
        return None;
    }
    let rule = match (rule, weight) {
        (Some(rule), None) => choice(&rule, RULES)?,
        (None, Some(weight)) => ServiceAffinityRule::Weight(bounded(&weight, WEIGHT_MAX)?),
        (Some(_), Some(_)) | (None, None) => {
            at.error_with(
                "exactly one of 'rule' and 'weight' is required",
                "use rule: affinity, rule: anti_affinity or weight: 50",
            );
            return None;
        }
    };
    Some(ServiceAffinity {
        service,
        within: at.read("within", parsed),
        rule,
    })
}

/// Reads an optional key, value and effect, or the word `all`.
fn toleration(at: &Cursor<'_>) -> Option<Toleration> {
    if !at.is_map() {
        return choice(at, &[("all", ())]).map(|()| Toleration::default());
    }
    at.check_keys(keys::TOLERATION);
    Some(Toleration {
        key: at.read("key", non_empty_text),
        value: at.read("value", non_empty_text),
        effect: at.read("effect", |at| choice(at, EFFECTS)),
        duration: None,
    })
}

/// Reads a number of devices. A fraction is stored in the spec, and is part of one device.
fn device_count(at: &Cursor<'_>, spec: &mut ServiceSpec) -> Option<u64> {
    let text = non_empty_text(at)?;
    if let Ok(count @ 1..) = text.parse::<i64>() {
        return Some(count.unsigned_abs());
    }
    let Some(permille) = parse_device_fraction(&text) else {
        at.error_with(
            format!("invalid number of devices '{text}'"),
            "use a whole number, or a fraction of one device from 0.001 to 0.999",
        );
        return None;
    };
    spec.template.first_mut().resources.device_permille = Some(permille);
    Some(1)
}

/// Reads reservations other than CPU and memory: a size for `disk`, and a count or a fraction of one device for anything else.
fn reserve(at: &Cursor<'_>, spec: &mut ServiceSpec) {
    for entry in at.all_entries() {
        let value = match entry.key() {
            "disk" => parsed::<gantry_model::ByteSize>(&entry).map(|size| size.0),
            kind if is_device(kind) => device_count(&entry, spec),
            _ => integer(&entry, 1, i64::MAX).map(i64::unsigned_abs),
        };
        let reservations = &mut spec.template.first_mut().resources.generic_reservations;
        let Some(value) = value else { continue };
        if matches!(entry.key(), "cpu" | "cpus" | "memory") {
            entry.error_key(
                format!("'{}' cannot be reserved here", entry.key()),
                Some("use deploy.resources.reservations".to_string()),
            );
        } else if reservations.iter().any(|other| other.kind == entry.key()) {
            entry.error_key(format!("duplicate reservation '{}'", entry.key()), None);
        } else {
            reservations.push(GenericResource {
                kind: entry.key().to_string(),
                value,
            });
        }
    }
}
