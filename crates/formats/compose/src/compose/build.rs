//! `build`: how a service's image is built. Paths are resolved to absolute paths on the client.

use std::collections::BTreeMap;
use std::path::Path;

use gantry_model::spec::{BuildCache, BuildSecret, BuildSpec, ImageLayout};

use super::scalar::{boolean, labels, name, non_empty_text, pairs, parsed, scalar, text, texts, to_name};
use super::{Context, keys, process, resolver};
use crate::files::resolve;
use crate::yaml::cursor::Cursor;

/// The supported build entitlements.
const ENTITLEMENT_INSECURE: &str = "security.insecure";
const ENTITLEMENT_NETWORK: &str = "network.host";

/// Reads the short form (a directory or repository) or the long form.
pub(crate) fn build(at: &Cursor<'_>, context: &Context<'_>) -> Option<BuildSpec> {
    if !at.is_map() {
        return Some(BuildSpec {
            context: resolve_location(&text(at)?, &context.options.base_dir),
            ..BuildSpec::default()
        });
    }
    at.check_keys(keys::BUILD);
    let dir = at.read("context", non_empty_text).unwrap_or_else(|| ".".to_string());
    let dir = resolve_location(&dir, &context.options.base_dir);
    let list = |key: &str| at.read(key, texts).unwrap_or_default();
    let locations = |key: &str| at.read_or_default(key, |at| caches(at, &context.options.base_dir));
    let flag = |key: &str| at.read(key, boolean).unwrap_or(false);
    let dockerfile = at.read("dockerfile", non_empty_text);
    let inline = at.read("dockerfile_inline", text);
    if dockerfile.is_some() && inline.is_some() {
        at.error_key("'dockerfile' and 'dockerfile_inline' are mutually exclusive", None);
    }
    check_sbom(at);
    let entitlements = entitlements(at);
    Some(BuildSpec {
        dockerfile: dockerfile.map(|file| {
            if is_remote(&dir) {
                file
            } else {
                resolve_location(&file, Path::new(&dir))
            }
        }),
        dockerfile_inline: inline,
        target: at.read("target", non_empty_text),
        args: at.read_or_default("args", |at| arguments(at, context)),
        labels: at.read("labels", labels).unwrap_or_default(),
        tags: list("tags"),
        platforms: list("platforms"),
        network: at.read("network", network),
        pull: flag("pull"),
        no_cache: flag("no_cache"),
        no_cache_filter: at
            .read("no_cache_filter", |at| {
                Some(at.items_or_one().iter().filter_map(non_empty_text).collect())
            })
            .unwrap_or_default(),
        cache_from: locations("cache_from"),
        cache_to: locations("cache_to"),
        additional_contexts: at.read_or_default("additional_contexts", |at| additional_contexts(at, context)),
        secrets: at.read_or_default("secrets", |at| secrets(at, context)),
        ssh: at.read_or_default("ssh", ssh),
        extra_hosts: at.read_or_default("extra_hosts", resolver::extra_hosts),
        shm_size: at.read("shm_size", parsed),
        ulimits: at.read_or_default("ulimits", process::ulimits),
        privileged: flag("privileged") | entitlements.contains(&ENTITLEMENT_INSECURE),
        host_network: entitlements.contains(&ENTITLEMENT_NETWORK),
        provenance: at.read("provenance", parsed).unwrap_or_default(),
        context: dir,
    })
}

/// Returns whether a context is something other than a local directory.
pub(crate) fn is_remote(resolve_location: &str) -> bool {
    resolve_location.contains("://")
        || ["git@", "github.com/", "service:"]
            .iter()
            .any(|start| resolve_location.starts_with(start))
}

/// Makes a local directory absolute. Repositories and images are returned unchanged.
pub(super) fn resolve_location(text: &str, base: &Path) -> String {
    if is_remote(text) {
        return text.to_string();
    }
    resolve(text, base).to_string_lossy().into_owned()
}

/// Reads cache locations, making local directories absolute. An unknown type is skipped with a warning: it only affects
/// build time, and may be meant for another environment such as GitHub Actions.
fn caches(at: &Cursor<'_>, base: &Path) -> Vec<String> {
    let known = |item: &Cursor<'_>| match non_empty_text(item)?.parse() {
        Ok(BuildCache::Local { dir, all_stages }) => Some(BuildCache::Local {
            dir: resolve_location(&dir, base),
            all_stages,
        }),
        Ok(other) => Some(other),
        Err(error) => {
            item.warn(format!("has no effect: {error}"));
            None
        }
    };
    let locations = at.items_or_one();
    locations
        .iter()
        .filter_map(known)
        .map(|place| place.to_string())
        .collect()
}

/// Reads build arguments. An argument without a value takes it from the environment.
fn arguments(at: &Cursor<'_>, context: &Context<'_>) -> BTreeMap<String, Option<String>> {
    let known = |name: &str| context.charge(at, context.environment.get(name)?).map(str::to_string);
    let pairs = pairs(at).into_iter();
    pairs
        .map(|(name, value)| {
            let value = value.or_else(|| known(&name));
            (name, value)
        })
        .collect()
}

pub(super) fn additional_contexts(at: &Cursor<'_>, context: &Context<'_>) -> BTreeMap<String, String> {
    let mut contexts = BTreeMap::new();
    for (name, value) in pairs(at) {
        let base = &context.options.base_dir;
        match value.filter(|value| !value.is_empty()) {
            Some(value) => {
                let value = match value.strip_prefix(ImageLayout::SCHEME) {
                    Some(layout) => format!("{}{}", ImageLayout::SCHEME, resolve_location(layout, base)),
                    None => resolve_location(&value, base),
                };
                contexts.insert(name, value);
            }
            None => at.error_with(
                format!("context '{name}' has no value"),
                "use NAME=DIR, NAME=docker-image://IMAGE or NAME=service:SERVICE",
            ),
        }
    }
    contexts
}

fn network(at: &Cursor<'_>) -> Option<String> {
    let word = non_empty_text(at)?;
    if !["default", "host", "none"].contains(&word.as_str()) {
        at.deferring().error_with(
            format!("builds cannot join the network '{word}'"),
            "use default, host or none; cluster networks are only available to services",
        );
    }
    Some(word)
}

/// Reads `ID`, `ID=PATH` or `ID: PATH`.
fn ssh(at: &Cursor<'_>) -> Vec<String> {
    if !at.is_map() {
        return texts(at).unwrap_or_default();
    }
    let pairs = pairs(at).into_iter();
    pairs
        .map(|(id, path)| match path.filter(|path| !path.is_empty()) {
            Some(path) => format!("{id}={path}"),
            None => id,
        })
        .collect()
}

fn entitlements(at: &Cursor<'_>) -> Vec<&'static str> {
    let Some(list) = at.get("entitlements") else {
        return Vec::new();
    };
    let mut granted = Vec::new();
    for item in list.items_or_one() {
        match non_empty_text(&item).as_deref() {
            Some(ENTITLEMENT_INSECURE) => granted.push(ENTITLEMENT_INSECURE),
            Some(ENTITLEMENT_NETWORK) => granted.push(ENTITLEMENT_NETWORK),
            None => {}
            Some(other) => item.error_with(
                format!("unknown entitlement '{other}'"),
                format!("use {ENTITLEMENT_INSECURE} or {ENTITLEMENT_NETWORK}"),
            ),
        }
    }
    granted
}

/// Warns if an SBOM is requested, because SBOM generation is not supported.
fn check_sbom(at: &Cursor<'_>) {
    if let Some(requested) = at.get("sbom")
        && let Some(scalar) = scalar(&requested)
        && !["false", "no", "off"].contains(&scalar.text.as_str())
    {
        requested.warn_with(
            "'sbom' has no effect: SBOM generation is not supported",
            "scan the built image with a tool such as syft",
        );
    }
}

/// Reads references to top-level secrets, each with an optional id for the Dockerfile.
fn secrets(at: &Cursor<'_>, context: &Context<'_>) -> Vec<BuildSecret> {
    let secret = |item: &Cursor<'_>| {
        let mut target = None;
        if item.is_map() {
            item.check_keys(keys::DATA_MOUNT);
            target = item.read("target", non_empty_text);
            if item.get("source").is_none() {
                item.error("'source' is missing");
                return None;
            }
        }
        let source_at = item.get("source").unwrap_or(*item);
        let name = name(&source_at)?;
        let is_known = context.secrets.contains(&name);
        if !Context::check_declared(&source_at, "secret", &name, is_known, context.secrets.iter()) {
            return None;
        }
        let Some((file, environment)) = context.secret_sources.get(&name) else {
            source_at.error_with(
                format!("secret '{name}' cannot be used in a build: it has no file or environment source"),
                "declare it with file: or environment:",
            );
            return None;
        };
        Some(BuildSecret {
            id: target.or_else(|| text(&source_at))?,
            file: file.clone(),
            environment: environment.clone(),
        })
    };
    at.items().iter().filter_map(secret).collect()
}

/// Returns the local source of each top-level secret.
pub(crate) fn secret_sources(at: &Cursor<'_>, base: &Path) -> super::SecretSources {
    let source = |entry: &Cursor<'_>| {
        let text_of = |key: &str| {
            entry
                .get(key)
                .filter(|at| !at.is_map() && !at.is_list())
                .as_ref()
                .and_then(text)
        };
        let file = text_of("file").map(|file| resolve(&file, base).to_string_lossy().into_owned());
        let environment = text_of("environment");
        let name = to_name(entry.key()).ok()?;
        (file.is_some() || environment.is_some()).then_some((name, (file, environment)))
    };
    at.all_entries().iter().filter_map(source).collect()
}
