//! Admission tests for rollouts, cron jobs, configs and secrets.

mod addresses;
mod certificates;
mod claims;
mod empty_volumes;
mod external;
mod faults;
mod follow;
mod frontends;
mod ingress_drains;
mod limits;
mod migrations;
mod moves;
mod objects;
mod pod_network;
mod policy;
mod pools;
mod pulls;
mod recovery;
mod releases;
mod routes;
mod signatures;
mod suspend;
mod undelete;
mod updates;
mod watchers;

use std::collections::BTreeMap;

use gantry_env::Seeded;
use gantry_leader::admission::{self, Action, CronAction, Decision, DeleteScope, RolloutAction};
use gantry_leader::tasks::certificate;
use gantry_model::object::{
    Availability, ClusterConfig, ClusterRecord, ImageRecord, Node, NodeFacts, NodeStatus, Rollout, RolloutKind,
    RolloutState, RootCertificate, Service, TagRecord,
};
use gantry_model::spec::{
    Acme, Application, CanaryStep, ContainerSpec, CronSpec, DataKind, DataMount, DataSpec, HostPattern, IngressRule,
    IngressTls, JobSpec, Mode, Mount, MountKind, NetworkAttachment, NetworkSpec, OneOff, PathPattern, RestartCondition,
    RolloutStrategy, SecretRef, ServiceSpec, StartOrder, Stateful, VolumeSpec,
};
use gantry_model::{ApiError, Bytes64, DurationMs, ErrorCode, Name, NodeId, ReplicaId, Timestamp};
use gantry_state::{Key, Object, Op, Outcome, State, Transaction};

const IMAGE: &str = "docker.io/library/app:1";

fn name(text: &str) -> Name {
    Name::new(text).expect("a valid name")
}

struct Cluster {
    state: State,
    env: Seeded,
}

impl Cluster {
    fn new() -> Self {
        let now = Timestamp(1_795_446_030_000);
        let digest = format!("sha256:{}", "1".repeat(64));
        let image = serde_json::json!({
            "digest": digest, "config_digest": digest, "size": 1, "platform": "linux/amd64", "nodes": [NodeId(1)],
        });
        let image: ImageRecord = serde_json::from_value(image).expect("a valid record");
        let tag = TagRecord {
            reference: IMAGE.to_string(),
            digest,
            updated_at: now,
            pushed: false,
        };
        let cluster = ClusterRecord {
            name: "test".to_string(),
            created_at: now,
            keys: Default::default(),
            root: RootCertificate {
                certificate_pem: String::new(),
                key_pem: String::new(),
            },
            config: ClusterConfig::default(),
            subnets_allocated: 0,
            last_backup_at: None,
            recovery: None,
            tunnels: Default::default(),
        };
        let mut created = Self {
            state: State::default(),
            env: Seeded::new(1, now),
        };
        let objects = [Object::from(cluster), Object::from(image), Object::Tag(tag)];
        let ops = objects.into_iter().map(|object| Op::Put(Box::new(object))).collect();
        created.commit(&Transaction::new(now, ops));
        created
    }

    fn commit(&mut self, transaction: &Transaction) {
        let (outcome, _) = self.state.apply(self.state.revision() + 1, 1, transaction);
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
    }

    fn add_node(&mut self, facts: NodeFacts) {
        let node = Node {
            id: NodeId(1),
            name: "alpha".to_string(),
            address: "192.0.2.1:7601".to_string(),
            subnet: "10.128.1.0/24".parse().expect("a valid network"),
            labels: BTreeMap::new(),
            availability: Availability::Active,
            status: NodeStatus::Ready,
            status_since: Timestamp(1),
            facts,
            metadata: Default::default(),
            joined_at: Timestamp(1),
            keeps_volumes: false,
            ingress_draining_since: None,
        };
        self.commit(&Transaction::new(Timestamp(1), vec![Op::put(node)]));
    }

    fn apply(&mut self, application: &Application) -> Vec<String> {
        let decision = admission::apply(&self.state, &self.env, application, false).expect("it is valid");
        self.commit(&decision.transaction);
        let changed = decision.changes.iter().filter(|change| change.rollout);
        changed.map(|change| change.name.clone()).collect()
    }

    fn service(&self, service: &str) -> Service {
        let found = self.state.service_named(&name("shop"), &name(service));
        found.expect("it exists").clone()
    }

    fn rollout(&self, service: &str) -> Rollout {
        *self.service(service).rollout.expect("it has a rollout")
    }

    fn control_rollout(&mut self, service: &str, action: RolloutAction) -> Result<(), ApiError> {
        let decision: Decision = admission::rollout_action(&self.state, &self.env, &self.service(service), action)?;
        self.commit(&decision.transaction);
        Ok(())
    }

    fn edit(&mut self, service: &str, edit: impl FnOnce(&mut Service)) {
        let mut edited = self.service(service);
        edit(&mut edited);
        self.commit(&Transaction::new(Timestamp(1), vec![Op::put(edited)]));
    }
}

fn spec() -> ServiceSpec {
    ServiceSpec {
        template: ContainerSpec {
            image: IMAGE.to_string(),
            ..ContainerSpec::default()
        }
        .into(),
        ..ServiceSpec::default()
    }
}

fn one_off(service: &str, mut spec: ServiceSpec) -> ServiceSpec {
    spec.mode = Mode::ReplicatedJob {
        completions: 1,
        parallelism: 1,
    };
    spec.restart.condition = RestartCondition::None;
    let one_off = Some(OneOff {
        service: name(service),
        attached: false,
    });
    let job = JobSpec {
        one_off,
        ..JobSpec::default()
    };
    spec.job = job.into();
    spec
}

fn application(services: &[(&str, ServiceSpec)]) -> Application {
    Application {
        namespace: name("shop"),
        services: services.iter().map(|(key, spec)| (name(key), spec.clone())).collect(),
        networks: Default::default(),
        volumes: BTreeMap::new(),
        configs: BTreeMap::new(),
        secrets: BTreeMap::new(),
        keep_replicas: Default::default(),
        unselected: Default::default(),
    }
}

/// A service with a two-step canary rollout in progress.
fn canary() -> Cluster {
    let mut cluster = Cluster::new();
    let mut web = spec();
    let step = |percent| CanaryStep { percent, hold: None };
    web.update.batches_mut().strategy = RolloutStrategy::Canary {
        steps: vec![step(10), step(50)],
    };
    cluster.apply(&application(&[("web", web.clone())]));
    web.template.containers[0]
        .spec
        .environment
        .insert("V".to_string(), Some("2".to_string()));
    assert_eq!(cluster.apply(&application(&[("web", web)])), ["web"]);
    cluster
}

#[test]
fn published_port_cannot_shadow_the_ingress() {
    let mut cluster = Cluster::new();
    let facts = NodeFacts {
        ingress: vec![80, 443],
        ..NodeFacts::default()
    };
    cluster.add_node(facts);
    let published = |port: serde_json::Value| ServiceSpec {
        ports: vec![serde_json::from_value(port).expect("a port")],
        ..spec()
    };
    let port = serde_json::json!({ "target": 80, "published": 80, "protocol": "tcp", "mode": "ingress" });
    let publishing = published(port.clone());
    let publishing_at = |address: &str| {
        let mut port = port.clone();
        port["host_ip"] = address.into();
        published(port)
    };
    let host: HostPattern = "shop.example".parse().expect("a host");
    let rule = IngressRule::new(host, "/".parse::<PathPattern>().expect("a path"), Some(80));
    let routed = ServiceSpec {
        ingress: vec![rule],
        ..spec()
    };
    let both = application(&[("web", publishing.clone()), ("api", routed.clone())]);
    let refused = admission::apply(&cluster.state, &cluster.env, &both, false).expect_err("both are new");
    assert!(refused.reason.contains("port 80/tcp is the ingress port"), "{refused}");
    cluster.apply(&application(&[("web", publishing)]));
    let refused = admission::apply(
        &cluster.state,
        &cluster.env,
        &application(&[("api", routed.clone())]),
        false,
    );
    let refused = refused.expect_err("web publishes the port");
    assert!(refused.reason.contains("would receive no requests"), "{refused}");
    // Nor by publishing on the wildcard address, or through a rollback.
    let mut everywhere = publishing_at("0.0.0.0");
    let mixed = application(&[("web", everywhere.clone()), ("api", routed.clone())]);
    assert!(admission::apply(&cluster.state, &cluster.env, &mixed, false).is_err());
    everywhere = publishing_at("127.0.0.1");
    let mixed = application(&[("web", everywhere), ("api", routed.clone())]);
    assert!(admission::apply(&cluster.state, &cluster.env, &mixed, false).is_ok());
    // One service releases the port and the other gains its first rule.
    let mut silent = spec();
    silent.template.containers[0]
        .spec
        .environment
        .insert("V".to_string(), Some("2".to_string()));
    assert_eq!(
        cluster.apply(&application(&[("web", silent), ("api", routed)])),
        ["web"]
    );
    let back = admission::rollback(&cluster.state, &cluster.env, &cluster.service("web"), 0);
    assert!(back.is_err_and(|error| error.reason.contains("is the ingress port")));
}

#[test]
fn external_volume_must_exist() {
    let mut cluster = Cluster::new();
    let mut db = spec();
    db.template.containers[0].spec.mounts = vec![Mount {
        target: "/data".to_string(),
        read_only: false,
        kind: MountKind::Volume {
            name: Some(name("data")),
            node_name: Some("bank".to_string()),
            no_copy: false,
            subpath: None,
            device: None,
        },
    }];
    let mut shop = application(&[("db", db)]);
    let data = VolumeSpec {
        external: true,
        shared_name: Some(name("bank")),
        ..VolumeSpec::default()
    };
    shop.volumes.insert(name("data"), data);
    let refused = admission::apply(&cluster.state, &cluster.env, &shop, false).expect_err("no node has it");
    assert!(
        admission::lacks_volume(&cluster.state, &shop, &refused) && refused.object == "volume bank",
        "{refused}"
    );
    let unused = Application {
        services: BTreeMap::new(),
        ..shop.clone()
    };
    assert!(admission::apply(&cluster.state, &cluster.env, &unused, false).is_ok());
    let volumes = BTreeMap::from([("bank".to_string(), Timestamp(1))]);
    cluster.add_node(NodeFacts {
        volumes,
        ..NodeFacts::default()
    });
    cluster.apply(&shop);
    let before = cluster.service("db");
    assert_eq!(*before.spec.external_volumes, ["bank"]);

    shop.volumes.get_mut(&name("data")).expect("declared").external = false;
    cluster.apply(&shop);
    let after = cluster.service("db");
    assert!(after.spec.external_volumes.is_empty());
    assert_eq!(
        after.revision,
        before.revision + 1,
        "the replicas may have mounted a device of the node"
    );

    shop.volumes.get_mut(&name("data")).expect("declared").external = true;
    assert!(cluster.apply(&shop).is_empty(), "the replicas stay");
}

fn secret(text: &str) -> DataSpec {
    DataSpec {
        content: Some(Bytes64(text.as_bytes().to_vec())),
        shared_name: None,
        labels: BTreeMap::new(),
    }
}

#[test]
fn deleting_a_manifest_deletes_data_with_the_last_service() {
    let mut cluster = Cluster::new();
    let mut both = application(&[("web", spec()), ("db", spec())]);
    both.secrets.insert(name("token"), secret("one"));
    cluster.apply(&both);
    let mut delete = |names: &[&str]| {
        let scope = DeleteScope::OfManifest(names.iter().map(|text| name(text)).collect());
        let decided = admission::delete(&cluster.state, &cluster.env, &name("shop"), &scope).expect("no error");
        cluster.commit(&decided.transaction);
        decided
            .changes
            .iter()
            .map(|change| change.name.clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(delete(&["other"]), [] as [String; 0]);
    assert_eq!(delete(&[]), [] as [String; 0]);
    assert_eq!(delete(&["db", "other"]), ["db"]);
    assert_eq!(delete(&["web"]), ["web", "token"]);
}

#[test]
fn applying_a_service_whose_deletion_waits_for_a_down_node_names_the_node() {
    let mut cluster = Cluster::new();
    cluster.add_node(NodeFacts::default());
    let mut db = spec();
    db.stateful = Some(Stateful {
        start: StartOrder::Ordered,
        exclusive: true,
    });
    let volume = serde_json::json!({ "type": "volume", "target": "/data" });
    db.template.containers[0]
        .spec
        .mounts
        .push(serde_json::from_value(volume).expect("a mount"));
    assert!(db.is_pinned());
    let manifest = application(&[("db", db)]);
    cluster.apply(&manifest);
    let replica = serde_json::json!({
        "id": ReplicaId(1), "service": cluster.service("db").id, "namespace": "shop", "service_name": "db",
        "slot": { "index": 1 }, "revision": 1, "created_at": 0,
    });
    let replica = Object::Replica(serde_json::from_value(replica).expect("a replica"));
    let assign = Op::Assign {
        replica: ReplicaId(1),
        node: NodeId(1),
        address: std::net::Ipv4Addr::new(10, 128, 1, 2),
        devices: Vec::new(),
        explanation: None,
    };
    cluster.commit(&Transaction::new(
        Timestamp(1),
        vec![Op::Put(Box::new(replica)), assign],
    ));
    cluster.edit("db", |service| service.deleting = true);
    let reapply = |cluster: &Cluster| {
        let decided = admission::apply(&cluster.state, &cluster.env, &manifest, false);
        decided.map(drop).expect_err("it is being deleted")
    };
    assert_eq!(reapply(&cluster).code, ErrorCode::Unavailable, "a retry can succeed");

    let down = Node {
        status: NodeStatus::Down,
        ..cluster.state.node(NodeId(1)).expect("it exists").clone()
    };
    cluster.commit(&Transaction::new(Timestamp(2), vec![Op::put(down)]));
    let error = reapply(&cluster);
    assert_eq!(error.code, ErrorCode::Conflict);
    assert!(
        error.reason.starts_with("is being deleted: waiting for node alpha"),
        "{error}"
    );
    assert!(
        error.hint.contains("gantry node rm --abandon-volumes alpha"),
        "{}",
        error.hint
    );
}

#[test]
fn unlisted_services_are_deleted_only_with_prune() {
    let mut cluster = Cluster::new();
    cluster.apply(&application(&[("web", spec()), ("db", spec())]));
    let alone = application(&[("web", spec())]);
    let decide = |prune| admission::apply(&cluster.state, &cluster.env, &alone, prune).expect("it is valid");
    let of_db = |decision: &Decision| {
        let db = decision.changes.iter().find(|change| change.name == "db");
        db.map(|change| change.action)
    };
    let kept = decide(false);
    assert_eq!((of_db(&kept), kept.transaction.ops.len()), (Some(Action::Kept), 0));
    let pruned = decide(true);
    assert_eq!(of_db(&pruned), Some(Action::Delete));
    cluster.commit(&pruned.transaction);
    assert!(cluster.service("db").deleting && !cluster.service("web").deleting);
}

#[test]
fn resuming_a_paused_rollout_acknowledges_failures() {
    let mut cluster = canary();
    cluster.control_rollout("web", RolloutAction::Pause).expect("it runs");
    assert_eq!(cluster.rollout("web").state, RolloutState::Paused);
    let again = cluster
        .control_rollout("web", RolloutAction::Pause)
        .expect_err("it is paused");
    assert_eq!(again.code, ErrorCode::Conflict);
    cluster.edit("web", |service| {
        let rollout = service.rollout.as_mut().expect("it has a rollout");
        rollout.failed.push(gantry_model::ReplicaId(7));
    });
    cluster
        .control_rollout("web", RolloutAction::Resume)
        .expect("it is paused");
    let rollout = cluster.rollout("web");
    assert_eq!(
        (rollout.state, rollout.acknowledged_failures.len()),
        (RolloutState::Running, 1)
    );
    assert!(rollout.resumed_at.is_some() && rollout.message.is_empty());
}

#[test]
fn stage_is_promoted_once_reached_or_with_all() {
    let mut cluster = canary();
    let early = cluster
        .control_rollout("web", RolloutAction::Promote { all: false })
        .expect_err("not reached");
    assert!(
        early.to_string().contains("stage 1 of 2 has not been reached yet"),
        "{early}"
    );
    cluster.edit("web", |service| {
        let rollout = service.rollout.as_mut().expect("it has a rollout");
        rollout.stage_reached_at = Some(Timestamp(5));
    });
    cluster
        .control_rollout("web", RolloutAction::Promote { all: false })
        .expect("it is reached");
    let rollout = cluster.rollout("web");
    assert_eq!((rollout.stage, rollout.stage_reached_at), (1, None));
    cluster
        .control_rollout("web", RolloutAction::Promote { all: true })
        .expect("all of them");
    assert_eq!(cluster.rollout("web").stage, 2);
    let late = cluster.control_rollout("web", RolloutAction::Promote { all: true });
    assert_eq!(late.expect_err("no stage is left").code, ErrorCode::Conflict);
}

#[test]
fn abort_rolls_back_to_source_revision() {
    let mut cluster = canary();
    cluster.control_rollout("web", RolloutAction::Abort).expect("it runs");
    let rollout = cluster.rollout("web");
    assert_eq!((rollout.kind, rollout.from, rollout.to), (RolloutKind::Rollback, 2, 1));
    assert_eq!(cluster.service("web").revision, 1);
    assert!(
        cluster.control_rollout("web", RolloutAction::Abort).is_err(),
        "it is already rolling back"
    );
}

#[test]
fn superseding_update_rolls_back_to_last_complete_revision() {
    let mut cluster = canary();
    let mut web = ServiceSpec::clone(&cluster.service("web").spec);
    web.template.containers[0]
        .spec
        .environment
        .insert("V".to_string(), Some("3".to_string()));
    cluster.apply(&application(&[("web", web)]));
    let rollout = cluster.rollout("web");
    assert_eq!((rollout.from, rollout.to), (1, 3));
}

#[test]
fn rollout_actions_fail_without_a_rollout() {
    let mut cluster = Cluster::new();
    cluster.apply(&application(&[("web", spec())]));
    for action in [
        RolloutAction::Pause,
        RolloutAction::Resume,
        RolloutAction::Promote { all: true },
        RolloutAction::Abort,
    ] {
        assert_eq!(
            cluster.control_rollout("web", action).expect_err("none").code,
            ErrorCode::Conflict
        );
    }
}

fn cron() -> ServiceSpec {
    let mut job = spec();
    job.mode = Mode::ReplicatedJob {
        completions: 1,
        parallelism: 1,
    };
    job.cron = Some(Box::new(CronSpec::with_defaults(
        "0 3 * * *".parse().expect("a valid schedule"),
    )));
    job
}

#[test]
fn manual_cron_runs_survive_reapply() {
    let mut cluster = Cluster::new();
    cluster.apply(&application(&[("backup", cron())]));
    let run = |cluster: &mut Cluster| {
        let service = cluster.service("backup");
        let (decision, run) = admission::control_cron(&cluster.state, &cluster.env, &service, CronAction::Run)?;
        cluster.commit(&decision.transaction);
        Ok::<_, ApiError>(run.expect("a run has a name"))
    };
    let created = run(&mut cluster).expect("it is a cron job");
    assert!(created.as_str().starts_with("backup-20261123"), "{created}");
    let service = cluster.service(created.as_str());
    assert_eq!(service.owner, Some(cluster.service("backup").id));
    assert!(service.spec.cron.is_none());
    let in_the_same_minute: Vec<_> = (0..10).map(|_| run(&mut cluster)).collect();
    assert_eq!(
        in_the_same_minute[0].as_ref().map(Name::to_string),
        Ok(format!("{created}-2"))
    );
    assert_eq!(in_the_same_minute.iter().filter(|run| run.is_ok()).count(), 9);
    assert_eq!(
        in_the_same_minute[9].as_ref().map_err(|error| error.code),
        Err(ErrorCode::Conflict)
    );
    cluster.apply(&application(&[("backup", cron())]));
    assert!(
        !cluster.service(created.as_str()).deleting,
        "a run is retained although it is not in the manifest"
    );
    let taken = application(&[("backup", cron()), (created.as_str(), spec())]);
    let refused = admission::apply(&cluster.state, &cluster.env, &taken, false);
    assert_eq!(refused.expect_err("the name is the run's").code, ErrorCode::Conflict);
}

#[test]
fn a_suspended_cron_job_keeps_its_revision() {
    let mut cluster = Cluster::new();
    cluster.apply(&application(&[("backup", cron()), ("web", spec())]));
    for (action, suspended) in [(CronAction::Suspend, true), (CronAction::Resume, false)] {
        let service = cluster.service("backup");
        let decided = admission::control_cron(&cluster.state, &cluster.env, &service, action).expect("a cron job");
        cluster.commit(&decided.0.transaction);
        let service = cluster.service("backup");
        assert_eq!(service.spec.cron.as_ref().map(|cron| cron.suspend), Some(suspended));
        assert_eq!(service.revision, 1);
    }
    let web = cluster.service("web");
    let refused = admission::control_cron(&cluster.state, &cluster.env, &web, CronAction::Run);
    assert_eq!(refused.expect_err("it is not a cron job").code, ErrorCode::Invalid);
}

fn token_user() -> ServiceSpec {
    let mut user = spec();
    user.template.containers[0].spec.secrets.push(DataMount {
        source: name("token"),
        id: None,
        target: "/run/secrets/token".to_string(),
        uid: 0,
        gid: 0,
        mode: 0o444,
        items: Default::default(),
    });
    user
}

#[test]
fn unreferenced_secret_version_is_deleted() {
    let mut cluster = Cluster::new();
    let rotate = |cluster: &mut Cluster, services: &[(&str, ServiceSpec)], text: &str, minutes: u64| {
        cluster.env.advance(DurationMs::secs(minutes * 60));
        let mut rotation = application(services);
        rotation.secrets.insert(name("token"), secret(text));
        cluster.apply(&rotation);
        let shop = name("shop");
        let token = name("token");
        let versions = cluster.state.versions_of(DataKind::Secret, &shop, &token);
        versions.map(|data| data.version).collect::<Vec<_>>()
    };
    rotate(&mut cluster, &[], "one", 0);
    rotate(&mut cluster, &[("web", token_user())], "two", 0);
    assert_eq!(
        rotate(&mut cluster, &[], "three", 59),
        [1, 2, 3],
        "a write may be in flight"
    );
    assert_eq!(
        rotate(&mut cluster, &[], "four", 60),
        [2, 3, 4],
        "revision 1 refers to version 2"
    );
    let forget = Op::Delete(Key::Revision(cluster.service("web").id, 1));
    cluster.commit(&Transaction::new(Timestamp(1), vec![forget]));
    assert_eq!(rotate(&mut cluster, &[], "five", 60), [3, 4, 5]);
}

#[test]
fn a_one_off_command_gets_a_new_secret_version_that_rolls_out_only_with_the_next_apply() {
    let mut cluster = Cluster::new();
    let with = |services: &[(&str, ServiceSpec)], text: &str| {
        let mut shop = application(services);
        shop.secrets.insert(name("token"), secret(text));
        shop
    };
    let both = [("db", token_user()), ("web", token_user())];
    cluster.apply(&with(&both, "one"));
    let run = [("db", token_user()), ("once", one_off("web", token_user()))];
    assert_eq!(cluster.apply(&with(&run, "two")), [] as [String; 0]);
    let version = |service: &str| cluster.service(service).spec.mounted_data().next();
    assert!(version("db") == version("web") && version("web") != version("once"));
    assert_eq!(cluster.apply(&with(&both, "two")), ["db", "web"]);
}

#[test]
fn new_secret_version_rolls_out_to_unlisted_users() {
    let mut cluster = Cluster::new();
    let user = token_user();
    let job = ServiceSpec {
        mode: Mode::GlobalJob,
        ..user.clone()
    };
    let mut both = application(&[("web", user), ("other", spec()), ("seed", job)]);
    both.secrets.insert(name("token"), secret("one"));
    cluster.apply(&both);
    let mut rotation = application(&[]);
    rotation.secrets.insert(name("token"), secret("two"));
    assert_eq!(cluster.apply(&rotation), ["web"]);
    let newest = cluster
        .state
        .data_named(DataKind::Secret, &name("shop"), &name("token"));
    let web = cluster.service("web");
    assert_eq!(
        web.spec.template.containers[0].spec.secrets[0].id,
        newest.map(|record| record.id)
    );
    assert!(web.rollout.is_some() && cluster.service("other").rollout.is_none());
    assert!(
        cluster.apply(&rotation).is_empty(),
        "the same content again changes nothing"
    );
}

/// Returns a service whose certificate for `host` comes from an ACME CA.
fn with_acme(host: &str) -> ServiceSpec {
    let mut rule = IngressRule::new(HostPattern::Exact(host.to_string()), PathPattern::all(), Some(80));
    rule.tls = Some(IngressTls {
        secret: SecretRef::new(name(&host.replace('.', "-"))),
        key: None,
        acme: Some(Acme {
            directory: "https://authority.test".to_string(),
            email: None,
            dns: None,
        }),
    });
    let mut web = spec();
    web.ingress = vec![rule];
    web
}

#[test]
fn certificate_is_renewed_in_place_when_due() {
    let mut cluster = Cluster::new();
    cluster.apply(&application(&[("web", with_acme("shop.test"))]));
    let in_days = |days: u64| cluster.service("web").created_at.0 + days * 86_400_000;
    let renewals = [(1, in_days(1)), (2, in_days(2))];
    let due = |cluster: &Cluster, at: u64| certificate::due(&cluster.state, Timestamp(at));
    let [first] = due(&cluster, 0).try_into().expect("one host has none yet");

    let refused = certificate::record_failure(&cluster.state, &cluster.env, &first, "it is busy");
    cluster.commit(&refused.expect("the service exists").transaction);
    let retry_at = cluster
        .service("web")
        .certificates
        .retry_at
        .expect("a retry is scheduled");
    assert_eq!(due(&cluster, retry_at.0 - 1), [], "the retry is delayed");
    assert_eq!(due(&cluster, retry_at.0), std::slice::from_ref(&first));

    let version = |cluster: &Cluster| {
        let tls = cluster.service("web").spec.ingress[0].tls.clone();
        let secret = tls.and_then(|tls| tls.secret.id).expect("it has one");
        let record = cluster.state.data(secret).expect("it is stored");
        (record.version, record.bundle())
    };
    for (round, renew_at) in renewals {
        let pem = format!("certificate {round}").into_bytes();
        let issued = certificate::store_issued(&cluster.state, &cluster.env, &first, pem.clone(), Timestamp(renew_at));
        cluster.commit(&issued.expect("the service exists").transaction);
        assert_eq!(version(&cluster), (round, pem));
        assert_eq!(due(&cluster, renew_at - 1), [], "it is fresh");
        assert_eq!(
            due(&cluster, renew_at),
            std::slice::from_ref(&first),
            "it is due for renewal"
        );
    }
    assert_eq!(cluster.service("web").revision, 1, "no replica is replaced");

    let mut next = ServiceSpec::clone(&cluster.service("web").spec);
    next.template.containers[0].spec.read_only = true;
    cluster.apply(&application(&[("web", next)]));
    let issued = certificate::store_issued(&cluster.state, &cluster.env, &first, b"third".into(), Timestamp(3_000));
    cluster.commit(&issued.expect("the service exists").transaction);
    cluster
        .control_rollout("web", RolloutAction::Abort)
        .expect("a rollout is in progress");
    assert_eq!(
        (cluster.service("web").revision, version(&cluster).0),
        (1, 3),
        "a rollback keeps the newest certificate"
    );
}

/// Otherwise the leader would rely on the node to fence a replica that the node does not know to be exclusive.
#[test]
fn a_service_that_becomes_exclusive_gets_new_replicas() {
    let mut cluster = Cluster::new();
    let mut apply = |exclusive| {
        let start = StartOrder::Parallel;
        let stateful = Some(Stateful { start, exclusive });
        cluster.apply(&application(&[("db", ServiceSpec { stateful, ..spec() })]))
    };
    apply(false);
    assert_eq!(apply(true), ["db"]);
}

#[test]
fn a_lower_limit_per_node_is_rolled_out_and_a_higher_one_is_not() {
    let mut cluster = Cluster::new();
    let mut rolls_out = |most| {
        let mut spec = spec();
        spec.placement.max_replicas_per_node = most;
        !cluster.apply(&application(&[("web", spec)])).is_empty()
    };
    rolls_out(0);
    assert_eq!([2, 1, 3, 0].map(rolls_out), [true, true, false, false]);
}
