//! The start and the end of the drain of a node that is excluded from the ingress.

use gantry_leader::tasks::ingress_drains::next_step;
use gantry_model::object::{INGRESS_DRAIN_PERIOD, IngressNodes, IngressRole, LABEL_INGRESS, Node, NodeFacts};
use gantry_model::spec::{HostPattern, IngressRule, PathPattern};
use gantry_model::{NodeId, Timestamp};
use gantry_state::{Op, Transaction};

use super::{Cluster, application, spec};

fn with_node() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.add_node(NodeFacts::default());
    cluster
}

fn add_rule(cluster: &mut Cluster) {
    let mut web = spec();
    web.ingress
        .push(IngressRule::new(HostPattern::Any, PathPattern::all(), Some(80)));
    cluster.apply(&application(&[("web", web)]));
}

fn node(cluster: &Cluster) -> Node {
    cluster.state.node(NodeId(1)).expect("it has joined").clone()
}

fn exclude(cluster: &mut Cluster, at: Timestamp) {
    let mut node = node(cluster);
    node.labels.insert(LABEL_INGRESS.to_string(), "false".to_string());
    // The state must not trust the writer's value.
    node.ingress_draining_since = Some(at);
    cluster.commit(&Transaction::new(at, vec![Op::put(node)]));
}

fn select(cluster: &mut Cluster, selection: IngressNodes, at: Timestamp) {
    let mut record = cluster.state.cluster().expect("it is initialised").clone();
    record.config.ingress_nodes = selection;
    cluster.commit(&Transaction::new(at, vec![Op::put(record)]));
}

#[test]
fn a_drain_ends_on_time_whatever_is_written_meanwhile() {
    let mut cluster = with_node();
    add_rule(&mut cluster);
    exclude(&mut cluster, Timestamp(10));
    exclude(&mut cluster, Timestamp(20));
    select(&mut cluster, IngressNodes::Labeled, Timestamp(30));
    for (start, expected) in [(9, IngressRole::Draining), (10, IngressRole::Excluded)] {
        cluster.commit(&next_step(&cluster.state, Timestamp(start).after(INGRESS_DRAIN_PERIOD)));
        assert_eq!(IngressNodes::Labeled.role_of(&node(&cluster)), expected);
    }
}

#[test]
fn the_setting_of_the_cluster_starts_and_cancels_a_drain() {
    let mut cluster = with_node();
    add_rule(&mut cluster);
    select(&mut cluster, IngressNodes::Labeled, Timestamp(10));
    assert_eq!(node(&cluster).ingress_draining_since, Some(Timestamp(10)));
    select(&mut cluster, IngressNodes::All, Timestamp(20));
    assert_eq!(node(&cluster).ingress_draining_since, None);
}

#[test]
fn a_node_that_is_excluded_before_the_first_rule_does_not_drain() {
    let mut cluster = with_node();
    exclude(&mut cluster, Timestamp(10));
    add_rule(&mut cluster);
    exclude(&mut cluster, Timestamp(20));
    assert_eq!(node(&cluster).ingress_draining_since, None);
}
