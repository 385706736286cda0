//! A naive reference model that computes the expected query results by scanning.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_model::object::{ImageRecord, NodeStatus, Service};
use gantry_model::phase::Desired;
use gantry_model::spec::{DataKind, IngressRule, Mode, PathPattern, Protocol};
use gantry_model::{Digest, Name, NodeId, ServiceId};
use gantry_state::{Claimant, Key, Object, State, Table};
use proptest::prelude::*;

use crate::generate::{IDS, NAMES, content, host, port, vip};

const TABLES: [Table; 10] = [
    Table::Cluster,
    Table::Node,
    Table::Service,
    Table::Revision,
    Table::Replica,
    Table::Data,
    Table::Image,
    Table::Tag,
    Table::Token,
    Table::Registry,
];

/// Returns the serialized state.
pub fn bytes(state: &State) -> Vec<u8> {
    rmp_serde::to_vec_named(state).expect("state serializes")
}

pub fn objects(state: &State) -> BTreeMap<Key, Arc<Object>> {
    let stored = TABLES.into_iter().flat_map(|table| state.table(table));
    stored
        .map(|stored| (stored.object.key(), stored.object.clone()))
        .collect()
}

/// Asserts that two states are indistinguishable.
pub fn assert_equivalent(left: &State, right: &State) -> Result<(), TestCaseError> {
    prop_assert_eq!(left.revision(), right.revision());
    prop_assert_eq!(left.fingerprint(), right.fingerprint());
    prop_assert_eq!(bytes(left), bytes(right));
    prop_assert_eq!(objects(left), objects(right));
    prop_assert!(left.events().eq(right.events()));
    agree_with_naive_lookups(left)?;
    agree_with_naive_lookups(right)
}

pub fn agree_with_naive_lookups(state: &State) -> Result<(), TestCaseError> {
    for table in TABLES {
        for stored in state.table(table) {
            prop_assert_eq!(stored.object.key().table(), table);
            prop_assert_eq!(state.modified(&stored.object.key()), stored.modified);
        }
    }
    for number in 0..IDS {
        let of_service: Vec<_> = state
            .replicas()
            .filter(|replica| replica.service == ServiceId(number))
            .collect();
        prop_assert_eq!(state.replicas_of(ServiceId(number)).collect::<Vec<_>>(), of_service);
        let on_node: Vec<_> = state
            .replicas()
            .filter(|replica| replica.node == Some(NodeId(number)))
            .collect();
        prop_assert_eq!(state.replicas_on(NodeId(number)).collect::<Vec<_>>(), on_node);
        let revisions: Vec<_> = state
            .revisions()
            .filter(|revision| revision.service == ServiceId(number))
            .collect();
        prop_assert_eq!(state.revisions_of(ServiceId(number)).collect::<Vec<_>>(), revisions);
        check_content_lookups(state, content(number))?;
    }
    check_allocations(state)?;
    check_counts(state)?;
    for name in NAMES {
        prop_assert_eq!(state.node_named(name), state.nodes().find(|node| node.name == name));
        check_name_lookups(state, &Name::new(name).expect("valid name"))?;
    }
    Ok(())
}

fn check_counts(state: &State) -> Result<(), TestCaseError> {
    let cluster_counts = state.counts();
    let nodes = |status| state.nodes().filter(|node| node.status == status).count() as u64;
    prop_assert_eq!(
        (cluster_counts.nodes_ready, cluster_counts.nodes_down),
        (nodes(NodeStatus::Ready), nodes(NodeStatus::Down))
    );
    prop_assert_eq!(cluster_counts.services, state.services().count() as u64);
    prop_assert_eq!(
        cluster_counts.replicas_running,
        state.replicas().filter(|replica| replica.is_endpoint()).count() as u64
    );
    let pending = state
        .replicas()
        .filter(|replica| replica.node.is_none() && replica.is_active());
    prop_assert_eq!(cluster_counts.replicas_pending, pending.count() as u64);
    let wanted = state.services().map(|service| match service.spec.mode {
        Mode::Replicated { replicas: count } | Mode::ReplicatedJob { completions: count, .. } => count.into(),
        Mode::Global | Mode::GlobalJob => nodes(NodeStatus::Ready),
    });
    prop_assert_eq!(cluster_counts.replicas_desired(), wanted.sum::<u64>());
    let in_transition = state
        .replicas()
        .filter(|replica| replica.desired == Desired::Drain || replica.extra.relocation.is_some());
    prop_assert!(state.replicas_in_transition().eq(in_transition));
    prop_assert!(
        state.claimants_with_routes().eq(state
            .services()
            .filter(|service| !service.spec.ingress.is_empty())
            .map(Claimant::from))
    );
    let run: BTreeSet<_> = state
        .services()
        .flat_map(|service| &service.spec.template.containers[0].spec.image_digest)
        .collect();
    prop_assert!(state.images_of_services().eq(run));
    let kept: BTreeSet<_> = state
        .revisions()
        .flat_map(|revision| &revision.spec.template.containers[0].spec.image_digest)
        .collect();
    prop_assert!(state.images_of_revisions().eq(kept));
    Ok(())
}

fn check_content_lookups(state: &State, digest: Digest) -> Result<(), TestCaseError> {
    let images = |names: &dyn Fn(&ImageRecord) -> bool| state.images().filter(|image| names(image)).collect::<Vec<_>>();
    let with_blob = images(&|image| image.manifest.blobs.iter().any(|blob| blob.digest == digest));
    prop_assert_eq!(state.images_with_blob(digest).collect::<Vec<_>>(), with_blob);
    let listing = images(&|image| image.manifest.manifests.contains(&digest));
    prop_assert_eq!(state.indexes_with(digest).collect::<Vec<_>>(), listing);
    let referring = images(&|image| image.manifest.subject == Some(digest));
    prop_assert_eq!(state.referrers_of(digest).collect::<Vec<_>>(), referring);
    let tags: Vec<_> = state.tags().filter(|tag| tag.reference.starts_with("image:")).collect();
    prop_assert_eq!(state.tags_of("image").collect::<Vec<_>>(), tags);
    prop_assert_eq!(state.tags_of("imag").count(), 0);
    Ok(())
}

fn check_allocations(state: &State) -> Result<(), TestCaseError> {
    let vips: BTreeSet<_> = state
        .services()
        .flat_map(|service| service.networks.values().filter_map(|network| network.vip))
        .collect();
    for number in 0..5 {
        prop_assert_eq!(
            state.claimants_of_vip(vip(number).into()).next().is_some(),
            vips.contains(&vip(number))
        );
        let publishers: Vec<_> = state.publishers(Protocol::Tcp, port(number)).collect();
        let all = state
            .services()
            .flat_map(|service| service.ports.iter().map(move |port| (service, port)));
        let assert_equivalent = all.filter(|(_, port_spec)| port_spec.published == Some(port(number)));
        let assert_equivalent: Vec<_> = assert_equivalent
            .map(|(service, port)| (Claimant::from(service), port.host_ip))
            .collect();
        prop_assert_eq!(publishers, assert_equivalent);
        let rule = IngressRule::new(host(number), PathPattern::all(), None);
        let routed: Vec<_> = state.claimants_of_route(&rule).collect();
        let ruled = |service: &&Service| service.spec.ingress.iter().any(|rule| rule.host == host(number));
        prop_assert_eq!(
            routed,
            state.services().filter(ruled).map(Claimant::from).collect::<Vec<_>>()
        );
    }
    Ok(())
}

fn check_name_lookups(state: &State, namespace: &Name) -> Result<(), TestCaseError> {
    let mut services: Vec<_> = state
        .services()
        .filter(|service| service.namespace == *namespace)
        .collect();
    services.sort_by_key(|service| (service.name.clone(), service.id));
    prop_assert_eq!(state.services_in(namespace).collect::<Vec<_>>(), services.clone());
    for name in NAMES {
        let name = Name::new(name).expect("valid name");
        let named = services.iter().copied().find(|service| service.name == name);
        prop_assert_eq!(state.service_named(namespace, &name), named);
        let waits = |service: &&Service| service.namespace == *namespace && service.spec.depends_on.contains_key(&name);
        let waiting: Vec<_> = state.dependents_of(namespace, &name).collect();
        prop_assert_eq!(waiting, state.services().filter(waits).collect::<Vec<_>>());
        for kind in [DataKind::Config, DataKind::Secret] {
            let same_name = |data: &&gantry_model::object::DataRecord| {
                data.kind == kind && data.namespace == *namespace && data.name == name
            };
            let newest = state
                .all_data()
                .filter(same_name)
                .max_by_key(|data| (data.version, data.id));
            prop_assert_eq!(state.data_named(kind, namespace, &name), newest);
        }
    }
    Ok(())
}
