//! Tests of what the kubelet of Kubernetes 1.34 was observed to do.

use gantry_model::{DataId, Timestamp};
use serde_json::{Value, from_value, json};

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
        binary_keys: Vec::new(),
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
        data: records
            .into_iter()
            .map(|record| (record.id, Arc::new(record)))
            .collect(),
        ..ClusterView::default()
    };
    run(Values {
        item: &replica(1),
        view: Arc::new(view),
        tokens: Arc::default(),
        records: OnceLock::new(),
        knows_secrets,
    })
}

/// Resolves a container with the settings of a pod and these fields, which are JSON text to keep repeated keys.
fn process(fields: &str) -> Result<ContainerSpec, String> {
    let text = format!(r#"{{"image": "app", "expansion": "variables", "service_links": "api", {fields}}}"#);
    let mut spec: ContainerSpec = serde_json::from_str(&text).unwrap();
    with_values(true, |values| values.resolve(&mut spec, &FileValues::new())).map_err(|error| error.to_string())?;
    Ok(spec)
}

fn source(name: &str, optional: bool) -> Value {
    json!({"kind": "config", "name": name, "optional": optional})
}

#[test]
fn env_beats_later_env_from_which_beats_earlier_and_service_links() {
    let sources = [source("first", false), source("second", false), source("absent", true)];
    let env_from = json!(sources.map(|source| json!({"source": source})));
    let optional = source("first", true);
    let spec = process(&format!(
        r#""env_from": {env_from}, "command": ["$(LATER)", "$$(A)"], "environment": {{
            "C": "$(A)$(B)$(LATER)$(KUBERNETES_SERVICE_PORT)",
            "LATER": {{"field": "pod_ip"}},
            "KUBERNETES_PORT": "own",
            "A": {{"key": {{"source": {optional}, "key": "absent"}}}}
        }}"#
    ))
    .unwrap();
    let value = |name: &str| spec.environment.text(name).unwrap_or_default().to_string();
    let values = ["A", "B", "C", "a.b", "KUBERNETES_PORT", "binary", "OLD"].map(value);
    assert_eq!(values, ["1", "2", "12$(LATER)443", "$(A)", "own", "", ""]);
    assert_eq!(spec.command.unwrap(), ["10.128.0.2", "$(A)"]);
}

#[test]
fn missing_sources_and_exponential_expansion_block_the_start() {
    let error = |key: &str, value: Value| process(&format!(r#""{key}": {value}"#)).unwrap_err();
    let foreign = json!([{"source": source("foreign", false)}]);
    assert_eq!(error("env_from", foreign), "configmap \"foreign\" not found");
    let key = json!({"A": {"key": {"source": source("first", false), "key": "Z"}}});
    assert_eq!(error("environment", key), "configmap \"first\" has no key Z");
    let doubling = [r#""A": "$(A)$(A)""#; 64].join(",");
    let error = process(&format!(r#""environment": {{{doubling}}}"#)).unwrap_err();
    assert!(error.contains("bytes"));
}

#[test]
fn binary_keys_of_a_config_are_no_variables_and_those_of_a_secret_are() {
    let mut record = config(1, "shop", "a", &[("file", b"text"), ("raw", b"a\xff")]);
    record.binary_keys = vec!["file".to_string()];
    assert_eq!(["file", "raw"].map(|key| as_variable(&record, key)), [None, None]);
    record.kind = DataKind::Secret;
    assert_eq!(as_variable(&record, "raw").as_deref(), Some("a\u{fffd}"));
    let error = Variables::default().set("A", "\0").unwrap_err();
    assert_eq!(error.to_string(), "variable A contains a NUL byte");
}

#[test]
fn subpath_needs_a_value_for_each_variable() {
    let expand = |subpath: &str| {
        let mount = json!({"target": "/a", "type": "volume", "name": "data", "subpath": subpath});
        let mut spec = process(&format!(r#""environment": {{"A": "1", "B": ""}}, "mounts": [{mount}]"#))?;
        Ok::<_, String>(spec.mounts[0].kind.subpath_mut().unwrap().take().unwrap())
    };
    assert_eq!(expand("$(A)/$$(B)").unwrap(), "1/$(B)");
    assert_eq!(
        expand("$(B)$(C)").unwrap_err(),
        "variable B of subPathExpr has no value"
    );
}

#[test]
fn container_with_the_defaults_is_unchanged() {
    let original = ContainerSpec {
        command: Some(vec!["$(A) $$".to_string()]),
        environment: [("A".to_string(), Some("$$".to_string())), ("B".to_string(), None)].into(),
        ..ContainerSpec::default()
    };
    let mut spec = original.clone();
    with_values(true, |values| values.resolve(&mut spec, &FileValues::new())).unwrap();
    assert_eq!(spec, original);
}

#[test]
fn optional_secret_is_not_taken_to_be_absent_after_a_reboot() {
    let secret = json!({"kind": "secret", "name": "tls", "optional": true});
    let projection: Projection = from_value(json!({"files": [{"mode": 0, "source": {"all_keys": secret}}]})).unwrap();
    let files = |knows_secrets| with_values(knows_secrets, |values| values.files(&projection));
    assert_eq!(files(true).unwrap(), Files::new());
    assert!(matches!(files(false), Err(ValueError::NotReceived { .. })));
}

#[test]
fn the_size_limit_covers_all_volumes_of_a_pod_and_their_directories() {
    let content = vec![0; 1_000_000];
    let record = config(1, "shop", "large", &[("full", content.as_slice()), ("empty", b"")]);
    let view = Arc::new(ClusterView {
        data: imbl::OrdMap::unit(record.id, Arc::new(record)),
        ..ClusterView::default()
    });
    let fits = |volumes: usize, key: &str, path: &str| {
        let file = json!({"path": path, "mode": 0, "source": {"key": {"source": source("large", false), "key": key}}});
        let volume = |index| json!({"name": format!("v{index}"), "projection": {"files": [file]}});
        let mut item = replica(1);
        Arc::make_mut(&mut item.spec).template.volumes = from_value((0..volumes).map(volume).collect()).unwrap();
        let values = Values {
            item: &item,
            view: Arc::clone(&view),
            tokens: Arc::default(),
            records: OnceLock::new(),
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
    let mut spec = ContainerSpec {
        run_as_non_root: true,
        run_as_group: Some(7),
        ..ContainerSpec::default()
    };
    for user in ["", "0", "00:5", ":5", "nginx", "4294967295"] {
        assert!(resolve_user(&mut spec, user).is_err(), "{user}");
    }
    resolve_user(&mut spec, "101:0").unwrap();
    let user = spec.user.unwrap();
    assert_eq!((user.user.as_str(), user.group.as_deref()), ("101", Some("7")));
}

#[test]
fn keys_that_are_not_text_cannot_be_read_without_limit() {
    let content = vec![0xff; READ_BYTES_MAX / 16];
    let record = config(1, "shop", "a", &[("raw", content.as_slice())]);
    let mut variables = Variables::default();
    assert!((0..15).all(|_| matches!(variables.read(&record, "raw"), Ok(None))));
    assert!(variables.read(&record, "raw").is_err());
}
