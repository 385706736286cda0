//! Tests of what the kubelet of Kubernetes 1.34 was observed to do.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;

use gantry_model::object::DataRecord;
use gantry_model::spec::{DataKind, Projection, Propagation};
use gantry_model::{Bytes64, DataId, Timestamp};
use gantry_sys::tree::open_directory;
use nix::fcntl::AT_FDCWD;
use serde_json::{Value, from_value, json};

use super::values::Files;
use super::*;
use crate::testing::replica;

fn config(id: u32, namespace: &str, name: &str, data: &[(&str, &[u8])]) -> DataRecord {
    let entry = |(key, value): &(&str, &[u8])| (key.to_string(), Bytes64(value.to_vec()));
    DataRecord {
        id: DataId(id.into()),
        kind: DataKind::Config,
        namespace: namespace.parse().unwrap(),
        name: name.parse().unwrap(),
        version: id,
        data: Arc::new(data.iter().map(entry).collect()),
        labels: BTreeMap::new(),
        created_at: Timestamp(0),
    }
}

fn with_values<T>(knows_secrets: bool, run: impl FnOnce(Values<'_>) -> T) -> T {
    let records = [
        config(1, "shop", "first", &[("OLD", b"1")]),
        config(
            2,
            "shop",
            "first",
            &[("A", b"1"), ("B", b"1"), ("a.b", b"$(A)"), ("binary", b"\xff")],
        ),
        config(3, "shop", "second", &[("B", b"2"), ("C", b"2")]),
        config(4, "other", "foreign", &[]),
    ];
    let view = ClusterView {
        data: Arc::new(records.into_iter().map(|record| (record.id, record)).collect()),
        ..ClusterView::default()
    };
    run(Values {
        item: &replica(1),
        pod: &PodSettings::default(),
        view: &view,
        tokens: &Tokens::new(),
        knows_secrets,
    })
}

fn process(settings: Value, command: &[&str]) -> Result<ContainerSpec, String> {
    let mut spec = ContainerSpec {
        command: Some(command.iter().map(ToString::to_string).collect()),
        ..ContainerSpec::default()
    };
    let settings: PodContainer = from_value(settings).unwrap();
    with_values(true, |values| values.resolve_process(&settings, &mut spec))?;
    Ok(spec)
}

fn source(name: &str, optional: bool) -> Value {
    json!({"kind": "config", "name": name, "optional": optional})
}

#[test]
fn env_beats_later_env_from_which_beats_earlier_and_service_links() {
    let settings = json!({
        "env_from": [{"source": source("first", false)}, {"source": source("second", false)}, {"source": source("absent", true)}],
        "env": [
            {"name": "C", "value": {"text": "$(A)$(B)$(LATER)$(KUBERNETES_SERVICE_PORT)"}},
            {"name": "LATER", "value": {"field": "pod_ip"}},
            {"name": "KUBERNETES_PORT", "value": {"text": "own"}},
            {"name": "A", "value": {"key": {"source": source("first", true), "key": "absent"}}},
        ],
    });
    let spec = process(settings, &["$(LATER)", "$$(A)"]).unwrap();
    let value = |name: &str| spec.environment.get(name).cloned().flatten().unwrap_or_default();
    let values = ["A", "B", "C", "a.b", "KUBERNETES_PORT", "binary", "OLD"].map(value);
    assert_eq!(values, ["1", "2", "12$(LATER)443", "$(A)", "own", "", ""]);
    assert_eq!(spec.command.unwrap(), ["10.128.0.2", "$(A)"]);
}

#[test]
fn missing_sources_and_exponential_expansion_block_the_start() {
    let error = |settings| process(settings, &[]).unwrap_err();
    let foreign = json!({"env_from": [{"source": source("foreign", false)}]});
    assert_eq!(error(foreign), "configmap \"foreign\" not found");
    let key = json!({"env": [{"name": "A", "value": {"key": {"source": source("first", false), "key": "Z"}}}]});
    assert_eq!(error(key), "configmap \"first\" has no key Z");
    let doubling = vec![json!({"name": "A", "value": {"text": "$(A)$(A)"}}); 64];
    assert!(error(json!({"env": doubling})).contains("bytes"));
}

#[test]
fn optional_secret_is_not_taken_to_be_absent_after_a_reboot() {
    let secret = json!({"kind": "secret", "name": "tls", "optional": true});
    let projection: Projection = from_value(json!({"files": [{"mode": 0, "source": {"all_keys": secret}}]})).unwrap();
    let files = |knows_secrets| with_values(knows_secrets, |values| values.files(&projection));
    assert_eq!(files(true), Ok(Files::new()));
    assert!(files(false).unwrap_err().contains("has not reached"));
}

#[test]
fn the_size_limit_covers_all_volumes_of_a_pod_and_their_directories() {
    let content = vec![0; 1_000_000];
    let record = config(1, "shop", "large", &[("full", content.as_slice()), ("empty", b"")]);
    let view = ClusterView {
        data: Arc::new([(record.id, record)].into_iter().collect()),
        ..ClusterView::default()
    };
    let fits = |volumes: usize, key: &str, path: &str| {
        let file = json!({"path": path, "mode": 0, "source": {"key": {"source": source("large", false), "key": key}}});
        let projection: Projection = from_value(json!({"files": [file]})).unwrap();
        let volume = |index| (format!("v{index}").parse::<Name>().unwrap(), projection.clone());
        let values = Values {
            item: &replica(1),
            pod: &PodSettings {
                projections: (0..volumes).map(volume).collect(),
                ..PodSettings::default()
            },
            view: &view,
            tokens: &Tokens::new(),
            knows_secrets: true,
        };
        values.check_size().is_ok()
    };
    assert!(fits(16, "full", "a") && !fits(17, "full", "a"));
    let deep = "a/".repeat(1023) + "a";
    assert!(fits(4, "empty", &deep) && !fits(5, "empty", &deep));
}

#[test]
fn run_as_non_root_needs_a_numeric_user_other_than_root() {
    let settings = PodContainer {
        run_as_non_root: true,
        run_as_group: Some(7),
        ..PodContainer::default()
    };
    let mut spec = ContainerSpec::default();
    for user in ["", "0", "00:5", ":5", "nginx", "4294967295"] {
        assert!(resolve_user(&settings, &mut spec, user).is_err(), "{user}");
    }
    resolve_user(&settings, &mut spec, "101:0").unwrap();
    let user = spec.user.unwrap();
    assert_eq!((user.user.as_str(), user.group.as_deref()), ("101", Some("7")));
}

fn files(entries: &[(&str, u32, &str)]) -> Files {
    let file = |(path, mode, text): &(&str, u32, &str)| (path.to_string(), (*mode, Bytes64(text.as_bytes().to_vec())));
    entries.iter().map(file).collect()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

fn bind(path: &Path, target: &str) -> ReadyMount {
    let path = path.to_path_buf();
    let propagation = Propagation::Rprivate;
    ReadyMount {
        target: target.to_string(),
        read_only: true,
        source: ReadySource::Bind { path, propagation },
    }
}

#[test]
fn update_replaces_all_files_and_keeps_mount_points_and_retained_versions() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let volume = ProjectedVolume(open_directory(AT_FDCWD, root).unwrap());
    let group = Some(fs::metadata(root).unwrap().gid());
    let first = files(&[("a", 0o400, "1"), ("sub/b", 0o644, "1")]);
    volume.update(1, &first, group).unwrap();
    assert_eq!((mode(&root.join("a")), mode(&root.join("sub/b"))), (0o440, 0o644));
    let mounted = root.join("sub").canonicalize().unwrap();
    volume.retain_for("main").unwrap();
    let all = [bind(root, "/etc/app"), bind(root, "/etc/app/nested/point")];
    mounts::create_mount_points(&all[0], &all).unwrap();

    volume.update(2, &files(&[("a", 0o400, "2")]), None).unwrap();
    let second = root.join("..data").canonicalize().unwrap();
    volume.update(3, &files(&[("a", 0o400, "3")]), None).unwrap();
    assert_eq!(fs::read_link(root.join("a")).unwrap(), Path::new("..data/a"));
    assert_eq!(fs::read_to_string(root.join("a")).unwrap(), "3");
    assert!(fs::symlink_metadata(root.join("sub")).is_err() && !second.exists());
    assert!(mounted.join("b").exists() && root.join("nested/point").is_dir());
}

#[test]
fn missing_subpath_is_created_and_none_leaves_its_volume() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("volume");
    fs::create_dir(&root).unwrap();
    fs::set_permissions(&root, fs::Permissions::from_mode(0o777)).unwrap();
    symlink("..", root.join("up")).unwrap();
    symlink(directory.path().join("new"), root.join("absolute")).unwrap();
    let select = |subpath: &str| mounts::select_subpath(&mut bind(&root, "/data"), Path::new(subpath));
    select("a/b").unwrap();
    assert_eq!(mode(&root.join("a/b")), 0o777);
    for subpath in ["up/new", "absolute", "../new", "/new"] {
        assert!(select(subpath).is_err(), "{subpath}");
    }
    assert!(!directory.path().join("new").exists());
}

#[test]
fn fs_group_makes_files_writable_and_follows_no_symlink() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("volume");
    let outside = directory.path().join("outside");
    fs::create_dir(&root).unwrap();
    for path in [&root.join("file"), &outside] {
        fs::write(path, "").unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    }
    symlink(&outside, root.join("link")).unwrap();
    mounts::set_group(&root, fs::metadata(&root).unwrap().gid()).unwrap();
    assert_eq!(mode(&root) & 0o2070, 0o2070);
    assert_eq!((mode(&root.join("file")), mode(&outside)), (0o660, 0o600));
}
