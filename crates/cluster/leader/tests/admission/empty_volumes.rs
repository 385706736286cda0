//! Warnings about services that start on an empty volume.

use gantry_leader::admission::empty_volumes::{self, Visibility};
use gantry_model::object::{Slot, VolumeRecord};
use gantry_model::spec::{VolumePolicy, anonymous_prefix, anonymous_volume};
use gantry_model::volume_copy::{CopyKind, Lineage, VolumeCopy};
use gantry_model::{ServiceId, Uid};
use serde_json::{from_value, json};

use super::objects::with_volumes;
use super::*;

/// Returns a cluster in which a service has used a volume.
fn with_record(volume: &str, (namespace, service): (&str, &str), lost: Option<&str>) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.add_node(NodeFacts::default());
    let record = json!({
        "key": volume, "kind": "named", "name": volume, "node": NodeId(1), "pinned": true, "used": true, "lost": lost,
        "user": gantry_model::QualifiedName { namespace: name(namespace), name: name(service) },
    });
    let record: VolumeRecord = from_value(record).expect("a record");
    let put = Op::put(Object::Volume(Box::new(record)));
    cluster.commit(&Transaction::new(Timestamp(1), vec![put]));
    cluster
}

fn declaring(key: &str) -> Application {
    let mut application = application(&[("db", with_volumes(&[key]))]);
    application.volumes.insert(name(key), VolumeSpec::default());
    application
}

/// Returns the warnings, and the number of events that they add.
fn warnings(cluster: &Cluster, application: &Application, visibility: Visibility) -> (String, usize) {
    let mut decision = admission::apply(&cluster.state, &cluster.env, application, false).expect("it is valid");
    let before = decision.transaction.ops.len();
    empty_volumes::warn(&cluster.state, application, visibility, &mut decision);
    (decision.warnings().join("\n"), decision.transaction.ops.len() - before)
}

#[test]
fn a_renamed_volume_is_named_whether_or_not_its_service_exists() {
    let mut cluster = with_record("shop_data", ("shop", "db"), None);
    let expected = "starts on the empty volume shop_new; its previous data remains in volume shop_data on node alpha";
    for _ in 0..2 {
        let found = |key| warnings(&cluster, &declaring(key), Visibility::Namespace);
        assert_eq!(found("new"), (expected.to_string(), 1));
        assert_eq!(found("data"), (String::new(), 0));
        cluster.apply(&declaring("data"));
    }
    let (unmounted, events) = warnings(&cluster, &application(&[("db", spec())]), Visibility::Namespace);
    assert!(
        unmounted.starts_with("starts without a volume") && events == 1,
        "{unmounted}"
    );
}

#[test]
fn a_volume_of_a_removed_service_is_named_unless_it_is_still_declared() {
    let cluster = with_record("shop_data", ("shop", "postgres"), None);
    let mut application = declaring("new");
    let (found, _) = warnings(&cluster, &application, Visibility::Namespace);
    assert!(
        found.contains("the data of service postgres remains in volume shop_data"),
        "{found}"
    );
    application.volumes.insert(name("data"), VolumeSpec::default());
    assert_eq!(warnings(&cluster, &application, Visibility::Namespace).0, "");
}

#[test]
fn another_project_is_named_only_to_those_who_may_see_it() {
    let cluster = with_record("old_data", ("old", "db"), None);
    let (found, events) = warnings(&cluster, &declaring("data"), Visibility::Cluster);
    assert!(
        found.contains("has volume old_data on node alpha") && events == 0,
        "{found}"
    );
    assert_eq!(warnings(&cluster, &declaring("data"), Visibility::Namespace).0, "");
    assert_eq!(warnings(&cluster, &declaring("other"), Visibility::Cluster).0, "");
}

#[test]
fn a_lost_or_new_volume_points_to_its_snapshots() {
    let mut application = declaring("data");
    let policy = json!({ "volume": "data", "backup": { "to": "/backups", "secret": "token" } });
    let policy: VolumePolicy = from_value(policy).expect("a policy");
    application
        .services
        .get_mut(&name("db"))
        .expect("it exists")
        .volume_policies = vec![policy].into();
    application.secrets.insert(name("token"), secret("RESTIC_PASSWORD=x"));
    let lost = with_record("shop_data", ("shop", "db"), Some("node beta was removed"));
    for (cluster, headline) in [
        (
            lost,
            "starts without the data of volume shop_data: node beta was removed; ",
        ),
        (Cluster::new(), "starts on the empty volume shop_data; "),
    ] {
        let (found, _) = warnings(&cluster, &application, Visibility::Namespace);
        assert!(
            found.starts_with(headline) && found.contains("`gantry volume snapshots shop_data`"),
            "{found}"
        );
    }
}

#[test]
fn a_service_that_is_created_again_is_told_of_all_its_last_anonymous_volumes() {
    let volume =
        |service, slot| anonymous_volume(&anonymous_prefix(ServiceId(service), Slot::Index(slot)), "", "/data");
    let mut facts = NodeFacts::default();
    for (service, slot) in [(1, 1), (2, 1), (2, 2), (2, 3), (2, 4)] {
        let copy = VolumeCopy {
            volume: volume(service, slot),
            kind: CopyKind::Current,
            lineage: Lineage::new(Uid(service)),
            at: Timestamp(service),
            user: "shop/db".to_string(),
        };
        facts.copies.insert(volume(service, slot), copy);
    }
    let mut cluster = Cluster::new();
    cluster.add_node(facts);
    let mut anonymous = with_volumes(&["data"]);
    if let MountKind::Volume { name, node_name, .. } = &mut anonymous.template.containers[0].spec.mounts[0].kind {
        *name = None;
        *node_name = None;
    }
    let warning = |cluster: &Cluster, service: &str, spec: &ServiceSpec| {
        warnings(cluster, &application(&[(service, spec.clone())]), Visibility::Namespace).0
    };
    let found = warning(&cluster, "db", &anonymous);
    assert!(found.starts_with("starts on new anonymous volumes"), "{found}");
    assert!((1..=4).all(|slot| found.contains(&volume(2, slot))), "{found}");
    assert!(!found.contains(&volume(1, 1)), "{found}");
    assert_eq!(warning(&cluster, "web", &anonymous), "");
    assert_eq!(warning(&cluster, "db", &spec()), "");
    cluster.apply(&application(&[("db", anonymous.clone())]));
    assert_eq!(warning(&cluster, "db", &anonymous), "");
}
