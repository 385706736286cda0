//! The share of the connections that held replicas get.

use std::sync::Arc;

use gantry_model::assignment::{FrontendAssignment, TrafficSplit};
use gantry_model::spec::{PortMode, PortSpec, Protocol};
use gantry_model::trial::TrialStep;

use crate::{REMOTE, endpoint, network, port, rules_of, service};

fn on_trial(share_ppm: u32) -> FrontendAssignment {
    let held = vec![endpoint(REMOTE, 8), endpoint(REMOTE, 9)];
    let udp = PortSpec {
        protocol: Protocol::Udp,
        ..port(5353, PortMode::Ingress)
    };
    let split = TrafficSplit {
        replicas: held.iter().map(|endpoint| endpoint.replica).collect(),
        held,
        trial: Some(TrialStep {
            share_ppm,
            ..TrialStep::default()
        }),
        ..TrafficSplit::default()
    };
    FrontendAssignment {
        ports: vec![port(8080, PortMode::Ingress), udp],
        trial_split: Some(Box::new(split)),
        ..service(1, "shop", "web", &["shop_default"])
    }
}

/// Returns the rules that lead to a held replica, without their chain.
fn rules_for_held(frontend: FrontendAssignment) -> Vec<String> {
    let mut network = network();
    network.services.insert(frontend.id, Arc::new(frontend));
    let text = rules_of(&network, "t");
    let for_held = text
        .lines()
        .filter(|line| line.contains("10.128.2.8") || line.contains("10.128.2.9"));
    let mut rules: Vec<String> = for_held
        .map(|line| line.splitn(6, ' ').last().unwrap_or(line).to_string())
        .collect();
    rules.sort_unstable();
    rules
}

#[test]
fn held_replicas_divide_their_share_of_the_tcp_connections_to_each_port_and_virtual_ip() {
    assert_eq!(
        rules_for_held(on_trial(100_000)),
        [
            "meta l4proto tcp numgen random mod 1000000 <= 49999 dnat to 10.128.2.8",
            "meta l4proto tcp numgen random mod 1000000 <= 49999 dnat to 10.128.2.8:80",
            "meta l4proto tcp numgen random mod 950000 <= 49999 dnat to 10.128.2.9",
            "meta l4proto tcp numgen random mod 950000 <= 49999 dnat to 10.128.2.9:80",
        ]
    );
    assert_eq!(rules_for_held(on_trial(0)), [""; 0]);
}

#[test]
fn a_sticky_client_stays_with_one_revision() {
    let mut frontend = on_trial(100_000);
    frontend.balance.sticky = true;
    let rules = rules_for_held(frontend);
    assert!(
        rules.len() == 4 && rules.iter().all(|rule| rule.contains("jhash ip saddr")),
        "{rules:?}"
    );
}

#[test]
fn a_share_of_all_connections_has_bounds_below_their_modulus() {
    let rules = rules_for_held(on_trial(1_000_000));
    assert!(
        rules.iter().any(|rule| rule.contains("mod 500000 <= 499999 ")),
        "{rules:?}"
    );
}
