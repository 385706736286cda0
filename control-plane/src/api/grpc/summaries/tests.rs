//! Tests the summaries on a small state: `shop/web` runs on `alpha`, `bank/api` has no node, and `beta` is down.

use gantry_auth::Principal;
use gantry_env::Seeded;
use gantry_model::object::{NodeFacts, Rollout, RolloutKind, RolloutState, Suspension};
use gantry_model::resource::{DataObject, Resource, RoleBindingSpec, RoleRef, Spec, Subject, UserSpec, single_entry};
use gantry_model::{ApiError, ErrorCode, MilliCpu, Name, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_proto::api::control_rollout_request::Action;
use gantry_proto::api::{self, SummariesRequest};
use gantry_raft::ResourceHistory;
use gantry_state::{Object, Op, Outcome, State, Transaction};
use serde_json::{Value, from_value, json};

use super::index::Index;
use super::reader::Reader;
use super::{data, nodes, overview, replicas, routes, service_detail, services, url};

const NOW: Timestamp = Timestamp(1_000);
const WEB: ServiceId = ServiceId(10);
const API: ServiceId = ServiceId(20);

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn commit(state: &mut State, ops: Vec<Op>) {
    let (outcome, _) = state.apply(state.revision() + 1, 1, &Transaction::new(NOW, ops));
    assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
}

fn node(id: u64, name: &str, status: &str) -> Op {
    let facts = NodeFacts {
        cpu: MilliCpu(4_000),
        instance: "boot".to_string(),
        ..NodeFacts::default()
    };
    let node = json!({
        "id": NodeId(id), "name": name, "address": format!("192.0.2.{id}:7601"), "subnet": format!("10.128.{id}.0/24"),
        "status": status, "status_since": 1, "joined_at": 1, "facts": facts,
    });
    Op::put(Object::Node(from_value(node).unwrap()))
}

/// Returns a service with two revisions and two replicas, which have the fields of `replica`.
fn service(id: ServiceId, (namespace, name): (&str, &str), replica: &Value) -> Vec<Op> {
    let spec = |number: u32| {
        let container = json!({ "name": "main", "spec": { "image": format!("{name}:{number}") }, "resources": { "cpu_reservation": MilliCpu(250) } });
        json!({ "mode": { "replicated": { "replicas": 2 } }, "template": { "containers": [container] } })
    };
    let record = json!({
        "id": id, "namespace": namespace, "name": name, "spec": spec(2), "revision": 2, "created_at": 1, "updated_at": 1,
    });
    let mut objects = vec![Object::Service(from_value(record).unwrap())];
    for number in 1..=2 {
        let revision =
            json!({ "service": id, "number": number, "spec": spec(number), "created_at": 1, "cause": "apply" });
        let mut fields = json!({
            "id": ReplicaId(id.0 + u64::from(number)), "service": id, "namespace": namespace, "service_name": name,
            "slot": { "index": number }, "revision": 2, "created_at": 1,
        });
        fields
            .as_object_mut()
            .unwrap()
            .extend(replica.as_object().unwrap().clone());
        if replica.get("node").is_some() {
            fields["address"] = json!(format!("10.128.1.{}", number + 1));
        }
        objects.push(Object::Revision(from_value(revision).unwrap()));
        objects.push(Object::Replica(from_value(fields).unwrap()));
    }
    objects.into_iter().map(Op::put).collect()
}

fn cluster() -> State {
    let observed = gantry_model::phase::Observed {
        phase: gantry_model::phase::Phase::Running,
        ready: true,
        ..Default::default()
    };
    let rejection = json!({ "filter": "memory", "reason": "full", "nodes": [], "count": 1 });
    let why = json!({ "summary": "no suitable node", "hint": "add a node", "rejections": [rejection], "reason": "unschedulable" });
    let mut ops = vec![node(1, "alpha", "ready"), node(2, "beta", "down")];
    ops.extend(service(
        WEB,
        ("shop", "web"),
        &json!({ "node": NodeId(1), "observed": observed }),
    ));
    ops.extend(service(API, ("bank", "api"), &json!({ "explanation": why })));
    for (namespace, user) in [("shop", "sam"), ("bank", "bea")] {
        let binding = RoleBindingSpec {
            role: RoleRef::ClusterRole(name("view")),
            subjects: vec![Subject::User(user.to_string())],
        };
        let content = DataObject {
            data: single_entry(b"hunter2".to_vec()),
            ..DataObject::default()
        };
        for spec in [
            Spec::RoleBinding(binding),
            Spec::Config(content.clone()),
            Spec::Secret(content),
        ] {
            ops.push(Op::put(Resource::new(Some(name(namespace)), name(user), spec)));
        }
    }
    let mut state = State::default();
    commit(&mut state, ops);
    let later = Timestamp(60_000);
    let statuses = state
        .services()
        .map(|service| gantry_reconcile::assess(&state, service, later).status);
    let ops = statuses.map(|status| Op::put(Object::Status(status))).collect();
    commit(&mut state, ops);
    state
}

/// Evaluates a query as a user, or as an admin if the name is empty.
fn read<R, T>(
    state: &State,
    user: &str,
    query: fn(&Reader<'_>, &R) -> Result<T, ApiError>,
    request: R,
) -> Result<T, ApiError> {
    let principal = match user {
        "" => Principal::admin("root"),
        user => Principal::user(&name(user), &UserSpec::default()),
    };
    let mut index = Index::default();
    let env = Seeded::new(1, NOW);
    index.update(state, &ResourceHistory::starting_at(state.revision()));
    query(&Reader::new(state, &index, &principal, &env), &request)
}

fn window(offset: u32, limit: u32, search: &str) -> SummariesRequest {
    let window = api::Window {
        offset,
        limit,
        search: search.to_string(),
        only_problems: false,
    };
    SummariesRequest {
        namespace: String::new(),
        window: Some(window),
    }
}

#[test]
fn overview_lists_failed_objects_before_degraded_ones() {
    let overview = read(&cluster(), "", overview::summarize, api::OverviewRequest {}).unwrap();
    let describe = |entry: &api::Problem| format!("{} {}", entry.name, entry.status.as_ref().unwrap().label);
    let problems: Vec<String> = overview.problems.iter().map(describe).collect();
    assert_eq!(problems, ["beta down", "api unschedulable"]);
    assert_eq!(overview.capacity.unwrap().cpu_millis, 4_000);
    assert_eq!(overview.reserved.unwrap().cpu_millis, 1_000);
    assert_eq!(overview.replicas.map(|all| (all.ready, all.desired)), Some((2, 4)));
    assert!(!overview.is_partial);
}

#[test]
fn overview_lists_a_route_without_its_frontend_to_those_who_may_read_it() {
    let mut state = cluster();
    let rule =
        json!({ "host": "shop.test", "path": "/", "backends": [{ "target": { "frontend": "gone", "port": 80 } }] });
    let spec = Spec::Route(from_value(json!({ "rules": [rule] })).unwrap());
    let route = Resource::new(Some(name("shop")), name("site"), spec);
    commit(&mut state, vec![Op::put(route)]);
    let route_for = |user| {
        let overview = read(&state, user, overview::summarize, api::OverviewRequest {}).unwrap();
        let mut all = overview.problems.into_iter();
        all.find(|entry| entry.kind() == api::Kind::Route)
    };
    let status = route_for("sam").unwrap().status.unwrap();
    assert_eq!(status.label, "broken");
    assert!(
        status.reason.ends_with("frontend shop/gone does not exist"),
        "{status:?}"
    );
    assert_eq!(route_for("bea"), None);
}

/// Adds the routes `shop/site`, `bank/all` for every host, and `shop/inner` on the gateway `bank/edge`.
fn cluster_with_routes() -> State {
    let to = |frontend: &str, weight: u32| json!({ "target": { "frontend": frontend, "port": 80 }, "weight": weight });
    let site = json!([
        { "host": "shop.test", "path": "/api", "backends": [to("web", 3), to("gone", 1)], "protections": { "allow": ["192.0.2.0/24"] },
          "filters": { "rewrite_path": { "prefix": "/v1" }, "request_headers": { "set": [["x-token", "hunter2"]] } } },
        { "host": "shop.test", "path": "/api", "conditions": { "method": "POST" }, "filters": { "redirect": { "host": "new.test", "status": 307 } } },
        { "host": "**.test", "path": "/api/users", "backends": [to("web", 1)] },
        { "host": "shop.test", "path": "/admin", "backends": [to("web", 1)], "protections": { "basic": { "secret": { "source": "users" } } } },
    ]);
    let any = |frontend| json!([{ "host": "*", "path": "/", "backends": [to(frontend, 1)] }]);
    let attachment = json!({ "namespace": "bank", "gateway": "edge", "listener": "web" });
    let listener = json!({ "name": "web", "port": 8080, "protocol": "http", "host": "*" });
    let objects = [
        ("shop", "site", json!({ "route": { "rules": site } })),
        ("bank", "all", json!({ "route": { "rules": any("api") } })),
        (
            "shop",
            "inner",
            json!({ "route": { "rules": any("web"), "attachments": [attachment] } }),
        ),
        ("bank", "edge", json!({ "gateway": { "listeners": [listener] } })),
    ];
    let ops = (100..).zip(objects).map(|(uid, (namespace, own, spec))| {
        let mut resource = Resource::new(Some(name(namespace)), name(own), from_value(spec).unwrap());
        resource.metadata.uid.0 = uid;
        Op::put(resource)
    });
    let mut state = cluster();
    commit(&mut state, ops.collect());
    state
}

/// Explains a method and a URL, which a gateway may follow.
fn explain(state: &State, user: &str, request: &str) -> api::UrlExplanation {
    let mut words = request.split(' ').map(String::from);
    let request = api::UrlRequest {
        method: words.next().unwrap(),
        url: words.next().unwrap(),
        gateway: words.next().unwrap_or_default(),
        headers: Vec::new(),
    };
    read(state, user, url::explain, request).unwrap()
}

#[test]
fn a_url_is_explained_with_its_steps_and_the_other_rules() {
    let explanation = explain(&cluster_with_routes(), "", "GET http://Shop.test/x/../api/users?page=2");
    assert_eq!(explanation.request, "GET http://shop.test/api/users?page=2");
    assert_eq!(explanation.matched.unwrap().object, "route shop/site");
    let steps = [
        "arrives at port 80 of an ingress node",
        "admits only clients in 192.0.2.0/24",
        "rewrites the path to /v1/users?page=2",
        "sets the request header x-token",
        "forwards 75 % to web:80 (2 ready replicas)",
        "forwards 25 % to gone:80 (frontend shop/gone does not exist)",
    ];
    assert_eq!(explanation.steps[..steps.len()], steps);
    let reasons: Vec<&str> = explanation.others.iter().map(|other| other.reason.as_str()).collect();
    let outranked = "it matches, but the chosen rule has a more specific host";
    let expected = [
        "the path does not match /admin",
        "the method is not POST",
        outranked,
        outranked,
        "it is attached to another listener, bank/edge:web",
    ];
    assert_eq!(reasons, expected);
}

#[test]
fn the_outcome_of_a_url_names_only_rules_that_the_caller_may_read() {
    let state = cluster_with_routes();
    for (user, request, label, reason) in [
        (
            "sam",
            "GET http://shop.test/api",
            "partly failing",
            "frontend shop/gone does not exist",
        ),
        (
            "sam",
            "post http://shop.test/api?a",
            "redirected",
            "status 307 to http://new.test/api?a",
        ),
        (
            "sam",
            "GET http://shop.test/admin",
            "refused",
            "secret shop/users does not exist",
        ),
        (
            "sam",
            "GET http://shop.test/api;v=1/users",
            "not routed",
            "no rule that you may read matches",
        ),
        (
            "",
            "GET http://shop.test/api;v=1/users",
            "rejected",
            "as /api/users, which another rule protects",
        ),
        ("sam", "GET http://shop.test/..", "rejected", "escapes the root"),
        (
            "sam",
            "GET https://shop.test/api",
            "no certificate",
            "configured for this host",
        ),
        (
            "",
            "GET http://shop.test:8080/",
            "no listener",
            "port 8080 for this host",
        ),
        (
            "sam",
            "GET http://shop.test:8080/",
            "not routed",
            "you may read matches",
        ),
        ("sam", "GET http://shop.test:8080/ bank/edge", "forwarded", "to web:80"),
        ("sam", "GET http://shop.test/", "not routed", "you may read matches"),
        ("bea", "GET http://shop.test/", "failing", "api:80 has no ready replica"),
        (
            "bea",
            "GET http://shop.test/api",
            "not shown",
            "may not read handles it",
        ),
    ] {
        let explanation = explain(&state, user, request);
        let hidden = if user == "bea" { "route shop" } else { "route bank" };
        assert!(
            user.is_empty() || !format!("{explanation:?}").contains(hidden),
            "{explanation:?}"
        );
        let status = explanation.status.unwrap();
        assert!(
            status.label == label && status.reason.ends_with(reason),
            "{request}: {status:?}"
        );
    }
}

#[test]
fn a_sleeping_service_is_no_problem_of_its_route_or_its_application() {
    let mut state = cluster_with_routes();
    let mut api = state.service(API).unwrap().clone();
    api.suspension = Some(Suspension::Asleep);
    commit(&mut state, vec![Op::put(api.clone())]);
    let status = gantry_reconcile::assess(&state, &api, NOW).status;
    commit(&mut state, vec![Op::put(Object::Status(status))]);

    let overview = read(&state, "bea", overview::summarize, api::OverviewRequest {}).unwrap();
    assert!(overview.problems.iter().all(|entry| entry.namespace != "bank"));
    let rules = read(&state, "bea", routes::list, window(0, 0, "")).unwrap().routes;
    assert_eq!(rules[0].status.as_ref().unwrap().label, "asleep");
    let outcome = explain(&state, "bea", "GET http://shop.test/").status.unwrap();
    assert_eq!(outcome.label, "forwarded");
    let applications = read(&state, "", services::applications, window(0, 0, "")).unwrap();
    let statuses = applications.applications.into_iter().filter_map(|row| row.status);
    assert_eq!(
        statuses.map(|status| status.label).collect::<Vec<_>>(),
        ["asleep", "ready"]
    );
}

#[test]
fn overview_lists_dead_servers_and_a_lost_quorum() {
    let server = |address: &str, reachable| api::ServerStatus {
        id: address.to_string(),
        address: address.to_string(),
        voter: true,
        reachable,
        ..Default::default()
    };
    let listed = |leader: &str| {
        let cluster = api::ClusterStatusReply {
            leader: leader.to_string(),
            servers: vec![server("a", true), server("b", true), server("c", false)],
            ..Default::default()
        };
        let mut overview = api::Overview::default();
        overview::add_servers(&mut overview, &cluster);
        assert_eq!(overview.problems_total, 1);
        overview.problems.remove(0)
    };
    let dead = listed("a");
    assert!(
        dead.name == "Server c" && dead.hint.ends_with("`gantry cluster remove c`"),
        "{dead:?}"
    );
    assert!(dead.status.unwrap().reason.ends_with("would end the quorum"));
    assert_eq!(listed("").status.unwrap().label, "no quorum");
}

#[test]
fn windows_put_problems_first_and_count_all_matches() {
    let state = cluster();
    let names = |request| {
        let list = read(&state, "", services::list, request).unwrap();
        let names: Vec<String> = list.services.into_iter().map(|service| service.name).collect();
        format!("{} of {}", names.join(" "), list.total)
    };
    assert_eq!(names(window(0, 0, "")), "api web of 2");
    assert_eq!(names(window(1, 1, "")), "web of 2");
    assert_eq!(names(window(u32::MAX, 1, "")), " of 2");
    assert_eq!(names(window(0, 0, "SHOP web:2")), "web of 1");
    assert_eq!(names(window(0, 0, "shop api")), " of 0");
    for request in [window(0, 501, ""), window(0, 0, &"x".repeat(257))] {
        assert_eq!(
            read(&state, "", services::list, request).unwrap_err().code,
            ErrorCode::Invalid
        );
    }
}

#[test]
fn viewer_of_one_namespace_sees_nothing_of_another() {
    let state = cluster();
    let all = || window(0, 0, "");
    let alpha = || "alpha".to_string();
    let everything = |user| {
        let on_alpha = api::ReplicasRequest {
            node: alpha(),
            ..Default::default()
        };
        [
            format!("{:?}", read(&state, user, services::applications, all()).unwrap()),
            format!("{:?}", read(&state, user, services::list, all()).unwrap()),
            format!("{:?}", read(&state, user, data::configs, all()).unwrap()),
            format!("{:?}", read(&state, user, nodes::list, Default::default()).unwrap()),
            format!(
                "{:?}",
                read(&state, user, nodes::detail, api::NodeDetailRequest { node: alpha() }).unwrap()
            ),
            format!("{:?}", read(&state, user, replicas::list, on_alpha).unwrap()),
        ]
    };
    for (own, other) in everything("sam").iter().zip(everything("bea")) {
        assert!(
            own.contains("shop") && !own.contains("bank") && !own.contains("boot"),
            "{own}"
        );
        assert!(!other.contains("shop"), "{other}");
    }
    let overview = read(&state, "sam", overview::summarize, api::OverviewRequest {}).unwrap();
    assert!(overview.is_partial && !format!("{overview:?}").contains("bank"));
    assert_eq!(overview.reserved.unwrap().cpu_millis, 500);
    assert_eq!(read(&state, "sam", data::secrets, all()).unwrap().total, 0);
}

#[test]
fn secrets_are_listed_without_their_values() {
    let list = read(&cluster(), "", data::secrets, window(0, 0, "shop content")).unwrap();
    assert_eq!((list.total, list.items[0].size_bytes), (1, 7));
    assert!(!format!("{list:?}").contains("hunter2"));
}

#[test]
fn node_shows_the_reservations_of_each_service() {
    let list = read(&cluster(), "", nodes::list, Default::default()).unwrap();
    let [beta, alpha] = &list.nodes[..] else {
        panic!("{list:?}");
    };
    assert_eq!((beta.name.as_str(), beta.replicas), ("beta", 0));
    let share = &alpha.services[0];
    assert_eq!((share.service.as_str(), share.replicas), ("web", 2));
    assert_eq!(
        (share.reserved.unwrap().cpu_millis, share.reserved),
        (500, alpha.reserved)
    );
}

#[test]
fn rollout_actions_follow_the_state_of_the_rollout() {
    let cases: [(RolloutKind, RolloutState, &[Action]); 4] = [
        (
            RolloutKind::Update,
            RolloutState::Running,
            &[Action::Pause, Action::Abort],
        ),
        (
            RolloutKind::Update,
            RolloutState::Paused,
            &[Action::Resume, Action::Abort],
        ),
        (RolloutKind::Rollback, RolloutState::Running, &[Action::Pause]),
        (RolloutKind::Update, RolloutState::Completed, &[]),
    ];
    for (kind, rollout_state, expected) in cases {
        let mut state = cluster();
        let mut web = state.service(WEB).unwrap().clone();
        let mut rollout = Rollout::new(1, 2, kind, NOW);
        rollout.state = rollout_state;
        web.rollout = Some(Box::new(rollout));
        commit(&mut state, vec![Op::put(web)]);
        let request = api::ServiceDetailRequest {
            namespace: "shop".to_string(),
            service: "web".to_string(),
            slots: None,
        };
        let detail = read(&state, "", service_detail::detail, request).unwrap();
        assert_eq!(
            Vec::from_iter(detail.rollout_actions()),
            expected,
            "{kind:?} {rollout_state:?}"
        );
        assert!(detail.can_roll_back);
        assert_eq!((detail.slots_total, detail.revisions[0].ready), (2, 2));
    }
}

#[test]
fn texts_of_revisions_differ_only_in_the_changed_line() {
    let text = |revision| {
        let request = api::RevisionTextRequest {
            namespace: "shop".to_string(),
            service: "web".to_string(),
            revision,
        };
        service_detail::revision_text(&cluster(), &request).map(|reply| reply.text)
    };
    let first = text(1).unwrap();
    let current = text(0).unwrap();
    let changed: Vec<_> = first
        .lines()
        .zip(current.lines())
        .filter(|(old, new)| old != new)
        .collect();
    assert!(
        matches!(changed[..], [(old, new)] if old.contains("web:1") && new.contains("web:2")),
        "{changed:?}"
    );
    assert_eq!(text(3).unwrap_err().code, ErrorCode::NotFound);
}

#[test]
fn node_and_overview_show_the_reservation_of_a_resized_replica() {
    let mut state = cluster();
    let replica = state.replicas_of(WEB).next().unwrap().clone();
    let size = json!({ "container": "main", "resources": { "cpu_reservation": MilliCpu(1_000) } });
    let mut metadata = Box::new(replica.metadata().clone());
    metadata.changes.granted.push(from_value(size).unwrap());
    commit(
        &mut state,
        vec![Op::SetMetadata {
            replica: replica.id,
            metadata,
        }],
    );
    let list = read(&state, "", nodes::list, Default::default()).unwrap();
    assert_eq!(list.nodes[1].reserved.unwrap().cpu_millis, 1_250);
    let overview = read(&state, "", overview::summarize, api::OverviewRequest {}).unwrap();
    assert_eq!(overview.reserved.unwrap().cpu_millis, 1_750);
}

#[test]
fn the_outcome_of_a_url_considers_denied_clients_and_the_fallback() {
    let to = |frontend: &str| json!({ "target": { "frontend": frontend, "port": 80 } });
    let rules = json!([
        { "host": "a.test", "path": "/denied", "protections": { "deny": ["0.0.0.0/0", "::/0"] }, "filters": { "respond": { "status": 404 } } },
        { "host": "a.test", "path": "/fallback", "backends": [to("gone")], "filters": { "fallback": to("web") } },
        { "host": "a.test", "path": "/failing", "backends": [to("gone")], "filters": { "fallback": to("gone") } },
    ]);
    let spec = Spec::Route(from_value(json!({ "rules": rules })).unwrap());
    let mut state = cluster();
    commit(
        &mut state,
        vec![Op::put(Resource::new(Some(name("shop")), name("site"), spec))],
    );
    for label in ["denied", "fallback", "failing"] {
        let explanation = explain(&state, "", &format!("GET http://a.test/{label}"));
        assert_eq!(explanation.status.unwrap().label, label);
    }
}
