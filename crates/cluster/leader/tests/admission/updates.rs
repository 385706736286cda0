//! Updates, from admission to node assignments: no change to any spec field drops a request, and a failed service is
//! retried.

use std::collections::BTreeMap;

use gantry_env::Env;
use gantry_leader::Report;
use gantry_leader::dispatch::{common_assignment, ready_held};
use gantry_model::assignment::{Assignment, AssignmentKey, FrontendAssignment};
use gantry_model::object::{NodeFacts, Replica};
use gantry_model::phase::{Desired, Observed, Phase, StateReason};
use gantry_model::spec::{
    EndpointMode, Mode, Mount, MountKind, NetworkAttachment, PortSpec, ServiceSpec, UpdateConfig, UpdateOrder,
    UpstreamProtocol,
};
use gantry_model::trial::TrialVerdict;
use gantry_model::version::ClusterVersion;
use gantry_model::{ByteSize, MilliCpu, ReplicaId, ServiceId, Timestamp};
use gantry_reconcile::{Acks, View, assess, converged, reconcile};
use gantry_scheduler::SchedulerCache;
use gantry_state::{Key, Object, Op, Transaction};
use serde_json::{from_value, json};

use super::{Cluster, IMAGE, admission, application, name, spec};

struct Acknowledged;

impl Acks for Acknowledged {
    fn drained(&self, _: &Replica) -> bool {
        true
    }
}

/// The service `web` on a cluster with one node.
struct Site {
    cluster: Cluster,
    now: Timestamp,
    ids: u64,
    /// The spec that each replica was started with: it listens on the container ports named there.
    started: BTreeMap<ReplicaId, ServiceSpec>,
}

impl Site {
    fn new(web: &ServiceSpec) -> Self {
        let mut cluster = Cluster::new();
        cluster.add_node(NodeFacts {
            os: "linux".to_string(),
            arch: "amd64".to_string(),
            cpu: MilliCpu::cores(4),
            memory: ByteSize::mib(4096),
            ..NodeFacts::default()
        });
        cluster.apply(&application(&[("web", web.clone())]));
        let mut site = Self {
            now: cluster.service("web").created_at,
            cluster,
            ids: 0,
            started: BTreeMap::new(),
        };
        site.settle(|_| {});
        site
    }

    /// Runs controller and agent until the service has converged, and calls `check` after every write.
    fn settle(&mut self, check: impl FnMut(&Self)) {
        self.settle_service("web", check);
    }

    /// Like [`Site::settle`]. No other service makes progress.
    fn settle_service(&mut self, service: &str, mut check: impl FnMut(&Self)) {
        let id = self.cluster.service(service).id;
        for _ in 0..100 {
            check(self);
            if !self.reconcile(id) {
                return;
            }
            check(self);
            self.step_agent();
            self.now = Timestamp(self.now.0 + 1_000);
        }
        panic!("{:?}", converged(&self.cluster.state, id));
    }

    /// Plans and commits one pass. Returns false instead if the service has converged.
    fn reconcile(&mut self, id: ServiceId) -> bool {
        self.pass_trial(id);
        let state = &self.cluster.state;
        let now = self.now;
        let acks = &Acknowledged;
        let mut plan = reconcile(&View { state, now, acks }, id, &mut || {
            self.ids += 1;
            ReplicaId(self.ids)
        });
        if plan.is_empty() && converged(state, id).done {
            return false;
        }
        let placed = SchedulerCache::from_state(state).place(&plan.place, now);
        plan.ops
            .extend(placed.iter().filter_map(|placement| placement.op(state)));
        self.cluster.commit(&Transaction::new(now, plan.ops));
        true
    }

    /// Plays the judge, which passes a trial once it has a ready replica.
    fn pass_trial(&mut self, id: ServiceId) {
        let state = &self.cluster.state;
        let mut service = state.service(id).expect("it exists").clone();
        let is_ready = ready_held(state, &service).next().is_some();
        let trial = service.rollout.as_mut().and_then(|rollout| rollout.trial.as_mut());
        if let Some(trial) = trial.filter(|trial| is_ready && trial.verdict.is_none()) {
            trial.conclude(TrialVerdict::Passed, "");
            self.cluster.commit(&Transaction::new(self.now, vec![Op::put(service)]));
        }
    }

    fn step_agent(&mut self) {
        let state = self.cluster.state.clone();
        for replica in state.replicas() {
            let phase = match (replica.desired, replica.observed.phase) {
                (Desired::Remove, _) => {
                    let forget = Op::Delete(Key::Replica(replica.id));
                    self.cluster.commit(&Transaction::new(self.now, vec![forget]));
                    continue;
                }
                (Desired::Stop, _) => Phase::Stopped,
                (_, Phase::Assigned) => Phase::Starting,
                (_, Phase::Starting) => Phase::Running,
                _ => continue,
            };
            let record = state.revision_of(replica.service, replica.revision);
            let spec = ServiceSpec::clone(&record.expect("its revision is retained").spec);
            self.started.entry(replica.id).or_insert(spec);
            self.report(replica.id, phase);
        }
    }

    fn report(&mut self, replica: ReplicaId, phase: Phase) {
        let observed = Observed {
            phase,
            ready: phase == Phase::Running,
            ..Observed::default()
        };
        self.cluster
            .commit(&Transaction::new(self.now, vec![Op::Observe { replica, observed }]));
    }

    fn assignment(&self) -> FrontendAssignment {
        match common_assignment(
            &self.cluster.state,
            &AssignmentKey::Frontend(self.cluster.service("web").id),
        ) {
            Some(Assignment::Frontend(assignment)) => FrontendAssignment::clone(&assignment),
            other => panic!("{other:?}"),
        }
    }

    /// Returns every address that clients can use, and whether it has backends that can all serve it.
    fn addresses(&self) -> BTreeMap<String, bool> {
        let assignment = self.assignment();
        let mut addresses = BTreeMap::new();
        let mut add = |address: String, backends: Vec<bool>| {
            addresses.insert(address, !backends.is_empty() && backends.iter().all(|serves| *serves));
        };
        let listens = |replica: ReplicaId, port: u16, protocol: Option<UpstreamProtocol>| {
            let spec = &self.started[&replica];
            match spec.ingress.iter().find(|rule| rule.own_port() == Some(port)) {
                Some(rule) => protocol.is_none_or(|protocol| protocol == rule.backends[0].protocol),
                None => spec.ports.iter().any(|port_spec| port_spec.target == port),
            }
        };
        for port in assignment.ports.iter().chain(assignment.retained_ports()) {
            let backends = assignment.backends(port).into_iter();
            let backends = backends.map(|(endpoint, target)| listens(endpoint.replica, target, None));
            add(format!("port {:?}", port.published), backends.collect());
        }
        if let Some(ingress) = &assignment.ingress {
            for (index, rule) in ingress.rules.iter().enumerate() {
                let backends = assignment.endpoints.iter().filter_map(|endpoint| {
                    let mut earlier = ingress.earlier.iter();
                    let own = earlier.find(|own| (own.replica, own.rule) == (endpoint.replica, index));
                    let port = own.map_or(rule.own_port(), |own| own.port)?;
                    Some(listens(endpoint.replica, port, Some(rule.backends[0].protocol)))
                });
                add(format!("route {rule}"), backends.collect());
            }
        }
        for (name, network) in &assignment.networks {
            let vip = network.vip.map(|vip| vip.to_string());
            for address in network.names.iter().chain(&vip) {
                add(format!("{address} on {name}"), vec![true; assignment.endpoints.len()]);
            }
        }
        addresses
    }
}

macro_rules! parsed {
    ($json:tt) => {
        from_value(json!($json)).expect("a valid value")
    };
}

fn rule(host: &str, path: &str, port: u16) -> gantry_model::spec::IngressRule {
    parsed!({ "host": host, "path": path, "backends": [{ "target": { "port": port } }] })
}

fn port(published: Option<u16>, target: u16) -> PortSpec {
    parsed!({ "target": target, "published": published, "protocol": "tcp", "mode": "ingress" })
}

fn attach(spec: &mut ServiceSpec, key: &str, alias: &str) {
    let attachment = NetworkAttachment {
        aliases: vec![alias.to_string()],
        network: format!("shop_{key}"),
        ..NetworkAttachment::default()
    };
    spec.networks.insert(name(key), attachment);
}

fn base(replicas: u32) -> ServiceSpec {
    let mut spec = ServiceSpec {
        mode: Mode::Replicated { replicas },
        ports: vec![port(Some(8080), 80), port(None, 81)],
        ingress: vec![rule("shop.test", "/", 82)],
        ..spec()
    };
    attach(&mut spec, "front", "www");
    spec
}

type Edit = fn(&mut ServiceSpec);

/// Lists edits by field. The pattern has no `..`, so a new field does not compile until it is listed.
macro_rules! by_field {
    ($($field:ident: [$($edit:expr),* $(,)?]),* $(,)?) => {{
        let ServiceSpec { $($field: _),* } = ServiceSpec::default();
        vec![$($((stringify!($field), $edit as Edit),)*)*]
    }};
}

fn edits() -> Vec<(&'static str, Edit)> {
    by_field! {
        mode: [|s| s.mode = Mode::Replicated { replicas: 2 }, |s| s.mode = Mode::default()],
        template: [
            |s| s.template.containers[0].spec.hostname = Some("other".to_string()),
            |s| s.template.containers[0].spec.healthcheck = Some(Box::new(gantry_model::spec::HealthCheck::inherit_from_image())),
            |s| s.template.init_containers = parsed!([{ "name": "log", "sidecar": true, "spec": { "image": IMAGE } }]),
            |s| s.template.containers[0].resources.cpu_reservation = MilliCpu(100),
            |s| s.template.labels = parsed!({ "tier": "front" }),
        ],
        placement: [|s| s.placement.max_replicas_per_node = 4, |s| s.placement.priority = 1],
        restart: [|s| s.restart.max_attempts = Some(3)],
        update: [|s| s.update.batches_mut().parallelism = 0, |s| s.update.batches_mut().parallelism = 2],
        rollback: [|s| s.rollback.batches_mut().parallelism = 0],
        endpoint_mode: [|s| s.endpoint_mode = EndpointMode::Dnsrr],
        balance: [|s| s.balance.sticky = true],
        ports: [
            |s| s.ports[0].target = 90,
            |s| s.ports[0].published = Some(8081),
            |s| s.ports[0] = port(Some(8081), 90),
            |s| s.ports[1].target = 90,
            |s| s.ports[0].host_ip = Some([192, 0, 2, 1].into()),
            |s| s.ports.insert(0, port(None, 90)),
            |s| s.ports.push(port(Some(8081), 90)),
            |s| s.ports.reverse(),
            |s| s.ports.clear(),
        ],
        expose: [|s| s.expose = vec!["90".to_string()].into()],
        // Derived from the application's volumes.
        external_volumes: [],
        // They need a volume, whose single writer stops before its successor starts.
        volume_policies: [],
        // Read only while an image is pulled.
        image_pull: [],
        networks: [
            |s| attach(s, "back", "www"),
            |s| attach(s, "front", "site"),
            |s| {
                s.networks.clear();
                attach(s, "back", "www");
            },
        ],
        // These two forbid a second replica in a slot, so a single replica has downtime; see `needs_two_replicas`.
        host_network: [|s| {
            s.ports = Vec::new();
            s.ingress = Vec::new();
            s.host_network = true;
            s.networks.clear();
        }],
        stateful: [|s| s.stateful = parsed!({ "start": "ordered", "exclusive": true })],
        policy: [|s| s.policy = Some(vec![Default::default()])],
        depends_on: [|s| s.depends_on = parsed!({ "db": { "condition": "service_started", "required": false } })],
        labels: [|s| s.labels = parsed!({ "team": "shop" })],
        restart_generation: [|s| s.restart_generation += 1],
        revisions_kept: [|s| s.revisions_kept = Some(std::num::NonZeroU8::MIN)],
        autoscale: [|s| s.autoscale = parsed!({ "min": 1, "max": 3 })],
        ingress: [
            |s| s.ingress[0].backends = rule("shop.test", "/", 90).backends,
            |s| s.ingress[0].backends[0].protocol = UpstreamProtocol::H2c,
            |s| s.ingress[0] = rule("new.test", "/", 90),
            |s| s.ingress.push(rule("shop.test", "/api", 90)),
            |s| s.ingress.clear(),
        ],
        // They replace the replicas as a change of the template does.
        behavior: [],
        source: [],
        confidential: [|s| s.confidential = vec!["2".to_string()].into()],
        // The model of this test has no held or queued requests.
        demand: [],
        // Only jobs have these, and jobs take no requests.
        job: [],
        cron: [],
    }
}

fn needs_two_replicas(spec: &ServiceSpec) -> bool {
    spec.host_network || spec.stateful.is_some()
}

/// Each edit comes with a new program, which listens only on the ports of the new spec, and is then rolled back.
#[test]
fn no_spec_change_drops_a_request() {
    for replicas in [1, 3] {
        for (row, (field, edit)) in edits().into_iter().enumerate() {
            let mut changed = base(replicas);
            edit(&mut changed);
            changed.template.containers[0]
                .spec
                .environment
                .insert("V".to_string(), Some("2".to_string()));
            if replicas == 1 && needs_two_replicas(&changed) {
                continue;
            }
            let case = format!("{field} (row {row}), replicas: {replicas}");
            let mut site = Site::new(&base(replicas));
            assert_no_drop(&mut site, &case, |cluster| {
                cluster.apply(&application(&[("web", changed)]));
            });
            assert_no_drop(&mut site, &format!("{case}, rollback"), |cluster| {
                let back = admission::rollback(&cluster.state, &cluster.env, &cluster.service("web"), 0);
                cluster.commit(&back.expect("revision 1 is retained").transaction);
            });
        }
    }
}

/// Checks that old addresses work while an old replica serves, new ones once a new replica does, and that only the new
/// spec's remain at the end.
fn assert_no_drop(site: &mut Site, case: &str, change: impl FnOnce(&mut Cluster)) {
    let before = site.addresses();
    let old = site.cluster.service("web").revision;
    change(&mut site.cluster);
    let mut steps = Vec::new();
    site.settle(|site| {
        let serving = site.cluster.state.replicas().filter(|replica| replica.is_endpoint());
        steps.push((
            serving.map(|replica| replica.revision).collect::<Vec<_>>(),
            site.addresses(),
        ));
    });
    let after = site.addresses();
    for (revisions, addresses) in steps {
        assert!(!revisions.is_empty(), "{case}: no replica serves");
        let of_old = before.keys().filter(|_| revisions.contains(&old));
        let of_new = after
            .keys()
            .filter(|_| revisions.iter().any(|revision| *revision != old));
        for address in of_old.chain(of_new) {
            assert_eq!(
                addresses.get(address),
                Some(&true),
                "{case}: {address} with revisions {revisions:?}"
            );
        }
    }
    let service = site.cluster.service("web");
    let names: usize = service.networks.values().map(|membership| membership.names.len()).sum();
    assert_eq!(
        (service.retained().len(), names),
        (0, 2 * service.spec.networks.len()),
        "{case}"
    );
}

/// Returns a spec with one network and alias, whose replicas are replaced when `version` changes.
fn on_network(key: &str, alias: &str, version: u64) -> ServiceSpec {
    let mut spec = spec();
    spec.template.containers[0].spec.hostname = Some(format!("v{version}"));
    attach(&mut spec, key, alias);
    spec
}

#[test]
fn former_networks_and_aliases_last_until_the_old_clients_are_replaced() {
    // The network is renamed; the client and the server part; only the alias changes, which replaces no replica of the server.
    for (web_network, client_network, web_version) in [("b", "b", 2), ("b", "c", 2), ("a", "a", 1)] {
        let mut site = Site::new(&on_network("a", "old", 1));
        let client = on_network("a", "client", 1);
        site.cluster.apply(&application(&[("client", client)]));
        site.settle_service("client", |_| {});
        let vip = site.assignment().networks["shop_a"].vip;

        let web = on_network(web_network, "new", web_version);
        let client = on_network(client_network, "client", 2);
        site.cluster.apply(&application(&[("client", client), ("web", web)]));
        site.settle(|site| {
            let assignment = site.assignment();
            assert!(assignment.networks["shop_a"].names.contains(&"old".to_string()));
            for (name, network) in assignment.networks.iter() {
                assert_eq!(network.vip, vip, "{name}");
                for endpoint in &assignment.endpoints {
                    assert!(assignment.members[name].contains(&endpoint.address), "{name}");
                }
            }
        });

        site.settle_service("client", |_| {});
        site.settle(|_| {});
        let assignment = site.assignment();
        let current = format!("shop_{web_network}");
        assert_eq!(Vec::from_iter(assignment.members.keys()), [&current]);
        assert_eq!(assignment.networks.len(), 1);
        assert_eq!(assignment.networks[current.as_str()].names, ["web", "new"]);
    }
}

#[test]
fn a_retained_network_follows_the_manifest_and_is_explained() {
    let internal = |alias| {
        let mut spec = on_network("a", alias, 1);
        spec.networks.get_mut(&name("a")).expect("it is attached").internal = true;
        spec
    };
    let mut site = Site::new(&internal("www"));
    site.cluster.apply(&application(&[("client", internal("client"))]));
    site.settle_service("client", |_| {});
    assert!(site.assignment().networks["shop_a"].internal);

    let client = on_network("a", "client", 2);
    let web = on_network("b", "www", 2);
    site.cluster.apply(&application(&[("client", client), ("web", web)]));
    site.settle(|_| {});
    let assignment = site.assignment();
    assert!(!assignment.networks["shop_a"].internal);
    let target = gantry_reconcile::Target::Service(assignment.id);
    let diagnosis = gantry_reconcile::explain(&site.cluster.state, target).expect("the service exists");
    let expected = "on network shop_a until the rollout of service shop/client";
    assert!(diagnosis.reasons.concat().contains(expected), "{diagnosis:?}");
}

#[test]
fn an_earlier_rollout_of_a_client_keeps_no_service_on_a_network() {
    let mut site = Site::new(&on_network("a", "www", 1));
    let client = |version| application(&[("client", on_network("a", "client", version))]);
    site.cluster.apply(&client(1));
    site.settle_service("client", |_| {});
    site.cluster.apply(&client(2));
    site.cluster.edit("client", |client| {
        client.rollout.as_mut().expect("it has a rollout").started_at = Timestamp(1);
    });
    site.cluster.apply(&application(&[("web", on_network("b", "www", 1))]));
    site.settle(|_| {});
    assert_eq!(Vec::from_iter(site.assignment().networks.keys()), ["shop_b"]);
}

#[test]
fn adding_an_automatic_port_renumbers_no_other() {
    let mut site = Site::new(&base(1));
    let before = site.cluster.service("web").ports;
    let mut changed = base(1);
    changed.ports.insert(0, port(None, 90));
    site.cluster.apply(&application(&[("web", changed)]));
    assert_eq!(site.cluster.service("web").ports[1..], before);
}

#[test]
fn another_service_can_take_over_a_retained_route() {
    let mut site = Site::new(&base(1));
    let mut web = base(1);
    let ingress = std::mem::take(&mut web.ingress);
    web.template.containers[0].spec.hostname = Some("other".to_string());
    site.cluster.apply(&application(&[("web", web)]));
    assert!(site.assignment().ingress.is_some());
    site.cluster
        .apply(&application(&[("next", ServiceSpec { ingress, ..spec() })]));
    assert_eq!(site.assignment().ingress.unwrap_or_default().rules, []);
}

#[test]
fn applying_again_restarts_failed_replicas_and_keeps_the_others() {
    for (failures, survivors) in [(0, 3), (1, 2), (3, 0)] {
        let mut site = Site::new(&base(3));
        let first: Vec<ReplicaId> = site.started.keys().copied().collect();
        first
            .iter()
            .take(failures)
            .for_each(|id| site.report(*id, Phase::Failed));
        site.cluster.apply(&application(&[("web", base(3))]));
        site.settle(|_| {});
        let endpoints = site.assignment().endpoints;
        let kept = endpoints.iter().filter(|endpoint| first.contains(&endpoint.replica));
        assert_eq!((endpoints.len(), kept.count()), (3, survivors));
    }
}

#[test]
fn an_unchanged_service_does_not_inherit_a_missed_deadline() {
    let mut cluster = Cluster::new();
    let global = ServiceSpec {
        mode: Mode::Global,
        ..spec()
    };
    let manifest = application(&[("web", global)]);
    let status = |cluster: &Cluster| assess(&cluster.state, &cluster.service("web"), cluster.env.now()).status;
    cluster.apply(&manifest);
    cluster.edit("web", |service| service.updated_at = Timestamp(1));
    let before = status(&cluster);
    assert!(before.failure(1).is_some(), "{before:?}");
    cluster.commit(&Transaction::new(
        Timestamp(1),
        vec![Op::put(Object::Status(before.clone()))],
    ));
    assert!(cluster.apply(&manifest).is_empty(), "no rollout starts");
    let after = status(&cluster);
    assert!(after.observed_generation > before.observed_generation);
    assert_eq!(after.failure(1), None);
}

#[test]
fn apply_without_a_count_keeps_only_a_scaled_one() {
    let mut cluster = Cluster::new();
    let counted = |replicas| {
        let mode = Mode::Replicated { replicas };
        application(&[("web", ServiceSpec { mode, ..spec() })])
    };
    let mut uncounted = counted(1);
    uncounted.keep_replicas.insert("web".parse().expect("a name"));
    cluster.apply(&uncounted);
    let scaled = admission::scale(&cluster.state, &cluster.env, &cluster.service("web"), 3);
    cluster.commit(&scaled.expect("it is replicated").transaction);
    for (application, expected) in [(&uncounted, 3), (&uncounted, 3), (&counted(2), 2), (&uncounted, 1)] {
        cluster.apply(application);
        assert_eq!(cluster.service("web").spec.mode.slots(), Some(expected));
    }
    let scaled = admission::scale_until_apply(&cluster.state, &cluster.env, &cluster.service("web"), 3);
    cluster.commit(&scaled.expect("it is replicated").transaction);
    assert_eq!(cluster.service("web").spec.mode.slots(), Some(3));
    cluster.apply(&uncounted);
    assert_eq!(cluster.service("web").spec.mode.slots(), Some(1));
}

#[test]
fn an_unselected_service_is_not_an_orphan() {
    let mut cluster = Cluster::new();
    cluster.apply(&application(&[("web", spec()), ("debug", spec()), ("old", spec())]));
    let mut narrowed = application(&[("web", spec())]);
    narrowed.unselected.insert("debug".parse().expect("a name"));
    for (prune, action) in [(false, admission::Action::Kept), (true, admission::Action::Delete)] {
        let decision = admission::apply(&cluster.state, &cluster.env, &narrowed, prune).expect("it is valid");
        let others = decision.changes.iter().filter(|change| change.name != "web");
        let others: Vec<_> = others.map(|change| (change.name.as_str(), change.action)).collect();
        assert_eq!(others, [("old", action)]);
    }
}

impl Site {
    /// Runs one pass for `web`, and lets a second go by.
    fn step(&mut self) {
        self.reconcile(self.cluster.service("web").id);
        self.now = Timestamp(self.now.0 + 1_000);
    }

    /// Runs until a replica has been placed, and returns it before it starts.
    fn next_replica(&mut self) -> ReplicaId {
        for _ in 0..100 {
            self.step();
            let is_placed = |replica: &&Replica| replica.observed.phase == Phase::Assigned;
            if let Some(placed) = self.cluster.state.replicas().find(is_placed) {
                return placed.id;
            }
            self.step_agent();
        }
        panic!("no replica was placed");
    }

    /// Passes the report of an agent through the leader. The agent calls the replica ready, whether or not it listens.
    fn report_ready(&mut self, id: ReplicaId, reason: Option<StateReason>) {
        let replica = self.cluster.state.replica(id).expect("it exists");
        let observed = Observed {
            phase: Phase::Running,
            ready: true,
            reason,
            sequence: replica.observed.sequence + 1,
            ..Observed::default()
        };
        let node = replica.node.expect("it is placed");
        let op = gantry_leader::report(&self.cluster.state, node, id, Report::Observed(Box::new(observed)));
        self.cluster.commit(&Transaction::new(self.now, Vec::from_iter(op)));
    }

    fn endpoints(&self) -> Vec<ReplicaId> {
        Vec::from_iter(self.assignment().endpoints.iter().map(|endpoint| endpoint.replica))
    }

    fn update(&mut self, mut web: ServiceSpec) -> ReplicaId {
        web.restart_generation += 1;
        self.cluster.apply(&application(&[("web", web)]));
        self.next_replica()
    }
}

#[test]
fn a_replica_that_does_not_listen_replaces_none_that_does() {
    for (replicas, reason) in [(1, StateReason::NotListening), (3, StateReason::WrongPort)] {
        let mut site = Site::new(&base(replicas));
        let new = site.update(base(replicas));
        let serving = site.endpoints();
        site.report_ready(new, Some(reason));
        for _ in 0..60 {
            site.step();
            site.step_agent();
            assert_eq!(site.endpoints(), serving, "{replicas} replicas");
        }
        site.report_ready(new, None);
        site.settle(|site| assert!(!site.endpoints().is_empty()));
        assert!(site.endpoints().contains(&new));
    }
}

#[test]
fn the_last_replica_of_an_update_must_listen_too() {
    let mut site = Site::new(&base(2));
    let first = site.update(base(2));
    site.report_ready(first, None);
    let last = site.next_replica();
    site.report_ready(last, Some(StateReason::NotListening));
    for _ in 0..60 {
        site.step();
    }
    let progress = converged(&site.cluster.state, site.cluster.service("web").id);
    assert!(!progress.done, "{progress:?}");
}

#[test]
fn a_replica_need_not_listen_if_a_predecessor_does_not_or_it_has_state() {
    let mut site = Site::new(&base(1));
    site.report_ready(site.endpoints()[0], Some(StateReason::NotListening));
    let new = site.update(base(1));
    site.report_ready(new, Some(StateReason::NotListening));
    site.settle(|_| {});
    assert_eq!(site.endpoints(), [new]);

    let stateful = ServiceSpec {
        stateful: Some(parsed!({ "start": "parallel", "exclusive": false })),
        ..base(2)
    };
    let mut site = Site::new(&stateful);
    let new = site.update(stateful);
    site.report_ready(new, Some(StateReason::NotListening));
    assert!(site.endpoints().contains(&new));
}

#[test]
fn the_successor_of_the_only_replica_that_listens_may_be_a_standby() {
    let mut web = base(2);
    web.update = UpdateConfig {
        order: UpdateOrder::StartFirst,
        ..UpdateConfig::default()
    }
    .into();
    let mut site = Site::new(&web);
    let standby = site.cluster.state.replicas().min_by_key(|replica| replica.slot);
    site.report_ready(standby.expect("it has replicas").id, Some(StateReason::NotListening));
    let first = site.update(web);
    site.report_ready(first, Some(StateReason::NotListening));
    let second = site.next_replica();
    site.report_ready(second, Some(StateReason::NotListening));
    site.settle(|_| {});
}

#[test]
fn an_added_replica_gets_traffic_only_once_it_listens() {
    let mut site = Site::new(&base(1));
    let first = site.endpoints();
    site.cluster.apply(&application(&[("web", base(2))]));
    let added = site.next_replica();
    site.report_ready(added, Some(StateReason::NotListening));
    assert_eq!(site.endpoints(), first);
    site.report_ready(added, None);
    assert_eq!(site.endpoints().len(), 2);
}

#[test]
fn an_update_begins_with_the_replica_that_does_not_listen() {
    let mut site = Site::new(&base(1));
    let first = site.endpoints();
    site.cluster.apply(&application(&[("web", base(2))]));
    let added = site.next_replica();
    site.report_ready(added, Some(StateReason::NotListening));
    site.update(base(2));
    assert_eq!(site.endpoints(), first);
}

#[test]
fn cluster_version_15_stores_no_setting_of_a_trial() {
    let mut cluster = Cluster::new();
    let mut record = cluster.state.cluster().expect("it has one").clone();
    record.config.version = ClusterVersion::OLDEST;
    cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(Object::from(record))]));
    let mut web = spec();
    web.update.batches_mut().skips_trial = true;
    web.update.batches_mut().set_parallelism(1);
    cluster.apply(&application(&[("web", web.clone())]));
    assert_eq!(cluster.service("web").spec.update, spec().update);

    web.update.batches_mut().trial.max_error_permille = Some(10);
    let refused = admission::apply(&cluster.state, &cluster.env, &application(&[("web", web)]), false);
    let error = refused.expect_err("a limit would be ignored").to_string();
    assert!(error.contains("require cluster version 16"), "{error}");
}

#[test]
fn only_a_service_created_at_cluster_version_16_follows_host_paths() {
    let mut cluster = Cluster::new();
    let mut media = spec();
    media.template.containers[0].spec.mounts.push(Mount {
        target: "/media".to_string(),
        read_only: false,
        kind: MountKind::bind("/srv/media".to_string(), true),
    });
    for (version, name) in [(ClusterVersion::OLDEST, "old"), (ClusterVersion::TRIALS, "new")] {
        let mut record = cluster.state.cluster().expect("it has one").clone();
        record.config.version = version;
        cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(Object::from(record))]));
        media.labels.insert("release".to_string(), name.to_string());
        cluster.apply(&application(&[("old", media.clone()), (name, media.clone())]));
    }
    let follows = |name| cluster.service(name).metadata.follows_host_paths;
    assert_eq!((follows("old"), follows("new")), (false, true));
}
