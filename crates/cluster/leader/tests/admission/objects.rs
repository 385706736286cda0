//! Configs and secrets as resources, finalizers, the garbage collector and the deletion of volumes.

use std::sync::Arc;

use gantry_leader::admission::resources;
use gantry_leader::admission::volume_deletion::{Disposition, Selection};
use gantry_leader::tasks::garbage;
use gantry_leader::volumes::deletion::{self, Step};
use gantry_model::object::VolumeRecord;
use gantry_model::resource::{DataObject, OwnerKind, OwnerReference, Resource, RoleSpec, Spec, UserSpec};
use gantry_model::spec::DataItems;

use super::*;

fn token(entries: &[(&str, &str)]) -> Resource {
    let entry = |(key, value): &(&str, &str)| (key.to_string(), Bytes64(value.as_bytes().to_vec()));
    let object = DataObject {
        data: Arc::new(entries.iter().map(entry).collect()),
        ..DataObject::default()
    };
    Resource::new(Some(name("shop")), name("token"), Spec::Secret(object))
}

fn config(text: &str, owners: &[OwnerReference]) -> Resource {
    let mut config = Resource::new(Some(name("shop")), name(text), Spec::Config(DataObject::default()));
    config.metadata.owners = owners.to_vec();
    config
}

fn reference(owner: &Resource) -> OwnerReference {
    OwnerReference {
        kind: OwnerKind::Resource(owner.kind()),
        name: owner.metadata.name.clone(),
        uid: owner.metadata.uid,
    }
}

/// Returns an application whose service mounts the external secret `token`.
fn mounting(items: DataItems) -> Application {
    let mut web = token_user();
    web.template.containers[0].spec.secrets[0].items = items;
    let mut application = application(&[("web", web)]);
    let mut external = secret("");
    external.content = None;
    application.secrets.insert(name("token"), external);
    application
}

impl Cluster {
    fn create(&mut self, resource: &Resource) -> Resource {
        let admitted = resources::create(&self.state, &self.env, resource).expect("it is valid");
        self.commit(&admitted.transaction);
        admitted.resource
    }

    fn update(&mut self, resource: &Resource) -> Result<(), ApiError> {
        let admitted = resources::update(&self.state, &self.env, resource, 0)?;
        self.commit(&admitted.transaction);
        Ok(())
    }

    fn remove(&mut self, resource: &Resource) -> Result<(), ApiError> {
        let admitted = resources::delete(&self.state, &self.env, &resource.key(), 0)?;
        self.commit(&admitted.transaction);
        Ok(())
    }

    fn remove_services(&mut self, scope: &DeleteScope) {
        let decision = admission::delete(&self.state, &self.env, &name("shop"), scope).expect("they exist");
        self.commit(&decision.transaction);
    }

    fn has(&self, resource: &Resource) -> bool {
        self.state.resource(&resource.key()).is_some()
    }

    fn collect_garbage(&mut self) {
        let start = garbage::Cursor::default();
        for _ in 0..4 {
            let (transaction, _) = garbage::collect_garbage(&self.state, &self.env, &start, &|_| true);
            self.commit(&transaction);
        }
        assert_eq!(
            garbage::collect_garbage(&self.state, &self.env, &start, &|_| true)
                .0
                .ops,
            []
        );
    }
}

#[test]
fn updating_a_secret_rolls_out_and_keeps_the_earlier_version() {
    let mut cluster = Cluster::new();
    cluster.create(&token(&[("a", "1"), ("b", "2")]));
    let refused = admission::apply(&cluster.state, &cluster.env, &mounting(DataItems::Single), false);
    assert!(refused.expect_err("it is ambiguous").reason.contains("has 2 keys"));
    cluster.apply(&mounting(DataItems::Key("b".to_string())));

    cluster.update(&token(&[("b", "3")])).expect("the key remains");
    let web = cluster.service("web");
    let mounted = |number: u32| {
        let spec = &cluster.state.revision_of(web.id, number).expect("it is kept").spec;
        let id = spec.mounted_data().next().expect("it has a mount");
        cluster.state.data(id).expect("it is stored").data.clone()
    };
    assert_eq!(
        (mounted(1)["b"].0.as_slice(), mounted(2)["b"].0.as_slice()),
        (&b"2"[..], &b"3"[..])
    );
    let current = cluster.state.resource(&token(&[]).key()).and_then(Resource::data);
    assert!(
        Arc::ptr_eq(&current.expect("it exists").1.data, &mounted(2)),
        "it is held once"
    );

    let refused = cluster.update(&token(&[("a", "1")])).expect_err("the key is mounted");
    assert!(refused.reason.contains("has no key 'b'"), "{refused}");
}

#[test]
fn a_secret_is_deleted_only_when_unused_and_not_with_a_manifest() {
    let mut cluster = Cluster::new();
    let token = cluster.create(&token(&[("a", "1")]));
    let early = resources::delete(&cluster.state, &cluster.env, &token.key(), 0).expect("it is unused");
    cluster.apply(&mounting(DataItems::Single));
    let (outcome, _) = cluster.state.apply(cluster.state.revision() + 1, 1, &early.transaction);
    assert!(
        matches!(outcome, Outcome::Rejected(_)),
        "it was mounted after the decision"
    );
    let refused = cluster.remove(&token).expect_err("it is mounted");
    assert_eq!(refused.reason, "is in use by service shop/web");

    cluster.remove_services(&DeleteScope::OfManifest(vec![name("web")]));
    assert!(cluster.has(&token));
    cluster.remove(&token).expect("it is unused");
    assert_eq!(cluster.state.all_data().count(), 0);
}

#[test]
fn a_deleted_resource_remains_until_its_last_finalizer_is_removed() {
    let mut cluster = Cluster::new();
    let held = |finalizers: &[&str]| {
        let mut held = config("held", &[]);
        held.metadata.finalizers = finalizers.iter().map(ToString::to_string).collect();
        held
    };
    let stored = cluster.create(&held(&["a", "b"]));
    let dependent = cluster.create(&config("dependent", &[reference(&stored)]));
    cluster.remove(&stored).expect("it exists");
    let refused = cluster.update(&held(&["a", "c"])).expect_err("it is being deleted");
    assert_eq!(refused.code, ErrorCode::Invalid);
    cluster.update(&held(&["a"])).expect("a finalizer is removed");
    cluster.collect_garbage();
    let remaining = cluster.state.resource(&stored.key()).expect("it has a finalizer");
    assert!(remaining.metadata.deleted_at.is_some() && cluster.has(&dependent));
    cluster.update(&held(&[])).expect("the last finalizer is removed");
    cluster.collect_garbage();
    assert!(!cluster.has(&stored) && !cluster.has(&dependent));
}

#[test]
fn an_object_is_collected_when_all_of_its_owners_are_gone() {
    let mut cluster = Cluster::new();
    let [first, second] = ["first", "second"].map(|text| cluster.create(&config(text, &[])));
    cluster.apply(&application(&[("web", spec())]));
    cluster.edit("web", |web| {
        web.metadata.owners = vec![reference(&first), reference(&second)]
    });
    let web = cluster.service("web");
    let owned = cluster.create(&config("owned", &[web.owner_reference()]));

    cluster.remove(&first).expect("it exists");
    cluster.collect_garbage();
    assert_eq!(cluster.service("web").metadata.owners, [reference(&second)]);
    cluster.remove(&second).expect("it exists");
    cluster.create(&config("second", &[]));
    cluster.collect_garbage();
    assert!(cluster.service("web").deleting, "the new object has another uid");
    assert!(cluster.has(&owned));

    let ops = vec![Op::Delete(Key::Revision(web.id, 1)), Op::Delete(Key::Service(web.id))];
    cluster.commit(&Transaction::new(Timestamp(1), ops));
    cluster.collect_garbage();
    assert!(!cluster.has(&owned));
    assert_eq!(cluster.state.missing_owners().count(), 0);
}

#[test]
fn an_owner_in_another_namespace_is_rejected_and_an_orphan_is_kept() {
    let mut cluster = Cluster::new();
    let owner = cluster.create(&config("owner", &[]));
    let mut foreign = config("dependent", &[reference(&owner)]);
    let dependent = cluster.create(&foreign);
    foreign.metadata.namespace = Some(name("blog"));
    assert!(resources::create(&cluster.state, &cluster.env, &foreign).is_err());

    let deletion = resources::delete_and_orphan(&cluster.state, &cluster.env, &owner.key(), 0).expect("it exists");
    cluster.commit(&deletion.transaction);
    cluster.collect_garbage();
    assert!(cluster.has(&dependent) && !cluster.has(&owner));
}

#[test]
fn the_collector_examines_a_limited_number_of_objects_and_reaches_all_in_turn() {
    let mut cluster = Cluster::new();
    let gone = |uid: u64| OwnerReference {
        uid: gantry_model::Uid(uid),
        ..reference(&config("gone", &[]))
    };
    for number in 0..300 {
        let mut held = config(&format!("held-{number}"), &[gone(2)]);
        held.metadata.finalizers.push("held".to_string());
        cluster.create(&held);
        cluster.remove(&held).expect("it exists");
    }
    let last = cluster.create(&config("last", &[gone(3)]));
    let mut cursor = garbage::Cursor::default();
    let mut pass = |cluster: &mut Cluster| {
        let (transaction, next) = garbage::collect_garbage(&cluster.state, &cluster.env, &cursor, &|_| true);
        cursor = next;
        cluster.commit(&transaction);
    };
    pass(&mut cluster);
    assert!(cluster.has(&last), "the pass ends before it");
    let first = cluster.create(&config("first", &[gone(1)]));
    pass(&mut cluster);
    assert!(!cluster.has(&last) && cluster.has(&first));
    pass(&mut cluster);
    assert!(!cluster.has(&first), "the cursor wraps around");
}

#[test]
fn a_grant_cannot_outlive_its_owner() {
    let mut cluster = Cluster::new();
    let editable = cluster.create(&config("editable", &[]));
    let user = cluster.create(&Resource::new(None, name("alice"), Spec::User(UserSpec::default())));
    let spec = Spec::Role(RoleSpec::from(Vec::new()));
    let mut role = Resource::new(Some(name("shop")), name("temporary"), spec);
    role.metadata.owners = vec![reference(&editable)];
    let refused = resources::create(&cluster.state, &cluster.env, &role).expect_err("a config owns it");
    assert!(refused.reason.starts_with("metadata.owners"), "{refused}");
    role.metadata.owners = vec![reference(&user)];
    cluster.create(&role);

    for owner in [&user, &role] {
        let refused = resources::delete_and_orphan(&cluster.state, &cluster.env, &owner.key(), 0);
        assert_eq!(refused.expect_err("it grants access").code, ErrorCode::Invalid);
    }
    cluster.remove(&user).expect("it exists");
    cluster.collect_garbage();
    assert!(!cluster.has(&role));
}

pub fn with_volumes(keys: &[&str]) -> ServiceSpec {
    let mount = |key: &&str| Mount {
        target: format!("/{key}"),
        read_only: false,
        kind: MountKind::Volume {
            name: Some(name(key)),
            node_name: Some(format!("shop_{key}")),
            no_copy: false,
            subpath: None,
            device: None,
        },
    };
    let mut spec = spec();
    spec.template.containers[0].spec.mounts = keys.iter().map(mount).collect();
    spec
}

#[test]
fn anonymous_volumes_are_kept_while_another_service_inherits_them() {
    use gantry_model::spec::{JoinKind, anonymous_service_prefix};

    let mut cluster = Cluster::new();
    let mut app = with_volumes(&["www"]);
    if let MountKind::Volume { name, node_name, .. } = &mut app.template.containers[0].spec.mounts[0].kind {
        *name = None;
        *node_name = None;
    }
    let web = super::policy::joining("app", JoinKind::ReadOnlyVolumes);
    cluster.apply(&application(&[("app", app), ("web", web)]));
    let unused = |services: &[&str]| {
        let scope = DeleteScope::Named(services.iter().copied().map(name).collect());
        Selection::new(&cluster.state, &name("shop"), &scope, (&[][..], &[][..])).unused(&cluster.state)
    };
    assert!(unused(&["app"]).is_empty());
    let prefix = anonymous_service_prefix(cluster.service("app").id);
    assert_eq!(unused(&["app", "web"]), [format!("{prefix}*")]);
}

#[test]
fn compose_deletes_only_the_anonymous_volumes_that_a_current_replica_has_created() {
    use gantry_model::object::Slot;
    use gantry_model::spec::{Mode, anonymous_prefix, anonymous_volume};

    let mut cluster = Cluster::new();
    let mut db = with_volumes(&["data"]);
    if let MountKind::Volume { name, node_name, .. } = &mut db.template.containers[0].spec.mounts[0].kind {
        *name = None;
        *node_name = None;
    }
    db.mode = Mode::Replicated { replicas: 1 };
    cluster.apply(&application(&[("db", db.clone())]));
    let id = cluster.service("db").id;
    let volume = |slot| anonymous_volume(&anonymous_prefix(id, Slot::Index(slot)), "", "/data");
    cluster.add_node(NodeFacts {
        volumes: [1, 2, 3].map(|slot| (volume(slot), Timestamp(1))).into(),
        ..NodeFacts::default()
    });
    let deleted = |cluster: &Cluster| -> Vec<String> {
        let scope = DeleteScope::OfManifest(vec![name("db")]);
        let mut selection = Selection::new(&cluster.state, &name("shop"), &scope, (&[][..], &[][..]));
        selection.keep_inherited();
        let mut transaction = gantry_state::Transaction::new(Timestamp(2), Vec::new());
        let found = selection.delete(&cluster.state, &Default::default(), &mut transaction);
        found.into_keys().map(|(_, volume)| volume).collect()
    };
    let restart = admission::ServiceEdit {
        restart: true,
        ..Default::default()
    };
    let restarted = admission::edit_service(&cluster.state, &cluster.env, &cluster.service("db"), &restart);
    cluster.commit(&restarted.expect("it can restart").transaction);
    assert_eq!(deleted(&cluster), [volume(1)]);

    db.template.containers[0]
        .spec
        .environment
        .insert("VERSION".to_string(), Some("2".to_string()));
    db.mode = Mode::Replicated { replicas: 2 };
    cluster.apply(&application(&[("db", db)]));
    assert_eq!(deleted(&cluster), [volume(2)]);
}

#[test]
fn a_deleted_volume_waits_for_its_node_and_is_kept_if_it_is_mounted_again() {
    let mut cluster = Cluster::new();
    let volumes = ["shop_own", "shop_lent", "shop_gold", "shop_other"].map(|name| (name.to_string(), Timestamp(1)));
    cluster.add_node(NodeFacts {
        volumes: volumes.into(),
        ..NodeFacts::default()
    });
    let services = [
        ("db", with_volumes(&["own", "lent", "gold"])),
        ("copy", with_volumes(&["lent"])),
    ];
    cluster.apply(&application(&services));
    let shop = name("shop");
    let scope = DeleteScope::Named(vec![name("db")]);
    let external = ["shop_gold".to_string()];
    let selection = Selection::new(&cluster.state, &shop, &scope, (&external[..0], &external[..]));
    let mut decision = admission::delete(&cluster.state, &cluster.env, &shop, &scope).expect("it exists");
    let found = selection.delete(&cluster.state, &BTreeMap::new(), &mut decision.transaction);
    let found: Vec<_> = found
        .iter()
        .map(|((_, name), disposition)| (name.as_str(), *disposition))
        .collect();
    assert_eq!(
        found,
        [("shop_lent", Disposition::Kept), ("shop_own", Disposition::Deferred)]
    );
    cluster.commit(&decision.transaction);

    let deleted: Vec<VolumeRecord> = cluster.state.deleted_volumes().cloned().collect();
    let [record] = deleted.as_slice() else {
        panic!("{deleted:?}")
    };
    assert_eq!(deletion::next_step(&cluster.state, record), Step::Remove);
    let down = Op::MarkNodeDown {
        node: NodeId(1),
        ready_since: Timestamp(1),
    };
    cluster.commit(&Transaction::new(Timestamp(2), vec![down]));
    assert_eq!(deletion::next_step(&cluster.state, record), Step::Wait);

    cluster.apply(&application(&[("restored", with_volumes(&["own"]))]));
    assert_eq!(deletion::next_step(&cluster.state, record), Step::Cancel);
    let cancellation = deletion::cancel(&cluster.state, Timestamp(3), record);
    cluster.commit(&cancellation);
    assert_eq!(cluster.state.deleted_volumes().count(), 0);
}
