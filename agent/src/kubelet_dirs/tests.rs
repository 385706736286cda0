//! Ownership and garbage collection, in a temporary directory.

use std::collections::BTreeSet;

use gantry_model::Name;

use super::*;

#[test]
fn directories_of_a_kubelet_or_another_agent_are_left_alone() {
    for foreign in [
        "lib/kubelet/cpu_manager_state",
        "lib/kubelet/pods/1",
        "log/pods/a_b_1",
        "lib/kubelet/gantry-owner",
    ] {
        let var = tempfile::tempdir().unwrap();
        let path = var.path().join(foreign);
        create_dir(path.parent().unwrap()).unwrap();
        symlink(var.path(), &path).unwrap();
        let config = AgentConfig {
            data_dir: var.path().join("agent"),
            var_dir: Some(var.path().to_path_buf()),
            ..AgentConfig::default()
        };
        let dirs = KubeletDirs::open(&config);
        assert!(dirs.refusal().unwrap().contains("belongs to"), "{foreign}");
        assert!(dirs.root().starts_with(&config.data_dir));
        assert!(!var.path().join("lib/kubelet/plugins").exists());
        assert!(KubeletDirs::owned_by(var.path(), &config.data_dir).is_none());
    }
}

#[test]
fn logs_outlast_their_replica_by_one_collection_and_the_files_of_a_driver_stay() {
    let var = tempfile::tempdir().unwrap();
    let dirs = KubeletDirs::beneath(var.path());
    dirs.create().unwrap();
    let mut item = crate::testing::replica(1);
    item.service_name = Name::new("web_other_main").unwrap();
    let replica = tempfile::tempdir().unwrap();
    dirs.pod_dir(&item).unwrap().create(replica.path()).unwrap();
    let log = dirs.create_log(&item, &item.spec.template.first().name, 0).unwrap();
    let link = entries(&dirs.container_logs()).next().unwrap();
    assert_eq!(link.file_name().unwrap().to_str().unwrap().matches('_').count(), 2);
    let volume = dirs.pods().join(item.pod_uid()).join("volumes/kubernetes.io~csi/disk");
    create_dir(&volume).unwrap();

    let mut seen = BTreeSet::new();
    dirs.collect(&mut seen, true).unwrap();
    drop(replica);
    dirs.collect(&mut seen, false).unwrap();
    assert!(link.exists());
    dirs.collect(&mut seen, false).unwrap();
    assert!(!log.exists());

    fs::remove_dir(&volume).unwrap();
    dirs.collect(&mut seen, false).unwrap();
    assert!(!link.is_symlink());
    assert_eq!(entries(&dirs.pods()).count(), 0);
}

#[test]
fn unmounting_a_volume_leaves_the_hosts_mounts_beneath_its_source() {
    if !nix::unistd::Uid::effective().is_root() {
        return eprintln!("SKIP: needs root");
    }
    let none = None::<&str>;
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    for propagation in [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
        mount(none, "/", none, propagation | MsFlags::MS_REC, none).unwrap();
    }
    let var = tempfile::tempdir().unwrap();
    let source = var.path().join("source");
    let disk = source.join("disk");
    create_dir(&disk).unwrap();
    let pod = KubeletDirs::beneath(var.path())
        .pod_dir(&crate::testing::replica(1))
        .unwrap();
    pod.mount_volume(pods::VolumePlugin::Local, "pv", &source).unwrap();
    mount(Some("tmpfs"), &disk, Some("tmpfs"), MsFlags::empty(), none).unwrap();
    pod.unmount_volumes().unwrap();
    nix::mount::umount(&disk).expect("it is still mounted");
}

#[test]
fn symlinks_among_the_logs_do_not_expose_other_files() {
    let var = tempfile::tempdir().unwrap();
    let dirs = KubeletDirs::beneath(var.path());
    let data = var.path().join("volumes/shop_db_data");
    create_dir(&data).unwrap();
    let item = crate::testing::replica(1);
    let container = &item.spec.template.first().name;
    let log = dirs.create_log(&item, container, 0).unwrap();
    dirs.create_log(&item, container, 0).unwrap();
    for (path, target) in log.ancestors().zip([data.join("file"), data.clone(), data.clone()]) {
        gantry_sys::tree::remove_all(path).unwrap();
        symlink(target, path).unwrap();
        dirs.create_log(&item, container, 0).unwrap_err();
    }
    gantry_sys::tree::remove_all(dirs.pod_logs()).unwrap();
    symlink(data.parent().unwrap(), dirs.pod_logs()).unwrap();
    dirs.collect(&mut BTreeSet::new(), true).unwrap();
    assert_eq!(fs::read_dir(data).unwrap().count(), 0);
}
