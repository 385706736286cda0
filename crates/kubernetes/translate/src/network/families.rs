//! The IP families of Services.
//!
//! A frontend has one IPv4 address, from which its IPv6 address is mapped. The families of a Service only decide which of the two
//! `clusterIPs` shows, and whether its name has AAAA records.

use std::net::Ipv4Addr;

use gantry_kube_objects::{FieldError, Json};
use gantry_model::net::{mapped_ipv6, unmapped_ipv4};
use gantry_state::State;
use serde_json::{Value, json};

const IPV4: &str = "IPv4";
const IPV6: &str = "IPv6";

const SINGLE_STACK: &str =
    "IPv6 is not configured on this cluster: a cluster admin turns it on with `gantry cluster update --dual-stack on`";

/// Returns whether a Service spec has IPv6 addresses. A headless one without a selector has both families on every cluster.
pub(super) fn has_ipv6(spec: &Value) -> bool {
    !has_no_addresses(spec) && spec.items("ipFamilies").contains(&json!(IPV6))
}

fn has_no_addresses(spec: &Value) -> bool {
    spec["type"] == "ExternalName" || (spec["clusterIP"] == "None" && spec.string_map("selector").is_empty())
}

/// Completes `ipFamilies` of a defaulted spec from its policy, and replaces `clusterIP` with its IPv4 form, which is the one to allocate.
pub(super) fn choose(state: &State, old: Option<&Value>, spec: &mut Value) -> Result<(), FieldError> {
    if has_no_addresses(spec) {
        return Ok(());
    }
    let is_ipv6_first = match spec.text("clusterIP") {
        "" | "None" => spec["ipFamilies"][0] == IPV6,
        address => address.contains(':'),
    };
    let mut families = if is_ipv6_first {
        vec![IPV6, IPV4]
    } else {
        vec![IPV4, IPV6]
    };
    check_requested(old, spec, &families)?;
    // A Service must stay writable after the setting is turned off, for example to remove a finalizer.
    let is_available = state.is_dual_stack() || old.is_some_and(has_ipv6);
    let wants_ipv6 = is_ipv6_first || has_ipv6(spec) || spec["ipFamilyPolicy"] == "RequireDualStack";
    if wants_ipv6 && !is_available {
        return Err(FieldError::invalid(
            "spec.ipFamilies",
            &spec["ipFamilies"],
            SINGLE_STACK,
        ));
    }
    let wants_both = matches!(spec.text("ipFamilyPolicy"), "PreferDualStack" | "RequireDualStack");
    if !wants_both || !is_available {
        families.truncate(1);
    }
    spec.set("ipFamilies", json!(families));
    if let Some(address) = ipv4_form(spec.text("clusterIP")) {
        spec.set("clusterIP", address.to_string());
    }
    Ok(())
}

/// Rejects the fields of a spec that contradict each other. `families` are both families in the order of its addresses.
fn check_requested(old: Option<&Value>, spec: &Value, families: &[&str]) -> Result<(), FieldError> {
    let invalid = |field: &str, reason: &str| Err(FieldError::invalid(format!("spec.{field}"), &spec[field], reason));
    let requested = spec.strings("ipFamilies");
    // IPv4 alone is the default, which an IPv6 address overrides.
    if requested != [IPV4] && families.get(..requested.len()).is_none_or(|first| requested != first) {
        return invalid(
            "ipFamilies",
            "must list IPv4 and IPv6 at most once each, in the order of clusterIPs",
        );
    }
    // Changing only the policy to SingleStack drops the second family.
    let is_new_pair = |field: &&str| spec.items(field).len() > 1 && old.is_none_or(|old| old[*field] != spec[*field]);
    if spec["ipFamilyPolicy"] == "SingleStack" && ["ipFamilies", "clusterIPs"].iter().any(is_new_pair) {
        return invalid(
            "ipFamilyPolicy",
            "must be 'RequireDualStack' or 'PreferDualStack' for two IP families",
        );
    }
    match spec.items("clusterIPs") {
        [] | [_] => Ok(()),
        [first, second] if first != second && ipv4_form(first.text("")) == ipv4_form(second.text("")) => Ok(()),
        _ => invalid("clusterIPs", "the second address follows from the first: omit it"),
    }
}

fn ipv4_form(address: &str) -> Option<Ipv4Addr> {
    address.parse().ok().or_else(|| unmapped_ipv4(address.parse().ok()?))
}

/// Sets `clusterIP` and `clusterIPs` to the allocated IPv4 address in each of the spec's families.
pub(super) fn show_addresses(spec: &mut Value) {
    let Ok(address) = spec.text("clusterIP").parse::<Ipv4Addr>() else {
        return;
    };
    let in_family = |family: &Value| match family == IPV6 {
        true => mapped_ipv6(address).to_string(),
        false => address.to_string(),
    };
    let addresses: Vec<String> = spec.items("ipFamilies").iter().map(in_family).collect();
    spec.set_or_omit("clusterIP", addresses.first().cloned());
    spec.set("clusterIPs", addresses);
}
