//! The releases of a project, and its rollback.

use std::collections::BTreeSet;

use gantry_env::Env;
use gantry_leader::admission::project_rollback::{self, ProjectRollback};
use gantry_leader::admission::{self, DeleteScope, releases};
use gantry_leader::tasks::certificate;
use gantry_leader::tasks::pulls::Pull;
use gantry_model::object::{ImageRecord, NodeFacts, RELEASES_KEPT, RolloutKind, Slot, Suspension, TagRecord};
use gantry_model::spec::{
    Application, DataKind, DataMount, DataSpec, Dependency, DependencyCondition, Mode, MountKind, RestartCondition,
    ServiceSpec, anonymous_prefix, anonymous_volume,
};
use gantry_model::volume_copy::{CopyKind, Lineage, VolumeCopy};
use gantry_model::{ApiError, Bytes64, ChangeDetail, ErrorCode, NodeId, Timestamp, Uid};
use gantry_state::{Key, Object, Op, Transaction};
use serde_json::{from_value, json};

use super::objects::with_volumes;
use super::{Cluster, IMAGE, application, name, spec, token_user, with_acme};

fn digest(digit: &str) -> String {
    format!("sha256:{}", digit.repeat(64))
}

fn versioned(version: &str) -> ServiceSpec {
    let mut spec = spec();
    let environment = &mut spec.template.first_mut().spec.environment;
    environment.insert("V".to_string(), Some(version.to_string()));
    spec
}

fn request() -> ProjectRollback {
    ProjectRollback {
        namespace: name("shop"),
        release: None,
        expected_current: None,
        reruns_jobs: false,
        restores_secrets: false,
        author: "bob".to_string(),
    }
}

impl Cluster {
    fn release(&mut self, application: &Application) -> Option<u32> {
        let mut decision = admission::apply(&self.state, &self.env, application, true).expect("it is valid");
        let number = releases::record_apply(&self.state, application, &BTreeSet::new(), "ada", &mut decision);
        self.commit(&decision.transaction);
        number
    }

    /// Returns the warnings.
    fn restore(&mut self, request: &ProjectRollback) -> Result<Vec<String>, ApiError> {
        let admitted = project_rollback::admit(&self.state, &self.env, request, &[])?;
        self.commit(&admitted.decision.transaction);
        Ok(admitted.decision.warnings())
    }

    fn release_numbers(&self) -> Vec<u32> {
        self.state
            .releases(&name("shop"))
            .map(|release| release.number)
            .collect()
    }

    fn version_of(&self, service: &str) -> Option<String> {
        let service = self.service(service);
        let container = &service.spec.template.first().spec;
        ["1", "2", "3"]
            .into_iter()
            .map(str::to_string)
            .find(|version| container.environment == versioned(version).template.first().spec.environment)
    }

    /// Adds an image, and points the tag of [`IMAGE`] at it.
    fn rebuild(&mut self, digest: &str) {
        let image = json!({ "digest": digest, "config_digest": digest, "size": 1, "platform": "linux/amd64", "nodes": [NodeId(1)] });
        let image: ImageRecord = from_value(image).expect("a valid record");
        let tag = TagRecord {
            reference: IMAGE.to_string(),
            digest: digest.to_string(),
            updated_at: Timestamp(1),
            pushed: false,
        };
        self.commit(&Transaction::new(
            Timestamp(1),
            vec![Op::put(image), Op::put(Object::Tag(tag))],
        ));
    }

    /// Does what the reconciler does once the replicas of deleted services are gone.
    fn finish_deletions(&mut self) {
        let mut ops = Vec::new();
        for service in self.state.services().filter(|service| service.deleting) {
            let revisions = self.state.revisions_of(service.id);
            ops.extend(revisions.map(|revision| Op::Delete(Key::Revision(service.id, revision.number))));
            ops.push(Op::Delete(Key::Service(service.id)));
        }
        self.commit(&Transaction::new(Timestamp(1), ops));
    }

    fn mounted_content(&self) -> Vec<Vec<u8>> {
        let web = self.service("web");
        let versions = web
            .spec
            .mounted_data()
            .map(|id| self.state.data(id).expect("it exists"));
        versions.map(gantry_model::object::DataRecord::bundle).collect()
    }
}

/// `web` with a config and a secret, which both contain `content`.
fn with_data(content: &str) -> Application {
    let mut web = token_user();
    let container = &mut web.template.first_mut().spec;
    container.configs.push(DataMount {
        source: name("settings"),
        target: "/settings".to_string(),
        ..container.secrets[0].clone()
    });
    let mut application = application(&[("web", web)]);
    let data = DataSpec {
        content: Some(Bytes64(content.into())),
        shared_name: None,
        labels: Default::default(),
    };
    application.configs.insert(name("settings"), data.clone());
    application.secrets.insert(name("token"), data);
    application
}

#[test]
fn only_an_apply_that_changes_the_project_is_a_release() {
    let mut cluster = Cluster::new();
    let both = application(&[("web", versioned("1")), ("worker", versioned("1"))]);
    assert_eq!(cluster.release(&both), Some(1));
    assert_eq!(cluster.release(&both), None);

    let mut partial = application(&[("web", versioned("2"))]);
    partial.unselected.insert(name("worker"));
    assert_eq!(cluster.release(&partial), Some(2));
    let state = &cluster.state;
    let second = state.release(&name("shop"), 2).expect("it is stored");
    assert_eq!((second.author.as_str(), second.specs().count()), ("ada", 2));
    let changes = releases::differences(state, state.release(&name("shop"), 1), second);
    let changes: Vec<_> = changes.map(|change| (change.name, change.details)).collect();
    assert_eq!(
        changes,
        [(
            "web".to_string(),
            vec![ChangeDetail::changed("container.environment.V", "1", "2")]
        )]
    );
}

#[test]
fn rollback_restores_changed_added_and_removed_services_with_their_exact_images() {
    let mut cluster = Cluster::new();
    cluster.release(&application(&[("web", versioned("1")), ("old", spec())]));
    cluster.rebuild(&digest("2"));
    cluster.release(&application(&[("web", versioned("2")), ("new", spec())]));
    cluster.finish_deletions();
    cluster.apply(&application(&[("manual", spec())]));

    assert_eq!(cluster.restore(&request()), Ok(Vec::new()));
    for service in ["web", "old"] {
        let pinned = cluster.service(service).spec.template.first().spec.image_digest.clone();
        assert_eq!(pinned, Some(digest("1")), "{service}");
    }
    let rollout = cluster.rollout("web");
    assert_eq!((rollout.kind, rollout.from, rollout.to), (RolloutKind::Rollback, 2, 1));
    assert!(cluster.service("new").deleting && !cluster.service("manual").deleting);
    let third = cluster.state.release(&name("shop"), 3).expect("it is stored");
    assert_eq!((third.restores, third.author.as_str()), (Some(1), "bob"));
    assert!(third.services.keys().eq(&[name("old"), name("web")]));
}

#[test]
fn removed_service_returns_to_the_anonymous_volumes_that_still_exist() {
    let mut db = with_volumes(&["data"]);
    db.mode = Mode::Replicated { replicas: 2 };
    if let MountKind::Volume { name, node_name, .. } = &mut db.template.first_mut().spec.mounts[0].kind {
        *name = None;
        *node_name = None;
    }
    let mut cluster = Cluster::new();
    cluster.release(&application(&[("db", db)]));
    let db = cluster.service("db");
    let [kept, pruned] = [1, 2].map(|slot| anonymous_prefix(db.id, Slot::Index(slot)));
    let copy = VolumeCopy {
        volume: anonymous_volume(&kept, "", "/data"),
        kind: CopyKind::Current,
        lineage: Lineage::new(Uid(1)),
        at: Timestamp(1),
        user: "shop/db".to_string(),
    };
    cluster.add_node(NodeFacts {
        copies: [(copy.volume.clone(), copy)].into(),
        ..NodeFacts::default()
    });
    let state = &cluster.state;
    let claims = [1, 2].map(|slot| state.volume_claims(&db, &db.spec, Slot::Index(slot)));
    let records = claims.into_iter().flatten();
    let records = records.map(|claim| claim.into_record(NodeId(1), state.data_user(&db)));
    let ops = records
        .map(|record| Op::put(Object::Volume(Box::new(record))))
        .collect();
    cluster.commit(&Transaction::new(Timestamp(1), ops));
    cluster.release(&application(&[("web", spec())]));
    cluster.finish_deletions();
    assert_eq!(cluster.state.volume_node(&kept), None);

    assert_eq!(
        cluster.restore(&request()).expect("it is retained"),
        ["starts without the data of its anonymous volumes: they were deleted from node alpha"]
    );
    assert_eq!(cluster.service("db").id, db.id);
    let nodes = [kept, pruned].map(|key| cluster.state.volume_node(&key));
    assert_eq!(nodes, [Some(NodeId(1)), None]);
}

#[test]
fn second_rollback_goes_further_back_and_a_repeated_request_changes_nothing() {
    let mut cluster = Cluster::new();
    for version in ["1", "2", "3"] {
        cluster.release(&application(&[("web", versioned(version))]));
    }
    let mut exact = ProjectRollback {
        release: Some(2),
        expected_current: Some(3),
        ..request()
    };
    for _ in 0..2 {
        cluster.restore(&exact).expect("it is retained");
        assert_eq!(cluster.release_numbers(), [1, 2, 3, 4]);
    }
    exact.release = Some(1);
    assert_eq!(
        cluster.restore(&exact).map_err(|error| error.code),
        Err(ErrorCode::Conflict)
    );
    cluster.restore(&request()).expect("release 1 precedes release 2");
    assert_eq!(cluster.version_of("web").as_deref(), Some("1"));
    assert_eq!(
        cluster.restore(&request()).map_err(|error| error.code),
        Err(ErrorCode::NotFound)
    );
}

#[test]
fn migration_runs_again_only_on_request() {
    let project = |version: &str| {
        let mut migrate = versioned(version);
        migrate.restart.condition = RestartCondition::None;
        let mut web = versioned(version);
        let dependency = Dependency {
            condition: DependencyCondition::CompletedSuccessfully,
            restart: false,
            required: true,
        };
        web.depends_on.insert(name("migrate"), dependency);
        application(&[("migrate", migrate), ("web", web)])
    };
    let mut cluster = Cluster::new();
    cluster.release(&project("1"));
    cluster.release(&project("2"));
    let migration = cluster.service("migrate");

    let warnings = cluster.restore(&request()).expect("it is retained");
    assert_eq!(
        warnings,
        ["is a job, so it is stopped instead of restored; --rerun-jobs runs it again as in release 1"]
    );
    let stopped = cluster.service("migrate");
    assert_eq!((&stopped.spec, stopped.revision), (&migration.spec, migration.revision));
    assert_eq!(stopped.suspension, Some(Suspension::Stopped), "it has yet to start");
    assert_eq!(admission::suspend::all(&cluster.state, &name("shop")), [name("web")]);
    assert_eq!(cluster.version_of("web").as_deref(), Some("1"));
    assert!(
        cluster.service("web").spec.depends_on.is_empty(),
        "the migration has not completed"
    );

    let again = ProjectRollback {
        release: Some(1),
        reruns_jobs: true,
        ..request()
    };
    assert_eq!(cluster.restore(&again), Ok(Vec::new()));
    assert_eq!(cluster.version_of("migrate").as_deref(), Some("1"));
    assert_eq!(cluster.service("migrate").suspension, None);
    assert_eq!(admission::suspend::all(&cluster.state, &name("shop")).len(), 2);
}

#[test]
fn configs_are_restored_and_secrets_only_on_request() {
    let mut cluster = Cluster::new();
    cluster.release(&with_data("old"));
    cluster.release(&with_data("new"));
    for record in cluster.state.releases(&name("shop")).flat_map(|release| &release.data) {
        assert_eq!(record.data.is_empty(), record.kind == DataKind::Secret);
    }

    let warnings = cluster.restore(&request()).expect("it is retained");
    assert_eq!(warnings, ["keeps its new value; --secrets restores that of release 1"]);
    assert_eq!(cluster.mounted_content(), [b"old", b"new"]);
    let with_secrets = ProjectRollback {
        release: Some(1),
        restores_secrets: true,
        ..request()
    };
    assert_eq!(cluster.restore(&with_secrets), Ok(Vec::new()));
    assert_eq!(cluster.mounted_content(), [b"old", b"old"]);
}

#[test]
fn history_outlives_down_but_not_the_deletion_of_volumes() {
    let mut cluster = Cluster::new();
    let shop = name("shop");
    let scope = DeleteScope::OfManifest(vec![name("web")]);
    cluster.release(&with_data("old"));
    let down = admission::delete(&cluster.state, &cluster.env, &shop, &scope).expect("it exists");
    cluster.commit(&down.transaction);
    cluster.finish_deletions();
    assert!(cluster.state.images_of_revisions().eq(&[digest("1")]));
    let first = ProjectRollback {
        release: Some(1),
        ..request()
    };
    let error = cluster.restore(&first).expect_err("the secret is gone");
    assert_eq!(error.reason, "needs secret token, which was deleted");

    assert_eq!(cluster.release(&with_data("new")), Some(2));
    cluster.restore(&request()).expect("the secret exists again");
    assert_eq!(cluster.mounted_content(), [b"old", b"new"]);
    let down = admission::delete_and_forget_directories(&cluster.state, &cluster.env, &shop, &scope);
    cluster.commit(&down.expect("it exists").transaction);
    assert!(cluster.release_numbers().is_empty());
}

#[test]
fn count_of_the_manifest_is_restored_and_one_that_was_set_by_scaling_is_kept() {
    let project = |version: &str, replicas: u32| {
        let spec = ServiceSpec {
            mode: Mode::Replicated { replicas },
            ..versioned(version)
        };
        application(&[("web", spec.clone()), ("worker", spec)])
    };
    let mut cluster = Cluster::new();
    cluster.release(&project("1", 2));
    cluster.release(&project("2", 3));
    let scaled = admission::scale(&cluster.state, &cluster.env, &cluster.service("web"), 7);
    cluster.commit(&scaled.expect("it is replicated").transaction);
    cluster.restore(&request()).expect("it is retained");
    let counts = ["web", "worker"].map(|service| cluster.service(service).spec.mode.slots());
    assert_eq!(counts, [Some(7), Some(2)]);
}

#[test]
fn release_gets_the_digest_of_its_pull_and_is_refused_without_its_image() {
    let mut cluster = Cluster::new();
    let mut web = spec();
    web.template.first_mut().spec.image = "docker.io/library/other:1".to_string();
    cluster.release(&application(&[("web", web)]));
    cluster.rebuild(&digest("2"));
    let pull = Pull::of(&cluster.state, &cluster.service("web")).expect("the image is missing");
    let pulled = pull.succeeded(&cluster.state, &cluster.env, &digest("1"));
    cluster.commit(&pulled.expect("a node has the image").transaction);
    cluster.release(&application(&[("web", spec())]));

    let removal = vec![Op::Delete(Key::Image(digest("1")))];
    cluster.commit(&Transaction::new(cluster.env.now(), removal));
    let error = cluster.restore(&request()).expect_err("the image is gone");
    let image = format!("docker.io/library/other:1 as {}", digest("1"));
    assert_eq!(
        error.reason,
        format!("service web needs {image}, which is no longer in the cluster")
    );
}

#[test]
fn failed_releases_are_skipped_and_do_not_evict_the_last_working_one() {
    let mut cluster = Cluster::new();
    cluster.release(&application(&[("web", versioned("1"))]));
    for attempt in 0..2 * RELEASES_KEPT {
        let number = cluster.release(&application(&[("web", versioned(&format!("bad-{attempt}")))]));
        let web = cluster.service("web");
        let failed = json!({ "kind": "failed", "holds": true, "reason": "crash_loop", "since": web.updated_at });
        let status = json!({
            "service": web.id, "observed_generation": web.generation(), "observed_revision": web.revision, "summary": "",
            "replicas": gantry_model::object::ReplicaCounts::default(), "conditions": [failed],
        });
        let status = Object::Status(from_value(status).expect("a valid status"));
        cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(status)]));
        assert_eq!(cluster.release_numbers().last().copied(), number);
    }
    assert_eq!(cluster.release_numbers(), [1, 13, 14, 15, 16, 17, 18, 19, 20, 21]);
    cluster.restore(&request()).expect("release 1 is retained");
    assert_eq!(cluster.version_of("web").as_deref(), Some("1"));
}

#[test]
fn release_that_is_replaced_before_it_becomes_ready_is_skipped() {
    let mut cluster = Cluster::new();
    cluster.release(&application(&[("web", versioned("1"))]));
    cluster.release(&application(&[("web", versioned("2"))]));
    let replica = json!({
        "id": gantry_model::ReplicaId(1), "service": cluster.service("web").id, "namespace": "shop", "service_name": "web",
        "slot": { "index": 1 }, "revision": 2, "created_at": 1,
        "explanation": gantry_model::explain::Explanation::new(gantry_model::explain::WaitReason::Unschedulable, "no node".to_string(), ""),
    });
    let replica = Object::Replica(from_value(replica).expect("a valid replica"));
    cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(replica)]));
    cluster.release(&application(&[("web", versioned("3"))]));
    cluster.restore(&request()).expect("release 1 is retained");
    assert_eq!(cluster.version_of("web").as_deref(), Some("1"));
}

#[test]
fn deferred_orphan_is_in_no_release_until_a_rollback_returns_to_it() {
    let mut cluster = Cluster::new();
    cluster.release(&application(&[("web", spec()), ("old", spec())]));
    let orphan = cluster.service("old");
    let without = application(&[("web", spec())]);
    let mut decision = admission::apply(&cluster.state, &cluster.env, &without, false).expect("it is valid");
    releases::record_apply(&cluster.state, &without, &[name("old")].into(), "ada", &mut decision);
    cluster.commit(&decision.transaction);
    assert_eq!(cluster.restore(&request()), Ok(Vec::new()));

    let releases = cluster.state.releases(&name("shop"));
    let sizes: Vec<usize> = releases.map(|release| release.services.len()).collect();
    assert_eq!(sizes, [2, 1, 2]);
    assert_eq!(cluster.service("old"), orphan);
}

#[test]
fn published_port_follows_a_rename_and_its_rollback() {
    let mut web = spec();
    let port = json!({ "target": 80, "published": 8080, "protocol": "tcp", "mode": "ingress" });
    web.ports = vec![from_value(port).expect("a valid port")];
    let ports = |cluster: &Cluster| ["old", "new"].map(|service| cluster.service(service).ports[0].published);
    let mut cluster = Cluster::new();
    cluster.release(&application(&[("old", web.clone())]));
    cluster.release(&application(&[("new", web)]));
    assert_eq!(ports(&cluster), [None, Some(8080)]);
    cluster.finish_deletions();
    cluster.restore(&request()).expect("the port is passed back");
    assert_eq!(ports(&cluster), [Some(8080), None]);
}

#[test]
fn an_issued_certificate_is_no_change_of_a_release_and_survives_a_rollback() {
    let mut cluster = Cluster::new();
    for version in ["1", "2", "3"] {
        let mut web = versioned(version);
        web.ingress = with_acme("shop.test").ingress;
        cluster.release(&application(&[("web", web)]));
        let tomorrow = cluster.env.now().after(gantry_model::DurationMs::secs(86_400));
        let [due] = certificate::due(&cluster.state, tomorrow).try_into().expect("one host");
        let issued = certificate::store_issued(&cluster.state, &cluster.env, &due, version.into(), Timestamp(1));
        cluster.commit(&issued.expect("it fits").transaction);
    }
    let stored: Vec<_> = cluster.state.releases(&name("shop")).collect();
    for pair in stored.windows(2) {
        let changes = releases::differences(&cluster.state, Some(pair[0]), pair[1]);
        assert_eq!(changes.count(), 1, "only the service has changed");
    }
    // Release 2 had an older certificate, and release 1 had none.
    for version in ["2", "1"] {
        let with_secrets = ProjectRollback {
            restores_secrets: true,
            ..request()
        };
        cluster.restore(&with_secrets).expect("the release exists");
        assert_eq!(cluster.version_of("web").as_deref(), Some(version));
        let web = cluster.service("web");
        let tls = web.spec.ingress[0].tls.as_ref().expect("it uses TLS");
        let served = tls.secret.id.and_then(|id| cluster.state.data(id));
        assert_eq!(served.expect("it has a certificate").bundle(), b"3");
    }
}

#[test]
fn applying_an_image_that_was_rolled_back_is_a_warning() {
    let mut cluster = Cluster::new();
    let project = application(&[("web", spec())]);
    for digit in ["7", "8"] {
        cluster.rebuild(&digest(digit));
        cluster.release(&project);
    }
    cluster.restore(&request()).unwrap();
    for (digit, warns) in [("8", true), ("9", false)] {
        cluster.rebuild(&digest(digit));
        let decision = admission::apply(&cluster.state, &cluster.env, &project, false).unwrap();
        let warnings = decision.warnings().concat();
        assert_eq!(
            warnings.contains("revision 2, which was rolled back"),
            warns,
            "{warnings}"
        );
    }
}
