//! Keeps an isolated namespace to the hosts and ports that it has been given.
//!
//! For example, `shop` has been given `*.shop.example.com` and the ports 8000 to 8099. A rule for `www.example.com` is refused, even if
//! an administrator writes it. So is an update of the namespace that takes away port 8000 while a service publishes it.
//!
//! **Invariant:** every stored state satisfies the settings, and no replica runs that was started before its namespace was isolated.
//! Out of scope: nodes (`gantry-scheduler`), connections (`gantry-netplan`) and builds (`crate::builds`).

use std::collections::BTreeSet;

use gantry_model::resource::{Isolation, Kind, Listener, ListenerProtocol};
use gantry_model::spec::{HostPattern, Protocol};
use gantry_model::{ApiError, Name};
use gantry_state::{Claimant, Object, Op, Source, State};

use super::preview_hosts::preview_hosts;
use crate::admission::networking::hosts;

/// A host or a port that a namespace must have been given.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Lacking {
    /// `host` or `port`, as in the option of `gantry namespace update`.
    kind: &'static str,
    value: String,
}

/// Checks services, frontends, routes and gateways that a namespace writes. Returns whether the write must conflict with a change of
/// its settings.
///
/// # Errors
/// `ErrorCode::Denied` for a host or port that an isolated namespace has not been given, and for a host outside those of a preview.
pub fn check(state: &State, namespace: &Name, written: &[Claimant<'_>]) -> Result<bool, ApiError> {
    let Some(isolation) = state.isolation(namespace) else {
        return check_preview(state, namespace, written).map(|()| false);
    };
    for claimant in written.iter().filter(|claimant| !claimant.is_deleting()) {
        let lacking = lacking(isolation, *claimant);
        if lacking.is_empty() {
            continue;
        }
        let reason = format!(
            "uses {}, which isolated namespace {namespace} has not been given",
            describe(&lacking)
        );
        if lacking
            .iter()
            .any(|lacking| lacking.value == HostPattern::Any.to_string())
        {
            let hint = format!("name one of the hosts that `gantry namespace inspect {namespace}` lists");
            return Err(ApiError::denied(claimant.object(), reason).hint(hint));
        }
        let options = lacking.iter().take(super::LISTED_MAX);
        let options: String = options
            .map(|Lacking { kind, value }| format!(" --add-{kind} '{value}'"))
            .collect();
        return Err(ApiError::denied(claimant.object(), reason).hint(format!(
            "use what `gantry namespace inspect {namespace}` lists, or ask a cluster admin to run `gantry namespace update {namespace}{options}`"
        )));
    }
    let is_exposed = |claimant: &Claimant<'_>| !lacking(&Isolation::default(), *claimant).is_empty();
    Ok(written.iter().any(is_exposed))
}

/// Iterates over the settings of the other isolated namespaces, whose hosts and ports only an administrator can give to this one.
pub fn others<'a>(state: &'a State, namespace: &'a Name) -> impl Iterator<Item = &'a Isolation> {
    let others = state.isolated_namespaces().filter(move |(name, _)| *name != namespace);
    others.map(|(_, isolation)| isolation)
}

/// Checks the namespaces that the operations isolate, or whose settings they change.
pub(super) fn check_changes(state: &State, ops: &[Op]) -> Result<(), ApiError> {
    for object in ops.iter().filter_map(Op::object) {
        let Object::Resource(resource) = object else { continue };
        let Some(isolation) = resource.isolation() else {
            continue;
        };
        let namespace = &resource.metadata.name;
        let stored = state.isolation(namespace);
        if stored.is_none() {
            check_stopped(state, namespace)?;
            check_external_names(state, namespace)?;
        }
        if stored != Some(isolation) {
            check_existing(state, namespace, isolation)?;
        }
    }
    Ok(())
}

/// A running container cannot enter a user namespace.
fn check_stopped(state: &State, namespace: &Name) -> Result<(), ApiError> {
    let mut replicas = state
        .services_in(namespace)
        .flat_map(|service| state.replicas_of(service.id));
    let Some(running) = replicas.find(|replica| replica.holds_resources()) else {
        return Ok(());
    };
    let reason = format!(
        "cannot be isolated while {} runs, because a container enters its user namespace only when it starts",
        running.object()
    );
    Err(ApiError::conflict(format!("namespace {namespace}"), reason).hint(format!(
        "stop its workloads first, as with `gantry compose -p {namespace} stop` or `kubectl scale -n {namespace} deployments,statefulsets --all --replicas 0`, and start them afterwards"
    )))
}

/// The ingress would connect to such a name from a node's network. Afterwards, only an administrator can add one.
fn check_external_names(state: &State, namespace: &Name) -> Result<(), ApiError> {
    for claimant in state.stored_claimants(Kind::Frontend, namespace) {
        if claimant
            .frontend()
            .is_some_and(|frontend| frontend.external_name.is_some() && frontend.alias_of().is_none())
        {
            let reason = format!("cannot be isolated while {} has an external name", claimant.object());
            let error = ApiError::conflict(format!("namespace {namespace}"), reason);
            return Err(error.hint("delete it first; an administrator can create it again afterwards"));
        }
    }
    Ok(())
}

fn check_existing(state: &State, namespace: &Name, isolation: &Isolation) -> Result<(), ApiError> {
    let mut claimants: Vec<Claimant<'_>> = state.services_in(namespace).map(Claimant::from).collect();
    for kind in [Kind::Frontend, Kind::Route, Kind::Gateway] {
        claimants.extend(state.stored_claimants(kind, namespace));
    }
    for claimant in claimants {
        let lacking = lacking(isolation, claimant);
        if !lacking.is_empty() {
            let reason = format!("would lack {}, which {} uses", describe(&lacking), claimant.object());
            let error = ApiError::conflict(format!("namespace {namespace}"), reason);
            return Err(error.hint("give it that with --add-host or --add-port, or change or delete the object first"));
        }
    }
    Ok(())
}

/// Returns the hosts and ports of an object that `isolation` does not give, including those that a rollout retains.
fn lacking(isolation: &Isolation, claimant: Claimant<'_>) -> BTreeSet<Lacking> {
    let mut lacking = BTreeSet::new();
    // The listeners of the namespace's own gateways have only given hosts.
    let attachments = claimant.attachments();
    let is_on_own_gateways = !attachments.is_empty()
        && attachments
            .iter()
            .all(|attachment| attachment.namespace == *claimant.namespace);
    for rule in claimant.live_rules() {
        let inherits_host = is_on_own_gateways && rule.host == HostPattern::Any;
        if !inherits_host && !isolation.has_host(&rule.host) {
            let value = claimant.public_rule(rule).host.to_string();
            lacking.insert(Lacking { kind: "host", value });
        }
    }
    if let Source::Gateway(gateway) = claimant.source {
        // Those of ListenerSets are checked against the namespaces of the sets.
        let own = gateway
            .listeners
            .iter()
            .filter(|listener| hosts::set_namespace(&listener.name).is_none());
        for listener in own.filter(|listener| !has_listener_host(isolation, listener)) {
            let value = listener.host.to_string();
            lacking.insert(Lacking { kind: "host", value });
        }
    }
    let Some(frontend) = claimant.frontend() else {
        return lacking;
    };
    let published = frontend
        .open_ports()
        .filter_map(|port| Some((port.protocol, port.published?)));
    let health_check = frontend.traffic.health_check_port.map(|port| (Protocol::Tcp, port));
    for (protocol, port) in published.chain(health_check) {
        if !isolation.has_port(protocol, port) {
            let value = format!("{port}/{protocol}");
            lacking.insert(Lacking { kind: "port", value });
        }
    }
    lacking
}

/// Refuses a host outside the [`preview_hosts`], unless the stored object has it.
fn check_preview(state: &State, namespace: &Name, written: &[Claimant<'_>]) -> Result<(), ApiError> {
    let Some(hosts) = preview_hosts(state, namespace) else {
        return Ok(());
    };
    let given = Isolation {
        hosts,
        ..Isolation::default()
    };
    for claimant in written.iter().filter(|claimant| !claimant.is_deleting()) {
        let kept = state
            .claimant(claimant.id)
            .map(|stored| lacking_hosts(&given, stored))
            .unwrap_or_default();
        let lacking = lacking_hosts(&given, *claimant);
        if let Some(host) = lacking.difference(&kept).next() {
            let hint = match given.hosts.first() {
                Some(own) => format!("use {own} or a host under it"),
                None => "its CI rule has been removed: ask a cluster admin to add it again".to_string(),
            };
            let reason = format!("uses host {host}, which does not belong to preview {namespace}");
            return Err(ApiError::denied(claimant.object(), reason).hint(hint));
        }
    }
    Ok(())
}

/// Returns the hosts of an object that `isolation` does not give.
fn lacking_hosts(isolation: &Isolation, claimant: Claimant<'_>) -> BTreeSet<String> {
    lacking(isolation, claimant)
        .into_iter()
        .filter(|lacking| lacking.kind == "host")
        .map(|lacking| lacking.value)
        .collect()
}

/// Returns whether a namespace has been given the host of a listener. TCP and UDP know no host.
#[must_use]
pub fn has_listener_host(isolation: &Isolation, listener: &Listener) -> bool {
    matches!(listener.protocol, ListenerProtocol::Tcp | ListenerProtocol::Udp) || isolation.has_host(&listener.host)
}

fn describe(lacking: &BTreeSet<Lacking>) -> String {
    let items: Vec<String> = lacking
        .iter()
        .map(|Lacking { kind, value }| format!("{kind} {value}"))
        .collect();
    super::list(&items)
}
