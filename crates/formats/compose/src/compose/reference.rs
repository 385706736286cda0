//! Tests that keep `docs/reference` consistent with the key tables.
//!
//! The key lists in `compose.md` are generated. `x-gantry.md` and `x-gantry.schema.json` are written manually, and must list
//! exactly the supported keys.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::keys;
use crate::yaml::support::{Key, Support};

const UPDATE_COMMAND: &str = "UPDATE_EXPECT=1 cargo test -p gantry-compose reference";

/// A key table: its name, the path of a mapping that it applies to, and its keys.
type Mapping = (&'static str, &'static str, &'static [Key]);

macro_rules! mappings {
    ($($path:literal => $table:ident,)*) => { &[$((stringify!($table), $path, keys::$table),)*] };
}

/// Compose's mappings. `SERVICE` stands for `services.NAME`.
const COMPOSE: &[Mapping] = mappings! {
    "" => TOP,
    "include[]" => INCLUDE,
    "jobs.NAME" => TOP_JOB,
    "jobs.NAME.triggers" => TRIGGERS,
    "jobs.NAME.triggers.schedule[]" => SCHEDULE,
    "networks.NAME" => NETWORK,
    "networks.NAME.external" => EXTERNAL,
    "networks.NAME.ipam" => IPAM,
    "networks.NAME.ipam.config[]" => IPAM_CONFIG,
    "volumes.NAME" => VOLUME,
    "configs.NAME" => CONFIG,
    "secrets.NAME" => SECRET,
    "SERVICE" => SERVICE,
    "SERVICE.blkio_config" => BLKIO,
    "SERVICE.blkio_config.LIST[]" => BLKIO_DEVICE,
    "SERVICE.build" => BUILD,
    "SERVICE.configs[]" => DATA_MOUNT,
    "SERVICE.depends_on.NAME" => DEPENDENCY,
    "SERVICE.deploy" => DEPLOY,
    "SERVICE.deploy.placement" => PLACEMENT,
    "SERVICE.deploy.placement.preferences[]" => PREFERENCE,
    "SERVICE.deploy.resources" => RESOURCES,
    "SERVICE.deploy.resources.limits" => LIMITS,
    "SERVICE.deploy.resources.reservations" => RESERVATIONS,
    "SERVICE.deploy.resources.reservations.devices[]" => DEVICE_REQUEST,
    "SERVICE.deploy.resources.reservations.generic_resources[]" => GENERIC_RESOURCE,
    "SERVICE.deploy.resources.reservations.generic_resources[].discrete_resource_spec" => DISCRETE_RESOURCE,
    "SERVICE.deploy.restart_policy" => RESTART_POLICY,
    "SERVICE.deploy.rollback_config" => UPDATE_CONFIG,
    "SERVICE.deploy.update_config" => UPDATE_CONFIG,
    "SERVICE.develop" => DEVELOP,
    "SERVICE.develop.watch[]" => WATCH_RULE,
    "SERVICE.develop.watch[].exec" => HOOK,
    "SERVICE.devices[]" => DEVICE,
    "SERVICE.env_file[]" => ENV_FILE,
    "SERVICE.extends" => EXTENDS,
    "SERVICE.gpus[]" => DEVICE_REQUEST,
    "SERVICE.healthcheck" => HEALTHCHECK,
    "SERVICE.logging" => LOGGING,
    "SERVICE.logging.options" => LOGGING_OPTIONS,
    "SERVICE.networks.NAME" => ATTACHMENT,
    "SERVICE.ports[]" => PORT,
    "SERVICE.post_start[]" => HOOK,
    "SERVICE.pre_start[]" => PRE_START,
    "SERVICE.pre_stop[]" => HOOK,
    "SERVICE.secrets[]" => DATA_MOUNT,
    "SERVICE.storage_opt" => STORAGE_OPT,
    "SERVICE.ulimits.NAME" => ULIMIT,
    "SERVICE.volumes[]" => MOUNT,
    "SERVICE.volumes[].bind" => MOUNT_BIND,
    "SERVICE.volumes[].image" => MOUNT_IMAGE,
    "SERVICE.volumes[].tmpfs" => MOUNT_TMPFS,
    "SERVICE.volumes[].volume" => MOUNT_VOLUME,
};

/// The mappings inside `x-gantry`. A path starts with a location as `x-gantry.md` names it.
const EXTENSION: &[Mapping] = mappings! {
    "Top level" => X_GANTRY_TOP,
    "Top level.placement" => X_GANTRY_TOP_PLACEMENT,
    "Port, long syntax" => X_GANTRY_PORT,
    "Config or secret of a service, long syntax" => X_GANTRY_DATA_MOUNT,
    "Top-level volume" => X_GANTRY_VOLUME,
    "Top-level volume.backup" => BACKUP,
    "Top-level volume.backup.keep" => BACKUP_KEEP,
    "Top-level volume.standby" => STANDBY,
    "Top-level network" => X_GANTRY_NETWORK,
    "Hook" => X_GANTRY_HOOK,
    "Service" => X_GANTRY,
    "Service.autoscale" => AUTOSCALE,
    "Service.autoscale.metric" => AUTOSCALE_METRIC,
    "Service.autoscale.metric.http" => PROBE_HTTP,
    "Service.autoscale.schedule" => AUTOSCALE_SCHEDULE,
    "Service.follow" => FOLLOW,
    "Service.queue" => QUEUE,
    "Service.balance" => BALANCE,
    "Service.cron" => CRON,
    "Service.cron.history" => CRON_HISTORY,
    "Service.disruption" => DISRUPTION,
    "Service.ingress" => INGRESS,
    "Service.ingress.backend_tls" => INGRESS_BACKEND_TLS,
    "Service.ingress.backends" => INGRESS_BACKEND,
    "Service.ingress.basic_auth" => INGRESS_BASIC_AUTH,
    "Service.ingress.compress" => INGRESS_COMPRESS,
    "Service.ingress.cors" => INGRESS_CORS,
    "Service.ingress.forward_auth" => INGRESS_FORWARD_AUTH,
    "Service.ingress.mirror" => INGRESS_MIRROR,
    "Service.ingress.fallback" => INGRESS_FALLBACK,
    "Service.ingress.error_pages" => INGRESS_ERROR_PAGE,
    "Service.ingress.rate_limit" => INGRESS_RATE_LIMIT,
    "Service.ingress.redirect" => INGRESS_REDIRECT,
    "Service.ingress.request_headers" => INGRESS_HEADERS,
    "Service.ingress.response_headers" => INGRESS_HEADERS,
    "Service.ingress.rewrite" => INGRESS_REWRITE,
    "Service.ingress.computed_headers" => INGRESS_COMPUTED_HEADER,
    "Service.ingress.rewrites" => INGRESS_CONDITIONAL_REWRITE,
    "Service.ingress.respond" => INGRESS_RESPOND,
    "Service.ingress.sticky" => INGRESS_STICKY,
    "Service.ingress.tls" => INGRESS_TLS,
    "Service.ingress.tls.acme" => INGRESS_ACME,
    "Service.ingress.transport" => INGRESS_TRANSPORT,
    "Service.init" => AUXILIARY,
    "Service.init.deploy" => AUXILIARY_DEPLOY,
    "Service.job" => JOB,
    "Service.placement" => X_GANTRY_PLACEMENT,
    "Service.placement.affinities" => AFFINITY,
    "Service.placement.service_affinity" => SERVICE_AFFINITY,
    "Service.placement.spread" => SPREAD,
    "Service.placement.tolerations" => TOLERATION,
    "Service.policy" => POLICY_RULE,
    "Service.probes" => PROBES,
    "Service.probes" => PROBE,
    "Service.probes.grpc" => PROBE_GRPC,
    "Service.probes.http" => PROBE_HTTP,
    "Service.probes.tcp" => PROBE_TCP,
    "Service.rollout" => ROLLOUT,
    "Service.rollout.blue_green" => BLUE_GREEN,
    "Service.rollout.canary" => CANARY_STEP,
    "Service.rollout.trial" => TRIAL,
    "Service.shared_volumes" => SHARED_VOLUME,
    "Service.stateful" => STATEFUL,
    "Service.stateful.role" => ROLE_PROBE,
};

fn page_path(name: &str) -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    Path::new(&package).join("../../../docs/reference").join(name)
}

#[test]
fn every_key_table_has_a_path() {
    let source = concat!(include_str!("keys.rs"), include_str!("keys/ingress.rs"));
    let definitions = source.split("pub(crate) const ").skip(1);
    let defined: BTreeSet<&str> = definitions.filter_map(|rest| rest.split(':').next()).collect();
    let listed: BTreeSet<&str> = COMPOSE.iter().chain(EXTENSION).map(|(table, ..)| *table).collect();
    assert_eq!(defined, listed);
}

fn compose_tables() -> String {
    let mut supported = String::new();
    let mut ignored = String::new();
    for &(_, path, table) in COMPOSE {
        let mut names = BTreeSet::new();
        for &(key, support) in table {
            let row = |text: &str| format!("| `{}` | {text} |\n", format!("{path}.{key}").trim_start_matches('.'));
            match support {
                Support::Supported => {
                    names.insert(format!("`{key}`"));
                }
                Support::Silent => ignored += &row("no effect, and no warning"),
                Support::Ignored(reason) => ignored += &row(reason),
                Support::Unsupported(alternative) => {
                    panic!("{path}.{key} is rejected ({alternative}), but Compose accepts it")
                }
            }
        }
        let mapping = match path {
            "" => "Top level".to_string(),
            path => format!("`{path}`"),
        };
        supported += &format!("| {mapping} | {} |\n", Vec::from_iter(names).join(", "));
    }
    format!(
        "\n## Supported keys\n\n| Mapping | Keys |\n|---|---|\n{supported}\
         \n## Ignored keys\n\n| Key | Reason |\n|---|---|\n{ignored}"
    )
}

#[test]
fn compose_reference_is_up_to_date() {
    let path = page_path("compose.md");
    let page = fs::read_to_string(&path).expect("the page is readable");
    let marker = format!("<!-- The rest of this page is generated. Update it with `{UPDATE_COMMAND}`. -->\n");
    let (introduction, generated) = page.split_once(&marker).expect("the page has the marker");
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        fs::write(&path, format!("{introduction}{marker}{}", compose_tables())).expect("the page is writable");
        return;
    }
    let is_current = generated == compose_tables();
    assert!(is_current, "docs/reference/compose.md is stale; run `{UPDATE_COMMAND}`");
}

fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns the paths of the keys in the tables of `x-gantry.md`, and of their parents.
fn documented_extension_keys(page: &str) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    let mut heading = "";
    for line in page.lines() {
        if line.starts_with('#') {
            heading = line;
        }
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let ["", first, second, ..] = cells[..] else {
            continue;
        };
        let (scope, cell) = match (heading, code_spans(heading).next()) {
            ("## Top level, ports, volumes, networks and hooks", _) => (first.to_string(), second),
            ("## Service", _) => ("Service".to_string(), first),
            // `reserve` accepts any key, and the table under "Constraints" lists operators.
            (_, Some("reserve") | None) => continue,
            (_, Some(key)) => (format!("Service.{key}"), first),
        };
        for key in code_spans(cell) {
            let mut path = scope.clone();
            for segment in key.split(['.', '[', ']']).filter(|segment| !segment.is_empty()) {
                path = format!("{path}.{segment}");
                paths.insert(path.clone());
            }
        }
    }
    paths
}

#[test]
fn extension_reference_lists_exactly_the_supported_keys() {
    let mut supported = BTreeSet::new();
    for &(_, path, table) in EXTENSION {
        let entries = table.iter().filter(|(_, support)| *support == Support::Supported);
        supported.extend(entries.map(|(key, _)| format!("{path}.{key}")));
    }
    let page = fs::read_to_string(page_path("x-gantry.md")).expect("the page is readable");
    let documented = documented_extension_keys(&page);
    let undocumented: Vec<_> = supported.difference(&documented).collect();
    let unknown: Vec<_> = documented.difference(&supported).collect();
    assert!(
        undocumented.is_empty() && unknown.is_empty(),
        "docs/reference/x-gantry.md lacks {undocumented:?} and lists the unknown keys {unknown:?}"
    );
}

#[test]
fn extension_schema_has_exactly_the_supported_keys() {
    let text = fs::read_to_string(page_path("x-gantry.schema.json")).expect("the schema is readable");
    let schema: serde_json::Value = serde_json::from_str(&text).expect("the schema is JSON");
    for &(name, _, table) in EXTENSION {
        let name = name.to_lowercase();
        let properties = schema["definitions"][&name]["properties"].as_object();
        let described: BTreeSet<&str> = properties.into_iter().flatten().map(|(key, _)| key.as_str()).collect();
        let supported = table.iter().filter(|(_, support)| *support == Support::Supported);
        let supported: BTreeSet<&str> = supported.map(|(key, _)| *key).collect();
        assert_eq!(
            described, supported,
            "definitions.{name} in docs/reference/x-gantry.schema.json"
        );
    }
}
