//! The content of the golden files: every operation, object and precondition.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use gantry_model::audit::AuditRecord;
use gantry_model::event::EventKind;
use gantry_model::explain::{Explanation, Filter, NodeRejection, WaitReason};
use gantry_model::object::{
    ClusterConfig, ClusterRecord, ConditionKind, ConditionReason, DataRecord, IdentityRecord, ImageRecord, MapDiff,
    Node, NodeCondition, NodeFacts, RegistryAction, RegistryToken, RelocationCause, RelocationRequest, Replica,
    ReplicaMetadata, RepositoryManifest, RepositoryPattern, RevisionRecord, Role, RootCertificate, Service,
    ServiceCondition, ServiceStatus, Slot, StopCause, StopReason, TagRecord, TokenRecord, UnlockKey, UploadedBlob,
    VolumeRecord,
};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::resource::{
    AccessTokenSpec, Attachment, DataObject, FrontendNetwork, FrontendSpec, GatewaySpec, GenericObject, GenericType,
    Listener, ListenerProtocol, Resource, RoleBindingSpec, RoleRef, RoleSpec, RouteSpec, Rule, Spec, Subject, UserRef,
    single_entry,
};
use gantry_model::spec::{
    Application, BackendRef, DataKind, ExecHook, Hook, HostPattern, IngressRule, LocalKind, PathPattern, Probe,
    ProbeAction, ServiceSpec, SharedMount, SharedVolume,
};
use gantry_model::{
    ByteSize, Bytes64, DataId, Digest, DurationMs, MoveId, Name, NodeId, ObjectRef, QualifiedName, Remedy, ReplicaId,
    ServerId, ServiceId, Timestamp, TokenId, Uid,
};
use gantry_state::{Claim, Key, NewEvent, Object, Op, Precondition, RegistryObject, Transaction};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::types::{Entry, LogId, Proposal, ServerAddress};
use crate::wire::{Membership, Payload};

const AT: Timestamp = Timestamp(1_800_000_000_000);
const NODE: NodeId = NodeId(7);
const SERVICE: ServiceId = ServiceId(9);
const DIGEST: Digest = Digest::from_bytes([1; 32]);

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn qualified() -> QualifiedName {
    QualifiedName {
        namespace: name("shop"),
        name: name("web"),
    }
}

/// Builds a record whose other fields have defaults.
fn record<T: DeserializeOwned>(fields: Value) -> T {
    serde_json::from_value(fields).unwrap()
}

fn image() -> ImageRecord {
    let evidence = json!({ "keys": ["key"], "origins": ["example.org/base"], "builder": NODE });
    let base = json!({ "image": "base", "names": ["example.org/base"], "evidence": evidence });
    record(json!({
        "digest": DIGEST, "config_digest": DIGEST, "size": 1024, "platform": "linux/amd64", "nodes": [NODE],
        "verification": { "evidence": evidence, "bases": [base] },
    }))
}

fn replica(id: u64) -> Object {
    Object::Replica(record::<Replica>(json!({
        "id": ReplicaId(id), "service": SERVICE, "namespace": "shop", "service_name": "web", "slot": { "index": id },
        "revision": 1, "created_at": AT, "extra": { "stable_addresses": [{ "address": "10.96.0.2" }] },
    })))
}

fn revision(number: u32, spec: ServiceSpec) -> Object {
    Object::Revision(RevisionRecord {
        service: SERVICE,
        number,
        spec: Arc::new(spec),
        created_at: AT,
        cause: "apply".to_string(),
    })
}

/// Returns the specs of the Compose test cases, which set most fields, and one that sets the others.
fn specs(package: &Path) -> Vec<ServiceSpec> {
    let mut specs = Vec::new();
    for case in ["everything", "jobs", "placement"] {
        let path = package.join(format!("../../formats/compose/tests/cases/{case}/application.json"));
        let application: Application = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        specs.extend(application.services.into_values());
    }
    let mut paced = ServiceSpec::default();
    paced.update.batches_mut().set_parallelism(1);
    paced.update.batches_mut().skips_trial = true;
    paced.placement.disruption_group = record(json!("quorum"));
    let metric = json!({ "service": "queue", "action": { "exec": ["length"] }, "per_replica": 5 });
    paced.autoscale = record(json!({ "min": 0, "max": 3, "metric": metric }));
    paced.template.replication =
        record(json!({ "can_stop": ["check"], "switchover": ["switch"], "member_lost": ["tell"] }));
    paced.update.batches_mut().trial = record(json!({ "max_error_permille": 20, "max_latency": 300, "test": "smoke" }));
    specs.push(paced);
    let mut spec = ServiceSpec::default();
    let limits = json!({
        "replacement": "recreate", "max_surge": {"count": 1}, "max_unavailable": {"percent": 25}, "partition": 2,
        "min_ready": 3000, "progress_deadline": 600_000, "obeys_trial": true,
    });
    spec.update = record(json!({ "window": limits }));
    spec.demand =
        record(json!({ "sleep_after": 60_000, "max_concurrency": 4, "queue_size": 16, "queue_timeout": 5_000 }));
    spec.autoscale = record(json!({ "min": 0, "max": 3, "concurrency": 2, "scale_down_after": 30_000 }));
    spec.image_pull.follow = record(json!({ "interval": 60_000, "window": "* 2-4 * * *", "time_zone": "UTC" }));
    spec.rollback.clone_from(&spec.update);
    let placement = json!({
        "alternatives": [{"constraints": ["node.labels.disk==ssd"]}],
        "shared_budgets": [{
            "name": "web", "min_available": {"count": 1}, "max_unavailable": {"percent": 25}, "always_evicts_unready": true,
        }],
        "label_affinity": [{"selector": "app=web", "within": "node.labels.zone", "rule": "anti_affinity"}],
    });
    *spec.placement = serde_json::from_value(placement).unwrap();
    let source = json!({ "kind": "secret", "name": "tls", "optional": true });
    spec.template.volumes.push(SharedVolume {
        name: name("cache"),
        memory: true,
        size: Some(ByteSize(1 << 20)),
        csi: Some(record(json!({ "driver": "disks.example.com" }))),
        projection: Some(record(json!({ "files": [
            { "mode": 256, "source": { "all_keys": source } },
            { "path": "token", "mode": 256, "source": { "token": { "audience": "vault", "lifetime": 600_000 } } },
        ] }))),
    });
    spec.source = "{}".into();
    spec.behavior.semantics = gantry_model::spec::Semantics::Kubernetes;
    spec.placement.slot_offset = 1;
    spec.placement.scheduler = "other".to_string();
    spec.template.fs_group = Some(1000);
    spec.template.identity = record(json!({
        "naming": { "ordinal": { "prefix": "db" } },
        "hostname": "db", "subdomain": "peers", "service_account": "default",
    }));
    spec.volume_policies
        .push(record(json!({ "volume": "cache", "needs_no_copy": true })));
    spec.volume_policies.push(record(json!({
        "volume": "data", "size": 1 << 30, "standby": { "every": 30_000, "promote_max_age": 300_000 },
        "backup": {
            "to": "s3:https://s3.example.com/backups", "secret": "restic", "schedule": "0 3 * * *",
            "keep": { "last": 1, "hourly": 2, "daily": 3, "weekly": 4, "monthly": 5, "yearly": 6 },
            "before": ["sync"], "after": ["true"],
        },
    })));
    let container = spec.template.first_mut();
    container.shared_mounts.push(SharedMount {
        volume: name("cache"),
        target: "/cache".to_string(),
        read_only: true,
        subpath: Some("$(CPUS)".to_string()),
    });
    container.ports = record(json!([{ "name": "http", "port": 80, "protocol": "tcp" }]));
    container.spec.environment = record(json!({
        "CPUS": { "field": { "node_cpu": 1000 } },
        "DEBUG": null,
        "KEY": { "key": { "source": source, "key": "tls.key" } },
        "MODE": "fast",
    }));
    container.spec.env_from = record(json!([{ "source": source, "prefix": "TLS_" }]));
    container.spec.service_links = record(json!("namespace"));
    container.spec.expansion = record(json!("variables"));
    container.spec.dns_policy = record(json!("cluster"));
    container.spec.writable_layer = record(json!("discard"));
    let file = json!({ "file": { "volume": "cache", "path": "env", "key": "A", "is_optional": true } });
    let variables: gantry_model::spec::Environment = record(json!({ "FROM_FILE": file }));
    container.spec.environment = container.spec.environment.iter().chain(&*variables).cloned().collect();
    container.restarts_on = record(json!({ "codes": [42], "is_inverted": false }));
    container.spec.run_as_group = Some(1000);
    container.spec.run_as_non_root = true;
    container.spec.create_subpaths = true;
    container.probes.startup = Some(Probe::with_defaults(ProbeAction::Exec(vec!["true".to_string()])));
    container.probes.liveness = Some(Probe::with_defaults(ProbeAction::Tcp { host: None, port: 80 }));
    container.hooks.post_start = vec![Hook::Exec(ExecHook {
        privileged: true,
        ..ExecHook::default()
    })];
    container.hooks.pre_stop = vec![Hook::Sleep(DurationMs(1))];
    container.joins.push(gantry_model::spec::Join {
        source: gantry_model::spec::JoinSource::Service {
            service: name("db"),
            container: name("db"),
        },
        kind: gantry_model::spec::JoinKind::ReadOnlyVolumes,
    });
    container.spec.image_mounts.push(gantry_model::spec::ImageMount {
        image: "assets:v1".to_string(),
        image_digest: None,
        target: "/assets".to_string(),
        subpath: Some("public".to_string()),
    });
    container.spec.writable_layer_limit = Some(ByteSize(1 << 30));
    container.spec.log = record(json!({ "driver": { "kind": "syslog", "options": { "tag": "web" } } }));
    spec.job.one_off = Some(gantry_model::spec::OneOff {
        service: name("web"),
        attached: true,
    });
    let linked = record(json!({ "network": "shop_default", "links": { "database": "db" } }));
    spec.networks.insert(name("default"), linked);
    specs.push(spec);
    specs
}

fn resources() -> Vec<Resource> {
    let data = || DataObject {
        data_type: "text".to_string(),
        data: single_entry(b"content".to_vec()),
        version: Some(DataId(3)),
        binary_keys: Vec::new(),
    };
    let rule = Rule {
        resources: vec!["services".to_string()],
        verbs: vec!["get".to_string()],
        ..Rule::default()
    };
    let cluster_scoped = [
        Spec::Namespace(record(
            json!({ "expiry": { "lifetime": 900_000, "renewed_at": AT, "rule": "pulls" } }),
        )),
        Spec::User(Default::default()),
        Spec::AccessToken(AccessTokenSpec {
            user: UserRef {
                name: name("alice"),
                uid: Uid(5),
            },
            secret_sha256: "00".to_string(),
            expires_at: AT,
            logouts: record(json!([{ "expires_at": AT, "id": TokenId(2) }])),
        }),
        Spec::Network(Default::default()),
    ];
    let namespaced = [
        Spec::Role(RoleSpec::from(vec![rule])),
        Spec::RoleBinding(RoleBindingSpec {
            role: RoleRef::Role(name("sample")),
            subjects: vec![Subject::User("alice".to_string())],
        }),
        Spec::Frontend(Box::new(FrontendSpec {
            selector: BTreeMap::from([("app".to_string(), "web".to_string())]),
            networks: vec![FrontendNetwork {
                name: "shop_default".to_string(),
                aliases: vec!["www".to_string()],
                address: Some([10, 192, 0, 7].into()),
            }],
            ports: vec![gantry_model::spec::PortMapping {
                name: None,
                protocol: gantry_model::spec::Protocol::Tcp,
                port: 80,
                target: 80,
                target_name: Some("http".to_string()),
            }],
            traffic: gantry_model::resource::TrafficPolicy {
                affinity_timeout: Some(gantry_model::DurationMs::secs(60)),
                health_check_port: Some(31_999),
                ..Default::default()
            }
            .into(),
            includes_unready: true,
            external_name: Some("example.com".to_string()),
            ..FrontendSpec::default()
        })),
        Spec::Route(Box::new(RouteSpec {
            attachments: vec![Attachment {
                namespace: name("shop"),
                gateway: name("edge"),
                listener: "http".to_string(),
            }],
            rules: vec![IngressRule {
                conventions: gantry_model::spec::ProxyConventions::NGINX,
                ..IngressRule::to(HostPattern::Any, PathPattern::all(), BackendRef::named(name("web"), 80))
            }],
            ..RouteSpec::default()
        })),
        Spec::Gateway(Box::new(GatewaySpec {
            listeners: vec![Listener::new("http", 80, ListenerProtocol::Http)],
            ..GatewaySpec::default()
        })),
        Spec::Config(data()),
        Spec::Secret(data()),
        Spec::Generic(GenericObject {
            generic_type: GenericType {
                group: "example.com".into(),
                kind: "Widget".into(),
            },
            body: Bytes64(b"{}".to_vec()),
        }),
    ];
    let cluster_scoped = cluster_scoped
        .into_iter()
        .map(|spec| Resource::new(None, name("sample"), spec));
    let namespaced = namespaced
        .into_iter()
        .map(|spec| Resource::new(Some(name("shop")), name("sample"), spec));
    cluster_scoped.chain(namespaced).chain(routes_with_pages()).collect()
}

fn routes_with_pages() -> [Resource; 2] {
    let backend = json!({ "target": { "frontend": "web", "port": 80 } });
    let pages = json!([
        { "statuses": [503], "html": "Sorry" },
        { "statuses": [404], "backend": backend, "path": "/{status}", "status": 410, "relays_status": true },
    ]);
    let rule = json!({ "host": "pages.test", "path": "/", "filters": { "fallback": backend, "error_pages": pages } });
    let retry_after = DurationMs::secs(300);
    let site = json!({ "host": "pages.test", "allow": ["192.0.2.0/24"], "retry_after": retry_after, "html": "Soon" });
    [
        ("pages", json!({ "rules": [rule, computing_rule(), balancing_rule()] })),
        ("maintenance-pages.test", json!({ "rules": [], "maintenance": site })),
    ]
    .map(|(route, spec)| Resource::new(Some(name("shop")), name(route), Spec::Route(record(spec))))
}

fn computing_rule() -> serde_json::Value {
    let headers = ["request", "authentication", "response", "success"]
        .map(|target| json!({ "target": target, "name": "x-site", "value": "shop", "appends": true }));
    let rewrites = json!([
        { "pattern": "^/old", "replacement": "/new", "status": 301 },
        { "pattern": "^/short", "replacement": "/long", "reroutes": true },
    ]);
    let compression = json!({
        "encodings": ["zstd", "br", "gzip"], "default_encoding": "gzip", "types": ["text/*"], "excluded_types": ["text/csv"],
    });
    let filters = json!({
        "prefers_https": true, "wants_default_certificate": true, "computed_headers": headers, "rewrites": rewrites,
        "respond": { "status": 200, "body": "ok", "content_type": "text/plain" }, "compression": compression,
    });
    let conditions = json!({ "skips_rerouted": true, "priority": 3 });
    json!({ "host": "computed.test", "path": "/", "conditions": conditions, "filters": filters })
}

fn balancing_rule() -> serde_json::Value {
    let timeout = DurationMs::secs(2);
    let conventions = json!({
        "keeps_raw_path": true, "sets_request_id": true, "sets_scheme_headers": true, "omits_forwarded": true,
        "has_strict_header_names": true, "hides_server_headers": true, "refuses_trace": true,
    });
    let attributes = json!({
        "domain": "balanced.test", "same_site": "none", "is_secure": true, "allows_scripts": true, "is_partitioned": true,
    });
    let transport = json!({
        "connect_timeout": timeout, "send_timeout": timeout, "idle_timeout": timeout, "retry_timeout": timeout,
        "retry_statuses": [503],
    });
    json!({
        "host": "balanced.test", "path": "/", "conventions": conventions, "transport": transport,
        "sticky": { "name": "session", "attributes": attributes }, "body_buffer": ByteSize(4096),
        "hash_by": [{ "header": "a" }, { "cookie": "b" }, { "query": "c" }, "client", "host", "path", "query_string"],
    })
}

fn registry() -> [RegistryObject; 3] {
    [
        RegistryObject::Manifest(RepositoryManifest {
            repository: "app".to_string(),
            digest: DIGEST,
            pushed_at: AT,
        }),
        RegistryObject::Blob(UploadedBlob {
            digest: DIGEST,
            size: ByteSize(1024),
            nodes: BTreeSet::from([NODE]),
            repositories: BTreeMap::from([("app".to_string(), AT)]),
        }),
        RegistryObject::Token(RegistryToken {
            id: TokenId(2),
            name: "ci".to_string(),
            secret_sha256: "00".to_string(),
            actions: BTreeSet::from([RegistryAction::Pull]),
            repositories: RepositoryPattern("*".to_string()),
            created_at: AT,
            expires_at: Some(AT),
        }),
    ]
}

fn cluster() -> ClusterRecord {
    let root = RootCertificate {
        certificate_pem: "certificate".to_string(),
        key_pem: "key".to_string(),
    };
    let mut cluster = ClusterRecord {
        name: "golden".to_string(),
        created_at: AT,
        keys: Default::default(),
        root: root.clone(),
        config: ClusterConfig::default(),
        subnets_allocated: 1,
        last_backup_at: None,
        recovery: None,
        tunnels: Default::default(),
    };
    cluster.config.signature_rules = record(json!([{ "name": "release", "images": ["*"], "builders": [NODE] }]));
    cluster.keys = record(json!({
        "data_key_generation": 1, "unlock_key": UnlockKey::from_bytes([1; 32]), "ca_generation": 1,
        "retired_token_keys": ["a2V5"],
        "ca_rotation": { "root": root, "cross_signed_pem": "certificate", "started_at": AT, "signs_members": true },
    }));
    cluster.config.election_timeout = Some(DurationMs::secs(1));
    cluster.config.previous_lease = Some(DurationMs::secs(60));
    cluster.config.consolidation.run = Some(Default::default());
    let certificate =
        json!({ "namespace": "edge", "secret": "wildcard", "allowed_namespaces": ["shop"], "allows_all": false });
    cluster.config.default_certificate = Some(serde_json::from_value(certificate).expect("a default certificate"));
    cluster.last_backup_at = Some(AT);
    cluster.recovery = Some(record(json!({
        "at": AT, "former_servers": [[ServerId(2), "192.0.2.2:7600"]], "hold": { "reason": "ahead", "is_confirmed": true },
        "is_reconciled": true,
    })));
    cluster
}

/// Returns an object of each table, and a resource of each kind.
pub fn objects() -> Vec<Object> {
    let mut facts = NodeFacts {
        conditions: [NodeCondition::MemoryPressure, NodeCondition::PidPressure].into(),
        ..NodeFacts::default()
    };
    let transfer = json!({
        "id": MoveId(4), "source": NODE, "target": NodeId(2), "names": ["shop_data"], "prefixes": ["anon."],
        "origin": "standby", "adopted": { "shop_data": { "name": "shop_data", "generation": 2, "checkpoint": 3 } },
        "clone_of": { "namespace": "live", "volume": "live_data", "node": NodeId(2) },
    });
    let lineage =
        json!({ "uid": MoveId(1), "generation": 2, "step": MoveId(4), "ancestors": [MoveId(1)], "recovery": AT });
    facts.copies = record(json!({
        "shop_data": { "volume": "shop_data", "kind": "current", "lineage": lineage, "at": AT, "user": "shop/db" },
    }));
    facts.csi = record(json!({ "drivers": { "disks.example.com": { "node_id": "i-1" } }, "volumes": [{}] }));
    facts.reclaimed_copies = record(json!(["deleted.0000000000004.shop_logs"]));
    facts.unverified_copies = record(json!(["shop_data"]));
    facts.is_outdated = true;
    facts.prepares_images = true;
    facts.prepared_images =
        record(json!([{ "namespace": "shop", "digest": "sha256:2", "state": "failed", "message": "failed" }]));
    facts.max_replicas = Some(200);
    facts.volume_backups = record(json!({ "shop_data": AT }));
    facts.volume_sizes = record(json!({ "shop_data": 2_000 }));
    facts.volume_moves = record(json!([
        { "transfer": transfer, "state": "sealed", "total": 2_000, "copied": 1_000, "error": "failed", "taken_at": AT,
          "is_original_lost": true },
    ]));
    facts.attached = record(json!([
        { "name": "box", "network": "static", "address": "10.128.0.250", "static_address": "172.28.0.10" },
    ]));
    facts.refused_addresses = record(json!({ "172.28.0.11": "already used" }));
    let trial = json!({
        "attempt": 1, "share_ppm": 0, "is_in_place": true, "has_clients": true, "awaits_test": true, "test_run": "smoke-trial-000001",
        "verdict": "not_judged", "summary": "it got too little traffic",
    });
    let mut objects = vec![
        Object::from(cluster()),
        Object::from(record::<Node>(json!({
            "id": NODE, "name": "alpha", "address": "192.0.2.1:7601", "subnet": "10.128.0.0/24", "labels": { "zone": "a" },
            "status": "ready", "status_since": AT, "facts": facts, "joined_at": AT,
            "keeps_volumes": true, "ingress_draining_since": AT,
        }))),
        Object::from(record::<Service>(json!({
            "id": SERVICE, "namespace": "shop", "name": "web", "spec": ServiceSpec::default(), "revision": 1,
            "networks": { "shop_default": { "vip": "10.96.0.1", "names": ["web"] } },
            "rollout": { "from": 0, "to": 1, "kind": "update", "state": "running", "started_at": AT, "trial": trial },
            "suspension": "stopped",
            "metadata": {
                "stop_timeout": 1_000, "revision_label": "hash", "follows_host_paths": true,
                "slot_addresses": [{ "slot": { "index": 1 }, "address": "10.96.0.2" }],
            },
            "created_at": AT, "updated_at": AT,
        }))),
        revision(1, ServiceSpec::default()),
        Object::Status(ServiceStatus {
            service: SERVICE,
            observed_generation: 1,
            observed_revision: 1,
            replicas: Default::default(),
            summary: "ready".into(),
            conditions: vec![ServiceCondition {
                kind: ConditionKind::Available,
                holds: true,
                reason: ConditionReason::ReplicasReady,
                message: "2 of 2".into(),
                since: AT,
            }],
            monitor_until: Some(AT),
        }),
        Object::UsageEstimate(record(json!({ "service": SERVICE, "cpu": 250, "memory": 1 << 28 }))),
        replica(1),
        replica(2),
        Object::Data(DataRecord {
            id: DataId(3),
            kind: DataKind::Secret,
            namespace: name("shop"),
            name: name("sample"),
            version: 1,
            data: single_entry(b"content".to_vec()),
            labels: BTreeMap::new(),
            created_at: AT,
            binary_keys: Vec::new(),
        }),
        Object::Volume(Box::new(record::<VolumeRecord>(json!({
            "key": "shop_data", "kind": LocalKind::Named, "name": "shop_data", "node": NODE, "user": qualified(),
            "pinned": true, "used": true, "lineages": { "shop_data": lineage }, "is_missing": true, "renamed_from": "shop_old",
            "is_policy_lost": true,
            "csi": { "id": { "driver": "disks", "handle": "vol-1" }, "is_restored": true, "is_incomplete": true },
            "backup": {
                "since": AT, "succeeded_at": AT, "failed_at": AT, "failure": "the disk is full", "is_overdue": true,
                "policy": { "to": "/srv/backups", "secret": "restic" }, "namespace": "shop", "obstacle": "new_volume",
                "keep_since": AT, "checked_at": AT, "check_failure": "a pack is missing", "is_damaged": true,
            },
        })))),
        Object::RecoverableVolume(Box::new(record::<VolumeRecord>(json!({
            "key": "4f2a9c1e0b7d3", "kind": LocalKind::Named, "name": "shop_logs", "node": NODE, "user": qualified(),
            "pinned": true, "used": true, "deleted_at": AT,
        })))),
        Object::Machine(Box::new(record(json!({
            "id": NODE, "name": "workers-1", "pool": "workers", "phase": "joining", "since": AT,
            "template": { "labels": { "gantry.pool": "workers" }, "arch": "amd64", "cpu": 4000, "memory": 1 << 30 },
            "tokens": [gantry_model::TokenId(1)], "retry_at": AT, "failure": "the quota is exceeded", "written_path": "/srv/data",
        })))),
        Object::CsiAttachment(Box::new(record(json!({
            "uid": gantry_model::Uid(1), "node": NODE, "node_name": "alpha", "driver_node_id": "i-1", "skips_attach": false,
            "volume": { "id": { "driver": "disks.example.com", "handle": "1" }, "stage_secret": { "name": "key" } },
            "phase": "attached", "since": AT, "publish_context": { "device": "/dev/sdb" }, "failure": { "message": "busy" },
            "is_unverified": true,
        })))),
        Object::BackupSeries(Box::new(record(json!({
            "location": "/srv/backups", "volume": "shop_data", "repository": "5f1c", "namespace": "shop", "secret": "restic",
            "node": NODE,
        })))),
        Object::Channel(Box::new(record(json!({
            "name": "ops", "uid": gantry_model::Uid(1), "delay": 15_000, "interval": 60_000, "created_at": AT,
            "receiver": {
                "format": "email", "url": "c210cDovL21haWw=", "credential": "cHc=", "signing_key": "a2V5", "ca_pem": "PEM",
                "from": "gantry@example.com", "to": ["ops@example.com"], "is_plaintext": true, "has_host_access": true,
            },
            "delivery": {
                "alerts": [{
                    "kind": "node_down", "object": "node alpha", "reason": "is down", "remedy": "start it", "since": AT,
                    "resolved_at": AT, "is_reported": true,
                }],
                "outbox": { "id": gantry_model::Uid(2), "created_at": AT, "alerts": [] },
                "sent_at": AT, "failure": "connection refused", "event_sequence": 7,
            },
        })))),
        Object::Release(Box::new(record(json!({
            "namespace": "shop", "number": 3, "author": "ada", "created_at": AT, "restores": 1, "services": { "web": null },
            "failed": ["web"], "jobs": ["web"],
            "left_volumes": { "web": { "service": SERVICE, "nodes": { "anon.1.1.": NODE } } },
        })))),
        Object::from(image()),
        Object::Tag(TagRecord {
            reference: "docker.io/library/app:1".to_string(),
            digest: DIGEST.to_string(),
            updated_at: AT,
            pushed: true,
        }),
        Object::Token(record::<TokenRecord>(json!({
            "id": TokenId(1), "role": Role::Agent, "secret_sha256": "00", "created_at": AT, "expires_at": AT,
            "single_use": true, "used_by": NODE.to_string(), "retry_sha256": "00",
        }))),
        Object::from(IdentityRecord::new(Role::Agent, &NODE.to_string(), "alpha", AT, AT)),
    ];
    objects.extend(registry().map(Object::Registry));
    objects.extend(resources().into_iter().map(Object::from));
    let network = Spec::Network(record(json!({ "subnet": "172.28.0.0/24" })));
    objects.push(Object::from(Resource::new(None, name("static"), network)));
    objects.push(Object::VolumeMove(Box::new(record(json!({
        "transfer": transfer, "keys": ["shop_data"], "namespace": "shop", "phase": "aborted", "started_at": AT,
        "phase_since": AT, "is_drain": true, "rate_limit": 1_000, "size": 2_000, "failure": "it was cancelled",
        "interval": 30_000, "is_forced": true, "taken_at": AT,
        "replaced": [{ "volume": "shop_data", "lineage": lineage }],
    })))));
    objects.extend(sign_in());
    objects
}

fn sign_in() -> [Object; 5] {
    let rule = json!({ "CiRule": {
        "name": "pulls", "platform": "github", "issuer": { "url": "https://ci.example.com" }, "audience": "shop", "session_ttl": 900_000,
        "conditions": [{ "claim": "repository_id", "value": "42" }], "used": { "latest": [[AT, 7]], "recorded_since": AT },
        "previews": { "prefix": "pr-", "domain": "example.com", "lifetime": 900_000, "count_max": 20, "template": "shop" },
    }});
    let provider = json!({ "Provider": {
        "name": "corp", "issuer": { "url": "https://id.example.com", "ca_pem": "PEM" }, "client_id": "gantry", "client_secret": "cHc=",
        "username_claim": "email", "groups_claim": "groups", "scopes": ["openid"], "recheck": 300_000, "session_ttl": 900_000,
        "max_id_token_ttl": 600_000, "revoked_at": { "corp:bob": AT },
    }});
    let session = |id: u64, token: Value| {
        json!({ "Session": {
            "id": TokenId(id), "secret_sha256": "5f1c", "user": "corp:ann", "groups": ["corp:dev"], "created_at": AT,
            "expires_at": AT, "recovered_at": AT, "charged_to": "shop",
            "grant": { "provider": "corp", "subject": "1", "token": token, "confirmed_until": AT, "check_at": AT, "failure": "timed out" },
        }})
    };
    let objects = [
        provider,
        rule,
        json!({ "RemovedProvider": { "name": "old", "revoked_at": { "old:bob": AT } } }),
        session(1, json!({ "refresh": "cHc=" })),
        session(2, json!({ "access": "cHc=" })),
    ];
    objects.map(|fields| Object::SignIn(Box::new(record(fields))))
}

/// Returns the operations other than `Put`. Those that are repeated are delta-encoded.
fn operations() -> Vec<Op> {
    let explanation = Some(Arc::new(Explanation {
        summary: "placed".to_string(),
        hint: "none".to_string(),
        remedies: vec![Remedy::abandon_node("alpha")],
        reason: Some(WaitReason::Unschedulable),
        rejections: vec![NodeRejection {
            filter: Filter::Cpu,
            reason: "full".to_string(),
            nodes: vec![NODE],
            count: 1,
        }],
    }));
    let assign = |id: u8| Op::Assign {
        replica: ReplicaId(id.into()),
        node: NODE,
        address: Ipv4Addr::new(10, 128, 0, 1 + id),
        devices: match id {
            1 => record(json!([{"name": "a.com/gpu=0", "permille": 500}])),
            _ => Vec::new(),
        },
        explanation: explanation.clone(),
    };
    let observe = |id| Op::Observe {
        replica: ReplicaId(id),
        observed: Observed {
            phase: Phase::Running,
            sequence: id,
            ready: true,
            at: AT,
            containers: record(json!([{ "name": "main", "state": "running", "member": {
                "role": "primary", "epoch": 2, "role_error": "timed out", "is_leaving": true, "was_primary": true, "interrupted_at": AT,
                "handover": { "requested_at": AT, "step": "switching", "error": "no candidate" },
            } }])),
            ..Observed::default()
        },
    };
    let replica = ReplicaId(1);
    let reason = StopReason::new(StopCause::ScaledIn, "scaled in");
    vec![
        Op::Explain {
            replica,
            explanation: explanation.clone(),
        },
        assign(1),
        assign(2),
        observe(1),
        observe(2),
        Op::EnableTraffic { replica },
        Op::MarkWatched { replica },
        Op::ClearRelocation { replica },
        Op::Transfer {
            replica: ReplicaId(u64::MAX),
            service: ServiceId(u64::MAX),
            slot: Slot::Index(1),
            revision: 1,
        },
        Op::SetMetadata {
            replica,
            metadata: Box::new(ReplicaMetadata {
                labels: MapDiff {
                    set: [("role".to_string(), "primary".to_string())].into(),
                    removed: ["app".to_string()].into(),
                },
                ..Default::default()
            }),
        },
        Op::SetMemberTasks {
            replica,
            tasks: record(json!({
                "handover": { "requested_at": AT, "is_paused": true },
                "lost": [{ "slot": { "index": 2 }, "role": "primary", "down_since": AT }],
            })),
        },
        Op::Prepare {
            replica,
            preparation: record(
                json!({ "node": NODE, "is_fallback": true, "revision": 2, "images": { "sha256:2": "web:2" } }),
            ),
        },
        Op::relocate(
            replica,
            RelocationRequest {
                beneficiary: Some(replica),
                ..RelocationRequest::new(RelocationCause::Room, "room").with_target(NodeId(1))
            },
        ),
        Op::SetDesiredState {
            replica,
            desired: Desired::Drain,
            reason: reason.clone(),
        },
        Op::ResetFutureTimes,
        Op::MarkNodeDown {
            node: NODE,
            ready_since: AT,
        },
        Op::EvictUnreachable {
            replica,
            desired: Desired::Stop,
            reason,
            down_since: AT,
        },
        Op::AddImageLocation {
            image: Box::new(image()),
            node: NodeId(8),
        },
        Op::RemoveImageLocation {
            digest: DIGEST.to_string(),
            node: NodeId(8),
        },
        Op::Delete(Key::Tag("docker.io/library/app:0".to_string())),
        Op::Record(NewEvent::new(
            ObjectRef::node("alpha"),
            EventKind::Joined,
            "at 192.0.2.1",
        )),
        Op::Audit(Box::new(AuditRecord {
            at: AT,
            user: "alice".to_string(),
            annotations: [("limit/replicas".to_string(), "5".to_string())].into(),
            ..AuditRecord::default()
        })),
    ]
}

/// Returns every precondition and every kind of key. They do not hold.
fn preconditions(objects: &[Object]) -> Vec<Precondition> {
    let mut all: Vec<Precondition> = objects
        .iter()
        .map(|object| Precondition::Absent(object.key()))
        .collect();
    all.extend([
        Precondition::Unchanged {
            key: Key::Cluster,
            modified: 1,
        },
        Precondition::MetadataUnchanged {
            replica: ReplicaId(1),
            version: 1,
        },
        Precondition::Term(3),
        Precondition::ServiceNameFree(qualified()),
        Precondition::Unclaimed {
            claim: Claim::Address([10, 96, 0, 1].into()),
            since: 1,
        },
        Precondition::Unused(resources()[0].key()),
        Precondition::NoneWrittenIn {
            first: resources()[0].key(),
            since: 1,
        },
        Precondition::NoneWritten {
            kind: resources()[0].kind(),
            since: 1,
        },
    ]);
    all
}

/// Returns a log that uses every operation, object and precondition.
pub fn log(package: &Path) -> Vec<Entry> {
    let objects = objects();
    let revisions = (2..).zip(specs(package)).map(|(number, spec)| revision(number, spec));
    let rejected = Transaction {
        at: AT,
        require: preconditions(&objects),
        ops: Vec::new(),
    };
    let stored = Transaction::new(AT, objects.into_iter().chain(revisions).map(Op::put).collect());
    let transactions = [stored, rejected, Transaction::new(AT, operations())];
    let servers = BTreeMap::from([(
        1,
        ServerAddress {
            address: "192.0.2.1:7600".to_string(),
        },
    )]);
    let membership = Membership::new(vec![BTreeSet::from([1])], servers).unwrap();
    let normal = transactions.map(|transaction| Payload::Normal(Proposal::new(transaction).unwrap()));
    let payloads = [Payload::Membership(membership), Payload::Blank]
        .into_iter()
        .chain(normal);
    let entry = |(index, payload)| Entry {
        log_id: LogId::new_term_index(3, index),
        payload,
    };
    (1..).zip(payloads).map(entry).collect()
}
