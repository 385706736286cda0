//! Tests of local volumes in a temporary directory.

use super::*;

fn mount(kind: MountKind) -> Mount {
    Mount {
        target: "/data".into(),
        read_only: false,
        kind,
    }
}

fn volume(name: Option<&str>, subpath: Option<&str>) -> Mount {
    mount(MountKind::Volume {
        name: name.map(|name| name.parse().expect("a name")),
        node_name: None,
        no_copy: false,
        subpath: subpath.map(Into::into),
        device: None,
    })
}

fn owner() -> VolumeOwner {
    VolumeOwner {
        service: "shop/db".to_string(),
        id: ReplicaId(1),
        namespace: Some("shop".parse().expect("a name")),
        slot: None,
        external: Vec::new(),
    }
}

fn bind_of(source: &Path, create_host_path: bool) -> Mount {
    mount(MountKind::bind(source.display().to_string(), create_host_path))
}

#[test]
fn named_volumes_belong_to_the_node_and_anonymous_ones_to_the_replica() {
    let dir = tempfile::tempdir().expect("a temp dir");
    let volumes = LocalVolumes::new(dir.path().to_path_buf());
    let owner = owner();
    let image = BTreeSet::from(["/data".to_string(), "/var/cache".to_string()]);
    let ready = volumes
        .ready(&owner, &[volume(Some("db"), None)], &image)
        .expect("created");
    let paths: Vec<_> = ready
        .iter()
        .map(|mount| match &mount.source {
            ReadySource::Volume { path, .. } => path.strip_prefix(dir.path()).expect("below").to_path_buf(),
            other => panic!("{other:?}"),
        })
        .collect();
    let anonymous = format!("volumes/.anonymous.{}/@var@cache/_data", owner.id);
    assert_eq!(
        paths,
        [PathBuf::from("volumes/shop_db/_data"), PathBuf::from(anonymous)]
    );
    assert!(paths.iter().all(|path| dir.path().join(path).is_dir()));
    let again = volumes
        .ready(&owner, &[volume(Some("db"), None)], &image)
        .expect("found again");
    assert_eq!(again, ready);
}

#[test]
fn a_start_does_not_hide_the_user_of_a_volume_from_a_reader() {
    let dir = tempfile::tempdir().expect("a temp dir");
    let volumes = LocalVolumes::new(dir.path().to_path_buf());
    let start = |owner| volumes.ready(&owner, &[volume(Some("db"), None)], &BTreeSet::new());
    start(owner()).expect("created");
    let reader = fs::File::open(dir.path().join("volumes/shop_db").join(USED)).expect("it exists");
    let other = VolumeOwner {
        service: "shop/backup".to_string(),
        ..owner()
    };
    start(other).expect("found again");
    assert_eq!(io::read_to_string(reader).expect("it is readable"), "\"shop/db\"");
}

#[test]
fn stored_device_requires_an_external_volume_or_a_standalone_container() {
    let dir = tempfile::tempdir().expect("a temp dir");
    let volumes = LocalVolumes::new(dir.path().to_path_buf());
    let device = VolumeDevice {
        kind: "none".into(),
        device: dir.path().display().to_string(),
        options: "bind".into(),
    };
    let path = |owner: &VolumeOwner, device: Option<&VolumeDevice>| {
        volumes.ensure_named(owner, "shop_db", device).map(|(path, _)| path)
    };
    assert_eq!(path(&owner(), Some(&device)).expect("declared"), dir.path());
    let failure = path(&owner(), None).expect_err("not declared");
    assert!(failure.reason.contains("does not declare"), "{}", failure.reason);
    let external = VolumeOwner {
        external: vec!["shop_db".to_string()],
        ..owner()
    };
    let standalone = VolumeOwner {
        namespace: None,
        ..owner()
    };
    for allowed in [external, standalone] {
        assert_eq!(path(&allowed, None).expect("allowed"), dir.path());
    }
}

#[test]
fn a_shared_volume_is_found_by_its_owner_and_outlives_it() {
    let dir = tempfile::tempdir().expect("a temp dir");
    let volumes = LocalVolumes::new(dir.path().to_path_buf());
    let owner = ReplicaId(7);
    let own = volumes.ensure_anonymous(owner, "/data").expect("created");
    fs::write(own.join("file"), "kept").expect("written");
    let name = volumes.share_anonymous(owner, "/data").expect("shared");
    assert_eq!(
        volumes.share_anonymous(owner, "/data").as_ref(),
        Ok(&name),
        "sharing is idempotent"
    );
    assert_eq!(volumes.ensure_anonymous(owner, "/data").as_ref(), Ok(&own));
    assert_eq!(volumes.shared(owner), std::slice::from_ref(&name));
    let [known] = &volumes.anonymous(owner)[..] else {
        panic!("expected exactly one volume")
    };
    assert_eq!((known.target.as_str(), known.name.as_ref()), ("/data", Some(&name)));
    assert!(Path::new(&known.path).is_dir(), "{}", known.path);
    assert_eq!(fs::read_to_string(own.join("file")).expect("found"), "kept");
    volumes.ensure_anonymous(owner, "/other").expect("created");
    volumes.convert_anonymous(owner).expect("kept");
    assert!(!volumes.owned(owner).exists());
    let listed = volumes.list(true);
    let names: Vec<(&str, Option<u64>)> = listed
        .iter()
        .map(|volume| (volume.name.as_str(), volume.size))
        .collect();
    let other = format!("{owner}-1");
    assert_eq!(names, [(name.as_str(), Some(4)), (other.as_str(), Some(0))]);
}

#[test]
fn named_volumes_are_listed_labelled_and_deleted() {
    let dir = tempfile::tempdir().expect("a temp dir");
    let volumes = LocalVolumes::new(dir.path().to_path_buf());
    let labels = BTreeMap::from([("tier".to_string(), "back".to_string())]);
    volumes.create_named("db", &labels, None).expect("created");
    volumes.create_named("db", &BTreeMap::new(), None).expect("found");
    let kept = volumes.owned(ReplicaId(7)).join("@data/_data");
    fs::create_dir_all(&kept).expect("created");
    fs::write(kept.join("file"), "12345").expect("written");
    volumes.convert_anonymous(ReplicaId(7)).expect("kept");
    let listed = volumes.list(true);
    let shown: Vec<_> = listed
        .iter()
        .map(|volume| (volume.name.as_str(), volume.size, volume.anonymous))
        .collect();
    let anonymous = format!("{}-0", ReplicaId(7));
    assert_eq!(shown.len(), 2);
    assert!(
        shown.contains(&("db", Some(0), false)) && shown.contains(&(anonymous.as_str(), Some(5), true)),
        "{shown:?}"
    );
    assert_eq!(
        listed
            .iter()
            .find(|volume| volume.name == "db")
            .map(|volume| &volume.labels),
        Some(&labels)
    );
    let copy = volumes.delete_named("db").expect("deleted").expect("it existed");
    assert_eq!(volumes.delete_named("db").expect("already deleted"), None);
    volumes.purge_copy(&copy).expect("removed");
    assert_eq!(volumes.list(false).len(), 1);
    for name in ["", "..", "a/b", ".hidden"] {
        assert!(
            volumes.create_named(name, &labels, None).is_err() && volumes.delete_named(name).is_err(),
            "{name}"
        );
    }
}

#[test]
fn reserved_volumes_and_old_copies_cannot_be_mounted() {
    let dir = tempfile::tempdir().expect("a temp dir");
    let volumes = LocalVolumes::new(dir.path().to_path_buf());
    let transfer = gantry_model::volume_move::Transfer {
        id: gantry_model::MoveId(9),
        source: gantry_model::NodeId(1),
        target: gantry_model::NodeId(2),
        origin: gantry_model::volume_move::Origin::Source,
        names: ["db".to_string()].into(),
        prefixes: BTreeSet::new(),
        adopted: BTreeMap::new(),
        clone_of: None,
    };
    let mount = |name: &str| volumes.ensure_named(&owner(), name, None).map(drop);
    volumes.gate().set_reserved(&transfer, true);
    assert!(mount("db").is_err() && volumes.delete_named("db").is_err());
    assert!(volumes.create_named("db", &BTreeMap::new(), None).is_err());
    volumes.gate().set_reserved(&transfer, false);
    mount("db").expect("released");

    let old = CopyKind::Old.copy_name(transfer.id, "db");
    let all = dir.path().join("volumes");
    fs::rename(all.join("db"), all.join(&old)).expect("renamed");
    assert!(mount(&old).is_err() && volumes.last_used().is_empty());
    assert!(volumes.delete_named(&old).is_err());
    volumes.purge_copy(&old).expect("removed");
    assert_eq!(fs::read_dir(all).expect("listed").count(), 0);
}

#[test]
fn a_deleted_volume_is_recovered_with_its_lineage_and_its_whole_name() {
    let dir = tempfile::tempdir().expect("a temp dir");
    let volumes = LocalVolumes::new(dir.path().to_path_buf());
    let all = dir.path().join("volumes");
    for name in ["db".to_string(), "a".repeat(255)] {
        let (data, _) = volumes.ensure_named(&owner(), &name, None).expect("created");
        fs::write(data.join("row"), "kept").expect("written");
        let before = copies::select(&all, |_| true)[&name].lineage.clone();
        assert!(volumes.purge_copy(&name).is_err(), "only a retired copy is purged");
        let copy = volumes.delete_named(&name).expect("deleted").expect("it existed");
        assert_eq!(copies::deleted(&all)[0].1, copy);

        volumes.ensure_named(&owner(), &name, None).expect("created again");
        assert!(!copies::select(&all, |_| true)[&name].lineage.includes(&before));
        assert!(volumes.undelete_copy(&copy).is_err(), "the name is taken");
        let successor = volumes.delete_named(&name).expect("deleted").expect("it existed");
        volumes.purge_copy(&successor).expect("removed");

        assert_eq!(volumes.undelete_copy(&copy).expect("recovered"), name);
        assert_eq!(fs::read_to_string(data.join("row")).expect("read"), "kept");
        assert_eq!(copies::select(&all, |_| true)[&name].lineage, before);
    }
}

#[test]
fn a_rename_replaces_nothing_and_a_renamed_volume_is_recovered_under_its_first_name() {
    let dir = tempfile::tempdir().expect("a temp dir");
    let volumes = LocalVolumes::new(dir.path().to_path_buf());
    let name = "shop_PVC.data";
    let new_name = gantry_model::claim_volumes::released_key(name, "1");
    let (data, _) = volumes.ensure_named(&owner(), name, None).expect("created");
    fs::write(data.join("row"), "kept").expect("written");
    for _ in 0..2 {
        volumes.rename_named(name, &new_name).expect("renamed");
    }
    volumes.ensure_named(&owner(), name, None).expect("created again");
    assert!(!data.join("row").exists());
    assert!(volumes.rename_named(name, &new_name).is_err(), "the name is taken");

    volumes.delete_named(name).expect("deleted");
    let copy = volumes.delete_named(&new_name).expect("deleted").expect("it existed");
    assert_eq!(volumes.undelete_copy(&copy).expect("recovered"), name);
    assert_eq!(fs::read_to_string(data.join("row")).expect("read"), "kept");
}

#[test]
fn missing_bind_source_is_created_only_on_request() {
    let dir = tempfile::tempdir().expect("a temp dir");
    let volumes = LocalVolumes::new(dir.path().to_path_buf());
    let owner = owner();
    let source = dir.path().join("host/deep");
    let failure = volumes
        .ready(&owner, &[bind_of(&source, false)], &BTreeSet::new())
        .expect_err("missing");
    assert!(
        !failure.retryable && failure.reason.contains("does not exist"),
        "{failure:?}"
    );
    volumes
        .ready(&owner, &[bind_of(&source, true)], &BTreeSet::new())
        .expect("created");
    assert!(source.is_dir());
}

#[test]
fn subpath_cannot_escape_its_volume() {
    let dir = tempfile::tempdir().expect("a temp dir");
    let volumes = LocalVolumes::new(dir.path().to_path_buf());
    let owner = owner();
    let root = dir.path().join("volumes/shop_db/_data");
    fs::create_dir_all(root.join("inside")).expect("created");
    std::os::unix::fs::symlink("/etc", root.join("link")).expect("created");
    assert!(
        volumes
            .ready(&owner, &[volume(Some("db"), Some("inside"))], &BTreeSet::new())
            .is_ok()
    );
    for subpath in ["link", "../x", "/etc", "absent"] {
        let failure = volumes.ready(&owner, &[volume(Some("db"), Some(subpath))], &BTreeSet::new());
        assert!(failure.is_err(), "{subpath}");
    }
}
