//! The annotations with which a workload follows its tag, or restarts when its ConfigMaps or Secrets change.

use gantry_kube_objects::{FieldError, Json, KubeKind};
use gantry_model::resource::{ReloadRule, ReloadRules};
use gantry_model::spec::{FollowSpec, PullPolicy, ServiceSpec};
use serde_json::Value;

use super::demand::annotation;
use crate::Write;

/// The annotation that turns following on, and the start of the others.
const FOLLOW: &str = "gantry.io/follow";
const FOLLOW_SUFFIXES: [&str; 6] = ["", "-interval", "-window", "-time-zone", "-rollback", "-host-access"];

/// The domain of the annotations of Stakater's Reloader.
const RELOADER: &str = "reloader.stakater.com";

/// Maximum length of a list of names. It is copied into each write of the service.
const LIST_BYTES_MAX: usize = 2048;

/// Returns whether objects of this kind replace their pods for a new template.
const fn rolls_out(kind: KubeKind) -> bool {
    matches!(kind, KubeKind::Deployment | KubeKind::StatefulSet | KubeKind::DaemonSet)
}

/// Adds the settings for following a tag to the spec of a workload.
pub(super) fn follow(kind: KubeKind, object: &Value, spec: &mut ServiceSpec) -> Result<(), FieldError> {
    let boolean = "true or false";
    if !rolls_out(kind) || annotation::<bool>(object, FOLLOW, boolean)? != Some(true) {
        return Ok(());
    }
    spec.image_pull.follow = Some(Box::new(FollowSpec {
        interval: annotation(object, "gantry.io/follow-interval", "a duration such as 15m")?,
        window: annotation(
            object,
            "gantry.io/follow-window",
            "a cron expression such as '* 2-4 * * *'",
        )?,
        time_zone: annotation(object, "gantry.io/follow-time-zone", "a time zone")?,
        keeps_failed: annotation::<bool>(object, "gantry.io/follow-rollback", boolean)? == Some(false),
        host_access: annotation::<bool>(object, "gantry.io/follow-host-access", boolean)? == Some(true),
        ..FollowSpec::default()
    }));
    // With `imagePullPolicy: Always`, a pod would start on a new digest outside the window, or on one that was rolled back.
    let image = spec.main_image().to_string();
    for container in spec
        .template
        .all_mut()
        .filter(|container| container.spec.image == image)
    {
        container.pulls_at_start = false;
    }
    spec.image_pull
        .images
        .retain(|name, options| *name != image || options.policy != PullPolicy::Always);
    Ok(())
}

/// Returns the rules in Reloader's annotations, if there are any.
pub(super) fn reload(kind: KubeKind, object: &Value) -> Result<Option<Box<ReloadRules>>, FieldError> {
    if !rolls_out(kind)
        || !keys(object)
            .chain(keys(object.at("spec.template")))
            .any(|key| key.contains(RELOADER))
    {
        return Ok(None);
    }
    Ok(Some(Box::new(ReloadRules {
        configs: reload_rule(object, "configmap")?,
        secrets: reload_rule(object, "secret")?,
    })))
}

/// As in Reloader, the pod template counts only if the workload has no annotation that selects this kind of data.
fn reload_rule(object: &Value, data: &str) -> Result<ReloadRule, FieldError> {
    let auto = format!("{RELOADER}/auto");
    let typed_auto = format!("{data}.{RELOADER}/auto");
    let search = format!("{RELOADER}/search");
    let named = format!("{data}.{RELOADER}/reload");
    let own = object.at("metadata.annotations");
    let annotations = match keys(object).any(|key| [&auto, &typed_auto, &search, &named].contains(&key)) {
        true => own,
        false => object.at("spec.template.metadata.annotations"),
    };
    // The spellings of Go's `strconv.ParseBool`.
    let is_true = |key: &str| {
        matches!(
            annotations[key].as_str(),
            Some("1" | "t" | "T" | "true" | "True" | "TRUE")
        )
    };
    let rule = ReloadRule {
        used: is_true(&auto) || is_true(&typed_auto),
        marked: annotations[&search] == "true",
        names: list(annotations, &named)?,
        excluded: list(own, &format!("{data}s.exclude.{RELOADER}/reload"))?,
    };
    rule.pattern().map_err(|error| {
        invalid(
            annotations,
            &named,
            format!("expected names or regular expressions: {error}"),
        )
    })?;
    Ok(rule)
}

fn list(annotations: &Value, key: &str) -> Result<Vec<String>, FieldError> {
    let text = annotations[key].as_str().unwrap_or_default();
    if text.len() > LIST_BYTES_MAX {
        return Err(invalid(
            annotations,
            key,
            format!("may not be more than {LIST_BYTES_MAX} bytes"),
        ));
    }
    let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
    Ok(names.map(str::to_string).collect())
}

fn invalid(annotations: &Value, key: &str, reason: String) -> FieldError {
    FieldError::invalid(format!("metadata.annotations[{key}]"), &annotations[key], reason)
}

fn keys(object: &Value) -> impl Iterator<Item = &String> {
    let annotations = object.at("metadata.annotations").as_object();
    annotations.into_iter().flat_map(|annotations| annotations.keys())
}

/// Warns of the annotations of both families that have no effect.
pub(super) fn warn_of_unread(write: &mut Write<'_>, kind: KubeKind, object: &Value) {
    let has_switch = keys(object).any(|key| key == FOLLOW);
    for key in keys(object) {
        let is_known = match key.strip_prefix(FOLLOW) {
            Some(suffix) => has_switch && FOLLOW_SUFFIXES.contains(&suffix),
            None if key.contains(RELOADER) => {
                matches!(key.rsplit('/').next(), Some("auto" | "search" | "reload"))
                    && !key.starts_with("secretproviderclass")
            }
            None => continue,
        };
        if !is_known || !rolls_out(kind) {
            write.warn(format!(
                "metadata.annotations[{key}]: has no effect here; see docs/reference/follow.md"
            ));
        }
    }
    if keys(object.at("spec.template")).any(|key| key.starts_with(FOLLOW)) {
        write.warn(format!(
            "the annotation {FOLLOW} belongs on the workload, not on its pod template"
        ));
    }
}
