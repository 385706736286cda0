//! The operator's manifest, and the objects that a cluster starts with.

use gantry_model::object::{ClusterConfig, ClusterRecord, ImageRecord, RootCertificate, TagRecord};
use gantry_model::spec::{
    Application, BackupPolicy, ContainerSpec, DataSpec, Mount, MountKind, ServiceSpec, StandbyPolicy, VolumePolicy,
};
use gantry_model::{Bytes64, DurationMs, Name, NodeId, Timestamp};
use gantry_state::{Object, Op};

use super::machine::ANONYMOUS_TARGET;
use super::script::{Layout, Standby};

pub(crate) const IMAGE: &str = "docker.io/library/db:1";

pub(super) fn name(text: &str) -> Name {
    Name::new(text).expect("the names of the project are valid")
}

pub(super) fn namespace() -> Name {
    name("shop")
}

impl Layout {
    /// Returns the named volumes of `db`, as in the manifest.
    pub(super) const fn named(self) -> &'static [&'static str] {
        match self {
            Self::Named | Self::Mixed => &["data"],
            Self::Shared => &["data", "wal"],
            Self::Anonymous => &[],
        }
    }
}

pub(super) fn manifest(layout: Layout, standby: Standby) -> Application {
    let mut db = service(layout.named(), standby);
    if matches!(layout, Layout::Anonymous | Layout::Mixed) {
        db.template.containers[0].spec.mounts.push(mount(None));
    }
    let reader = (layout == Layout::Shared).then(|| (name("reader"), service(&["data"], standby)));
    let secret = DataSpec {
        content: Some(Bytes64(b"RESTIC_PASSWORD=test".to_vec())),
        shared_name: None,
        labels: Default::default(),
    };
    Application {
        namespace: namespace(),
        services: [(name("db"), db)].into_iter().chain(reader).collect(),
        networks: Default::default(),
        volumes: Default::default(),
        configs: Default::default(),
        secrets: [(name("restic"), secret)].into(),
        keep_replicas: Default::default(),
        unselected: Default::default(),
    }
}

fn service(volumes: &[&str], standby: Standby) -> ServiceSpec {
    let container = ContainerSpec {
        image: IMAGE.to_string(),
        mounts: volumes.iter().map(|volume| mount(Some(volume))).collect(),
        ..ContainerSpec::default()
    };
    let policies: Vec<VolumePolicy> = volumes.iter().map(|volume| policy(volume, standby)).collect();
    ServiceSpec {
        template: container.into(),
        volume_policies: policies.into(),
        ..ServiceSpec::default()
    }
}

fn mount(volume: Option<&str>) -> Mount {
    Mount {
        target: volume.map_or_else(|| ANONYMOUS_TARGET.to_string(), |volume| format!("/{volume}")),
        read_only: false,
        kind: MountKind::Volume {
            name: volume.map(name),
            node_name: None,
            no_copy: false,
            subpath: None,
            device: None,
        },
    }
}

fn policy(volume: &str, standby: Standby) -> VolumePolicy {
    let backup = BackupPolicy {
        to: "s3:https://s3.example.com/backups".to_string(),
        secret: name("restic"),
        schedule: None,
        keep: Default::default(),
        before: Vec::new(),
        after: Vec::new(),
    };
    VolumePolicy {
        volume: name(volume),
        class: None,
        needs_no_copy: false,
        size: None,
        backup: Some(backup),
        standby: (standby != Standby::Off).then_some(StandbyPolicy {
            every: DurationMs::secs(5),
            promote_max_age: (standby == Standby::Automatic).then_some(DurationMs::secs(3600)),
        }),
    }
}

pub(crate) fn initial_objects(now: Timestamp) -> Vec<Op> {
    let digest = format!("sha256:{}", "1".repeat(64));
    let nodes: Vec<NodeId> = (1..=super::script::NODES as u64).map(NodeId).collect();
    let image = serde_json::json!({
        "digest": digest, "config_digest": digest, "size": 1, "platform": "linux/amd64", "nodes": nodes,
    });
    let image: ImageRecord = serde_json::from_value(image).expect("the record is valid");
    let tag = TagRecord {
        reference: IMAGE.to_string(),
        digest,
        updated_at: now,
        pushed: false,
    };
    let cluster = ClusterRecord {
        name: "sim".to_string(),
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
    vec![Op::put(cluster), Op::put(image), Op::put(Object::Tag(tag))]
}
