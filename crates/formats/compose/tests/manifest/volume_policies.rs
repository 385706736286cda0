//! `size`, `backup` and `standby` in the `x-gantry` of a volume.

use gantry_model::{ByteSize, DurationMs};

use super::common::{line, load_texts};

/// Returns a manifest whose last line, the 10th, has the settings of the volume `data`, from column 15.
fn manifest(settings: &str) -> String {
    format!(
        "services:
  db: {{image: i, volumes: ['logs:/logs', 'data:/data']}}
  tool: {{image: i, volumes_from: [db]}}
  web: {{image: i}}
secrets:
  key: {{name: restic, environment: API_TOKEN}}
volumes:
  logs: {{x-gantry: {{size: 1g}}}}
  data:
    x-gantry: {settings}
"
    )
}

#[test]
fn every_service_that_mounts_a_volume_gets_its_policy() {
    let loaded = load_texts(&[&manifest(
        "{size: 10g, standby: {every: 30s, promote: auto, max_age: 5m}, \
         backup: {to: /backups, secret: key, schedule: '0 3 * * *', keep: 7, before: sync; sync, after: [rm, x]}}",
    )]);
    let application = loaded.application.expect("valid");
    let policies = |service: &str| application.services[service].volume_policies.to_vec();
    assert!(policies("web").is_empty() && policies("tool") == policies("db"));
    let [data, logs] = &policies("db")[..] else {
        panic!("expected two policies")
    };
    assert_eq!((data.size, logs.volume.as_str()), (Some(ByteSize(10 << 30)), "logs"));
    let standby = data.standby.expect("a standby copy");
    assert_eq!(standby.promote_max_age, Some(DurationMs::secs(300)));
    let backup = data.backup.as_ref().expect("a backup");
    assert_eq!((backup.secret.as_str(), backup.keep.last), ("restic", 7));
    assert_eq!(backup.before, ["/bin/sh", "-c", "sync; sync"]);
    assert_eq!(backup.after, ["rm", "x"]);
    assert!(application.secrets["key"].content.is_some(), "the secret is deployed");
}

#[test]
fn an_override_file_replaces_a_command() {
    let base = manifest("{backup: {to: /backups, secret: key, before: [one], keep: {daily: 7}}}");
    let over = "volumes: {data: {x-gantry: {backup: {before: [two], keep: {weekly: 4}}}}}";
    let application = load_texts(&[&base, over]).application.expect("valid");
    let policy = &application.services["db"].volume_policies[0];
    let backup = policy.backup.as_ref().expect("a backup");
    assert_eq!(backup.before, ["two"]);
    assert_eq!((backup.keep.daily, backup.keep.weekly), (7, 4));
}

#[test]
fn a_volume_can_decline_backups() {
    let loaded = load_texts(&[&manifest("{backup: none}")]);
    let application = loaded.application.expect("valid");
    let policies = application.services["db"].volume_policies.iter();
    let declined = Vec::from_iter(policies.map(|policy| (policy.needs_no_copy, policy.backup.is_some())));
    assert_eq!(declined, [(true, false), (false, false)]);
}

#[test]
fn a_mistake_is_reported_once_at_its_position() {
    for (settings, place, text) in [
        ("{class: fast}", "10:23", "requires 'size'"),
        ("{class: Fast, size: 1g}", "10:23", "name of a storage class"),
        (
            "{class: fast, size: 1g, standby: {every: 9s}}",
            "10:23",
            "excludes 'standby'",
        ),
        ("{size: 10}", "10:22", "must be at least"),
        ("{backup: daily}", "10:24", "none"),
        ("{backup: {secret: key}}", "10:16", "'to' is missing"),
        (
            "{backup: {to: here, secret: key}}",
            "10:29",
            "expected an absolute path",
        ),
        ("{backup: {to: /b, secret: kez}}", "10:41", "did you mean 'key'?"),
        ("{standby: {every: 1s}}", "10:33", "must be at least"),
        ("{standby: {every: 9s, promote: auto}}", "10:16", "requires 'max_age'"),
        ("{standby: {every: 9s, max_age: 1m}}", "10:37", "only to automatic"),
        ("{standby: {every: 9s, promote: auto, max_age: 5s}}", "10:61", "longer"),
    ] {
        let loaded = load_texts(&[&manifest(settings)]);
        let lines: Vec<String> = loaded.diagnostics.iter().map(line).collect();
        let start = format!("error {place} volumes.data.x-gantry.");
        let is_expected = matches!(&lines[..], [only] if only.starts_with(&start) && only.contains(text));
        assert!(is_expected, "{settings}: {lines:?}");
    }
}

#[test]
fn a_policy_of_an_unused_volume_is_a_warning() {
    let loaded = load_texts(&["services: {a: {image: i}}\nvolumes: {data: {x-gantry: {size: 1g}}}"]);
    let lines: Vec<String> = loaded.diagnostics.iter().map(line).collect();
    let is_expected = matches!(&lines[..], [only] if only.starts_with("warning 2:18") && only.contains("no effect"));
    assert!(is_expected, "{lines:?}");
}

#[test]
fn a_volume_with_a_class_is_an_attached_claim() {
    let loaded = load_texts(&[&manifest("{class: fast, size: 1g, per_slot: true}")]);
    let application = loaded.application.expect("valid");
    for (service, key) in [("db", "STS.data.{{.Task.Slot}}"), ("tool", "STS.data.1")] {
        let spec = &application.services[service];
        let volume = format!("{}_{key}", application.namespace);
        assert!(spec.own_volumes(&application.namespace).any(|own| own == volume));
        assert_eq!(spec.placement.attached_volumes, [volume]);
    }
}

#[test]
fn a_claim_belongs_to_one_key_of_one_project() {
    for (other, text) in [
        (
            "My_Data: {x-gantry: {class: a, size: 1g, per_slot: true}}",
            "the same claim",
        ),
        ("my-data-0: {x-gantry: {class: a, size: 1g}}", "the same claim"),
        (
            "other: {name: shared, x-gantry: {class: a, size: 1g}}",
            "cannot have 'name'",
        ),
    ] {
        let own = "my-data: {x-gantry: {class: a, size: 1g, per_slot: true}}";
        let loaded = load_texts(&[&format!(
            "services: {{a: {{image: i}}}}\nvolumes:\n  {own}\n  {other}\n"
        )]);
        let lines: Vec<String> = loaded.diagnostics.iter().map(line).collect();
        assert!(lines.iter().any(|line| line.contains(text)), "{other}: {lines:?}");
    }
}
