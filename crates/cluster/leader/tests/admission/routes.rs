//! The assignments and the status of stored routes.

use std::collections::BTreeSet;

use gantry_leader::admission::resources;
use gantry_leader::dispatch::{EndpointStatus, Overlaps, common_assignment};
use gantry_model::assignment::{Assignment, AssignmentKey};
use gantry_model::resource::{Attachment, Kind, ResourceKey, Spec};
use gantry_model::spec::ResolvedBackend;
use gantry_model::{DurationMs, NodeId, ServiceId};

use super::Cluster;
use super::frontends::{frontend, route};

impl Cluster {
    /// Returns what each backend of the rules in a route's assignment stands for.
    pub(super) fn resolved(&self, route: ServiceId) -> Vec<Option<ResolvedBackend>> {
        let Some(Assignment::Route(route)) = common_assignment(&self.state, &AssignmentKey::Route(route)) else {
            return Vec::new();
        };
        let references = route.rules.iter().flat_map(|rule| rule.backend_refs());
        references.map(|reference| reference.resolved.clone()).collect()
    }

    fn add_route(&mut self, qualified: &str, host: &str, frontend: &str) -> ServiceId {
        self.env.advance(DurationMs::secs(1));
        self.store(&route(qualified, host, frontend), true)
            .expect("it is valid")
    }

    fn add_frontend(&mut self, qualified: &str) -> ServiceId {
        self.store(&frontend(qualified, ("app", "web"), None), true)
            .expect("it is valid")
    }

    fn route_status(&self, route: ServiceId) -> String {
        let route = self.state.claimant(route).expect("it is stored");
        let status = EndpointStatus::of_rules(&mut Overlaps::of(&self.state), route).remove(0);
        format!("{}: {}", status.ready, status.problem.unwrap_or_default())
    }
}

#[test]
fn a_new_frontend_or_route_resends_no_other_route() {
    let mut cluster = Cluster::with_two_colors();
    cluster.add_route("shop/other", "other.test", "api");
    let site = cluster.add_route("shop/site", "shop.test", "web");
    assert_eq!(cluster.resolved(site), [None]);

    let web = frontend("shop/web", ("app", "web"), None);
    let created = resources::create(&cluster.state, &cluster.env, &web).expect("it is valid");
    let web = ServiceId(created.resource.metadata.uid.0);
    // The selected services are checked too, because their policies would admit the ingress.
    let [blue, green] = ["blue", "green"].map(|name| AssignmentKey::Frontend(cluster.service(name).id));
    let expected = [blue, green, AssignmentKey::Frontend(web), AssignmentKey::Route(site)];
    assert_eq!(
        cluster.pending_after(&created.transaction, NodeId(1)),
        BTreeSet::from(expected)
    );
    let resolved = cluster.resolved(site).remove(0).expect("the frontend exists");
    assert_eq!((resolved.frontend, resolved.port, resolved.is_direct), (web, 80, false));
    assert!(cluster.assigned(web).ingress.is_some());

    let second = route("shop/second", "second.test", "web");
    let created = resources::create(&cluster.state, &cluster.env, &second).expect("it is valid");
    let second = ServiceId(created.resource.metadata.uid.0);
    let expected = [blue, green, AssignmentKey::Frontend(web), AssignmentKey::Route(second)];
    assert_eq!(
        cluster.pending_after(&created.transaction, NodeId(1)),
        BTreeSet::from(expected)
    );
}

#[test]
fn the_oldest_of_overlapping_routes_is_served_until_it_or_its_frontend_is_deleted() {
    for deleted in [Kind::Route, Kind::Frontend] {
        let mut cluster = Cluster::with_two_colors();
        let [old, new] = ["old", "new"].map(|name| {
            cluster.add_frontend(&format!("shop/{name}"));
            cluster.add_route(&format!("shop/{name}"), "shop.test", name)
        });
        assert_eq!([old, new].map(|id| cluster.resolved(id).len()), [1, 1]);
        assert_eq!(
            cluster.route_status(new),
            "0: the older route shop/old gets the requests for shop.test/"
        );

        let key = ResourceKey::new(deleted, "shop", "old");
        let deletion = resources::delete(&cluster.state, &cluster.env, &key, 0).expect("it exists");
        let pending = cluster.pending_after(&deletion.transaction, NodeId(1));
        assert!(pending.contains(&AssignmentKey::Route(old)), "{deleted}");
        assert_eq!([old, new].map(|id| cluster.resolved(id).len()), [0, 1], "{deleted}");
        assert_eq!(cluster.route_status(new), "2: ", "{deleted}");
    }
}

#[test]
fn an_older_route_of_another_namespace_wins_even_without_its_frontend() {
    let mut cluster = Cluster::with_two_colors();
    let older = cluster.add_route("bank/site", "shop.test", "site");
    let newer = cluster.add_route("shop/site", "shop.test", "site");
    cluster.add_frontend("shop/site");
    cluster.add_route("bank/newest", "shop.test", "teller");
    cluster.add_frontend("bank/teller");
    assert_eq!(cluster.resolved(older), [None]);
    assert!(cluster.route_status(newer).contains("the older route bank/site"));
}

#[test]
fn endpoint_status_says_why_a_route_leads_nowhere() {
    let mut cluster = Cluster::with_two_colors();
    let id = cluster.add_route("shop/site", "shop.test", "web");
    assert_eq!(cluster.route_status(id), "0: frontend shop/web does not exist");
    for (app, network, port, expected) in [
        ("web", "shop_default", 80, "2: "),
        ("web", "shop_default", 81, "has no TCP port 80"),
        ("wbe", "shop_default", 80, "matches no service"),
        ("web", "shop_other", 80, "is attached to network shop_other"),
    ] {
        let mut web = frontend("shop/web", ("app", app), None);
        if let Spec::Frontend(spec) = &mut web.spec {
            spec.networks[0].name = network.to_string();
            spec.ports[0].port = port;
        }
        cluster.store(&web, true).expect("valid");
        let status = cluster.route_status(id);
        assert!(status.ends_with(expected), "{status}");
    }
}

#[test]
fn the_copies_of_rules_share_one_limit() {
    let mut cluster = Cluster::with_two_colors();
    let [first, second] = ["shop/a", "shop/b"].map(|qualified| {
        let mut resource = route(qualified, "shop.test", "web");
        let Spec::Route(spec) = &mut resource.spec else {
            panic!("it is a route")
        };
        spec.rules = vec![spec.rules[0].clone(); 200];
        spec.attachments.extend((0..200).map(|number| Attachment {
            namespace: super::name("shop"),
            gateway: super::name("edge"),
            listener: format!("http-{number}"),
        }));
        cluster.store(&resource, true)
    });
    first.expect("it is within the limit");
    assert!(second.expect_err("both exceed it").reason.contains("copies of rules"));
}
