//! Updates of the cluster record and its settings.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::Ipv4Addr;

use gantry_leader::admission::pools::PoolChanges;
use gantry_leader::admission::unchanged;
use gantry_model::dns_rule::{DNS_RULES_MAX, DnsAction, DnsRule};
use gantry_model::event::EventKind;
use gantry_model::floating_pool::{FLOATING_ADDRESSES_MAX, FloatingRange};
use gantry_model::net::{AddressRange, Ipv4Net};
use gantry_model::object::{ClusterConfig, ClusterRecord, DefaultCertificate};
use gantry_model::pools::POOLS_MAX;
use gantry_model::spec::DataKind;
use gantry_model::system_ports::host_of;
use gantry_model::version::ClusterVersion;
use gantry_model::{ApiError, DurationMs, Name, ObjectKind, ObjectRef};
use gantry_proto::Convert;
use gantry_proto::api::UpdateClusterRequest;
use gantry_state::{Key, NewEvent, Op, State, Transaction};

use super::{members, version};
use crate::context::Context;

/// Updates the settings named in the request and returns the resulting configuration.
///
/// # Errors
/// Fails without changing anything if a value is invalid or the write fails.
pub async fn update(context: &Context, request: &UpdateClusterRequest) -> Result<ClusterConfig, ApiError> {
    let raise = match request.version {
        Some(target) => Some((
            ClusterVersion(target),
            members::status_via_leader(context).await.servers,
        )),
        None => None,
    };
    let pool_changes = PoolChanges {
        add_replica_pools: parse_pools(&request.add_replica_pools)?,
        add_service_pools: parse_pools(&request.add_service_pools)?,
        remove_pools: parse_pools(&request.remove_pools)?,
        add_floating: parse_floating(&request.add_floating_pools)?,
        remove_floating: parse_floating(&request.remove_floating_pools)?,
    };
    let servers = context.raft.members().servers;
    let addresses = servers
        .iter()
        .filter_map(|server| host_of(&server.address).parse().ok());
    let server_addresses: Vec<Ipv4Addr> = addresses.collect();
    let edit_record = |cluster: &mut ClusterRecord, state: &State| {
        if let Some((target, servers)) = &raise {
            version::check_change(state, servers, cluster.config.version, *target)?;
            cluster.config.version = *target;
        }
        pool_changes.apply(&mut cluster.config, state, &server_addresses)?;
        edit_timing(&mut cluster.config, request)?;
        edit_default_certificate(&mut cluster.config, state, request)?;
        crate::signatures::edit_rules(context, &mut cluster.config, request)?;
        edit(&mut cluster.config, request)
    };
    let changed = change(context, edit_record).await?;
    Ok(changed.config)
}

/// Applies `edit` to the cluster record, commits it, and returns the result. Records an event for each changed setting.
pub(super) async fn change(
    context: &Context,
    edit: impl Fn(&mut ClusterRecord, &State) -> Result<(), ApiError> + Sync,
) -> Result<ClusterRecord, ApiError> {
    let decide = |state: &State| {
        let before = context.cluster(state)?;
        let mut after = before.clone();
        edit(&mut after, state)?;
        after
            .validate()
            .map_err(|violations| violations.into_error("cluster settings"))?;
        let put = (after != *before).then(|| Op::put(after.clone()));
        let event = |text| {
            Op::Record(NewEvent::new(
                ObjectRef::new(ObjectKind::Cluster, &after.name),
                EventKind::Updated,
                text,
            ))
        };
        let events = differences(&before.config, &after.config).map(event);
        let ops = put
            .into_iter()
            .chain(events)
            .chain(gantry_leader::admission::end_relocation_backoffs(state, &after));
        let write = Transaction::new(context.env.now(), ops.collect());
        Ok((after, write.requiring(unchanged(state, Key::Cluster)).into()))
    };
    context.commit_returning(decide).await
}

fn edit(config: &mut ClusterConfig, request: &UpdateClusterRequest) -> Result<(), ApiError> {
    set(&mut config.placement, "placement", request.placement)?;
    set(&mut config.rebalance, "rebalance", request.rebalance)?;
    set(&mut config.ingress_nodes, "ingress_nodes", request.ingress_nodes)?;
    config.consolidation.enabled = request.consolidate.unwrap_or(config.consolidation.enabled);
    config.consolidation.headroom = request.headroom.unwrap_or(config.consolidation.headroom);
    config.max_token_ttl = request.max_token_ttl_ms.map_or(config.max_token_ttl, DurationMs);
    if request.image_copies == Some(0) {
        return Err(invalid("the number of image copies must not be 0")
            .hint("specify at least 1 copy, or images would be lost"));
    }
    config.image_copies = request.image_copies.unwrap_or(config.image_copies);
    config.dual_stack = request.dual_stack.unwrap_or(config.dual_stack);
    if config.dual_stack && config.version < ClusterVersion::TRIALS {
        let reason = format!("dual stack requires cluster version {}", ClusterVersion::TRIALS);
        return Err(invalid(reason).hint("finish the upgrade of the cluster with --cluster-version"));
    }
    edit_dns_rules(&mut config.dns_rules, request)?;
    edit_allowed_addresses(&mut config.allowed_addresses, request)
}

fn edit_default_certificate(
    config: &mut ClusterConfig,
    state: &State,
    request: &UpdateClusterRequest,
) -> Result<(), ApiError> {
    let allowed = &request.default_certificate_namespaces;
    match (request.default_certificate.as_deref(), allowed.is_empty()) {
        (None, true) => {}
        (Some("none"), true) => config.default_certificate = None,
        (None, false) | (Some(_), true) => {
            return Err(
                invalid("a default certificate needs a secret and the namespaces that may use it")
                    .hint("use both --default-tls NAMESPACE/NAME and --default-tls-for NAMESPACES"),
            );
        }
        (Some(secret), false) => {
            let certificate = parse_default_certificate(secret, allowed)?;
            check_default_certificate(state, &certificate)?;
            config.default_certificate = Some(Box::new(certificate));
        }
    }
    Ok(())
}

fn parse_default_certificate(secret: &str, allowed: &[String]) -> Result<DefaultCertificate, ApiError> {
    let Some((namespace, name)) = secret.split_once('/') else {
        return Err(invalid(
            "the default certificate must be a secret, written as NAMESPACE/NAME",
        ));
    };
    let named = allowed.iter().map(String::as_str).filter(|text| *text != "*");
    let named: Result<BTreeSet<Name>, _> = named.map(Name::new).collect();
    Ok(DefaultCertificate {
        namespace: Name::new(namespace).map_err(invalid)?,
        secret: Name::new(name).map_err(invalid)?,
        allowed_namespaces: named.map_err(invalid)?,
        allows_all: allowed.iter().any(|text| text == "*"),
    })
}

/// Rejects a mistyped name, which would take a working certificate from all its hosts.
fn check_default_certificate(state: &State, certificate: &DefaultCertificate) -> Result<(), ApiError> {
    let DefaultCertificate { namespace, secret, .. } = certificate;
    let Some(record) = state.data_named(DataKind::Secret, namespace, secret) else {
        return Err(invalid(format!("secret {namespace}/{secret} does not exist"))
            .hint("create it, or wait until its certificate has been issued"));
    };
    if super::tls_secret::expiry(record).is_none() || !super::tls_secret::has_matching_key(record, record) {
        return Err(
            invalid(format!("secret {namespace}/{secret} lacks a certificate or its key"))
                .hint("store both in the secret, in PEM form"),
        );
    }
    Ok(())
}

fn parse_pools(texts: &[String]) -> Result<Vec<Ipv4Net>, ApiError> {
    if texts.len() > 2 * POOLS_MAX {
        return Err(invalid(format!("a cluster has at most {POOLS_MAX} pools of each kind")));
    }
    texts.iter().map(|text| text.parse().map_err(invalid)).collect()
}

fn parse_floating(texts: &[String]) -> Result<BTreeSet<Ipv4Addr>, ApiError> {
    let mut addresses = BTreeSet::new();
    for text in texts {
        addresses.extend(text.parse::<FloatingRange>().map_err(invalid)?.addresses());
        if addresses.len() > FLOATING_ADDRESSES_MAX {
            return Err(invalid(format!(
                "the floating pool has at most {FLOATING_ADDRESSES_MAX} addresses"
            )));
        }
    }
    Ok(addresses)
}

fn edit_allowed_addresses(allowed: &mut Vec<AddressRange>, request: &UpdateClusterRequest) -> Result<(), ApiError> {
    for text in &request.disallow_addresses {
        let removed: AddressRange = text.parse().map_err(invalid)?;
        if !allowed.contains(&removed) {
            return Err(invalid(format!("{removed} is not an entry of the allowed addresses"))
                .hint("list the entries with `gantry cluster update`, and remove one as it is written there"));
        }
        allowed.retain(|range| *range != removed);
    }
    for text in &request.allow_addresses {
        allowed.push(text.parse().map_err(invalid)?);
    }
    allowed.sort_unstable();
    allowed.dedup();
    Ok(())
}

fn edit_dns_rules(rules: &mut Vec<DnsRule>, request: &UpdateClusterRequest) -> Result<(), ApiError> {
    if request.set_dns_rules.len() > DNS_RULES_MAX {
        return Err(invalid(format!("a cluster has at most {DNS_RULES_MAX} DNS rules")));
    }
    for name in &request.remove_dns_rules {
        let name = name.trim_end_matches('.');
        let Some(index) = rules.iter().position(|rule| rule.name().eq_ignore_ascii_case(name)) else {
            return Err(invalid(format!("there is no DNS rule for {name:?}"))
                .hint("list the rules with `gantry cluster update`"));
        };
        rules.remove(index);
    }
    for text in &request.set_dns_rules {
        let added: DnsRule = text.parse().map_err(invalid)?;
        rules.retain(|rule| rule.name() != added.name());
        rules.push(added);
    }
    rules.sort_by(|left, right| left.name().cmp(right.name()));
    match rules.iter().find(|rule| leads_to_loop(rules, rule)) {
        Some(rule) => Err(invalid(format!("the DNS rule `{rule}` leads to a loop of rewrites"))
            .hint("rewrite one of its names to an address, or to a name without a rule")),
        None => Ok(()),
    }
}

/// A chain with more rewrites than there are rules repeats one. The name of a wildcard matches its own rule.
fn leads_to_loop(rules: &[DnsRule], rule: &DnsRule) -> bool {
    let mut name = rule.name();
    for _ in 0..=rules.len() {
        let Some(DnsAction::Alias(target)) = DnsRule::select(rules, name) else {
            return false;
        };
        name = target.as_str();
    }
    true
}

/// A lease that was granted cannot be taken back, so a mistyped one would delay every failover for its whole length.
const LEASE_MAX: DurationMs = DurationMs::secs(3600);

fn edit_timing(config: &mut ClusterConfig, request: &UpdateClusterRequest) -> Result<(), ApiError> {
    let before = (config.heartbeat, config.lease, config.election_timeout());
    let heartbeat = request.heartbeat_ms.map_or(before.0, DurationMs);
    let lease = request.lease_ms.map_or(before.1, DurationMs);
    let election_timeout = request.election_timeout_ms.map_or(before.2, DurationMs);
    if (heartbeat, lease, election_timeout) == before {
        return Ok(());
    }
    if lease > LEASE_MAX.max(before.1) {
        return Err(invalid(format!("the lease must be at most {LEASE_MAX}")));
    }
    config.heartbeat = heartbeat;
    config.set_timing(lease, election_timeout);
    config.check_timing().map_err(invalid)
}

fn set<T: Convert<i32>>(setting: &mut T, field: &str, requested: Option<i32>) -> Result<(), ApiError> {
    if let Some(number) = requested {
        *setting = T::from_proto(number).map_err(|error| error.within(field))?;
    }
    Ok(())
}

fn invalid(reason: impl Display) -> ApiError {
    ApiError::invalid("cluster settings", reason.to_string())
}

fn differences(before: &ClusterConfig, after: &ClusterConfig) -> impl Iterator<Item = String> + use<> {
    let pairs = before.changeable().into_iter().zip(after.changeable());
    let settings = pairs.filter_map(|((name, old), (_, new))| (old != new).then(|| format!("{name}: {old} -> {new}")));
    settings.chain(rule_differences(before, after))
}

fn rule_differences(before: &ClusterConfig, after: &ClusterConfig) -> Vec<String> {
    let set = after
        .signature_rules
        .iter()
        .filter(|rule| !before.signature_rules.contains(rule));
    let removed = before
        .signature_rules
        .iter()
        .filter(|old| after.signature_rules.iter().all(|rule| rule.name != old.name));
    let set = set.map(|rule| format!("signature rule {}: set", rule.name));
    set.chain(removed.map(|rule| format!("signature rule {}: removed", rule.name)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loop_of_dns_rewrites_is_refused() {
        for (first, second, is_loop) in [
            ("a.test=b.test", "b.test=a.test", true),
            ("*.a.test=x.b.test", "*.b.test=x.a.test", true),
            ("a.test=b.test", "b.test=c.test", false),
            ("a.test=x.b.test", "*.b.test=edge.b.test", false),
        ] {
            let mut rules = vec![DnsRule::rewrite(first).unwrap()];
            let request = UpdateClusterRequest {
                set_dns_rules: vec![format!("rewrite {second}")],
                ..UpdateClusterRequest::default()
            };
            assert_eq!(
                edit_dns_rules(&mut rules, &request).is_err(),
                is_loop,
                "{first} {second}"
            );
        }
    }
}
