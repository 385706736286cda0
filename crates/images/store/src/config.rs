//! The container settings in an image config.

use std::collections::{BTreeMap, BTreeSet};

use gantry_image_spec::{HealthcheckConfig, RuntimeConfig, host_architecture, or_default};
use gantry_model::spec::{HealthCheck, HealthTest};
use gantry_model::{Digest, DurationMs, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Map, json};

use crate::document::{invalid, json as parse_json, to_json};
use crate::error::Result;
use crate::limits::CONFIG_VOLUMES_MAX;

/// The configuration of an image (OCI image specification, with Docker's health check, shell and build triggers).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageConfig {
    /// The operating system: `linux`.
    pub os: String,
    /// CPU architecture, using Go's names: `amd64`, `arm64`.
    pub architecture: String,
    /// CPU variant, such as `v7`.
    pub variant: Option<String>,
    /// The creation time.
    pub created_at: Option<Timestamp>,
    /// `NAME=value`, in the image's order.
    pub env: Vec<String>,
    /// The entrypoint.
    pub entrypoint: Vec<String>,
    /// Arguments to the entrypoint, or the command if there is no entrypoint.
    pub cmd: Vec<String>,
    /// `user` or `user:group`, by name or ID. Empty means root.
    pub user: String,
    /// Absolute working directory. Empty means `/`.
    pub working_dir: String,
    /// `8080/tcp`, always with the protocol.
    pub exposed_ports: BTreeSet<String>,
    /// Directories that get an anonymous volume.
    pub volumes: BTreeSet<String>,
    /// The image's health check. `None` means unspecified; [`HealthTest::Disabled`] means explicitly disabled.
    pub healthcheck: Option<HealthCheck>,
    /// Name or number of the stop signal.
    pub stop_signal: Option<String>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// The shell for shell-form commands. Empty means `/bin/sh -c`.
    pub shell: Vec<String>,
    /// Digests of the decompressed layers, base layer first.
    pub diff_ids: Vec<Digest>,
}

/// Config settings for an image created by `import`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImportOptions {
    /// The settings of its containers.
    pub config: RuntimeConfig,
    /// The creation time. The same input and time produce the same digest.
    pub created_at: Option<Timestamp>,
    /// Replaces the default comment in the image's history.
    pub comment: Option<String>,
}

/// The part of a config that containers need, so that an invalid history does not keep an image from running.
#[derive(Deserialize)]
struct RawConfig {
    #[serde(default)]
    os: String,
    #[serde(default)]
    architecture: String,
    variant: Option<String>,
    created: Option<String>,
    #[serde(default, deserialize_with = "or_default")]
    config: RuntimeConfig,
    rootfs: RawRootfs,
}

#[derive(Deserialize)]
struct RawRootfs {
    #[serde(default, deserialize_with = "or_default")]
    diff_ids: Vec<Digest>,
}

impl ImageConfig {
    pub(crate) fn parse(digest: Digest, bytes: &[u8]) -> Result<Self> {
        let document = format!("config {digest}");
        let raw: RawConfig = parse_json(&document, bytes)?;
        if raw.os != "linux" && !raw.os.is_empty() {
            return Err(invalid(
                document,
                format!("unsupported OS {}: only linux images are supported", raw.os),
            ));
        }
        let RawConfig { config, rootfs, .. } = raw;
        if config.volumes.len() > CONFIG_VOLUMES_MAX {
            return Err(invalid(
                document,
                format!("declares more than {CONFIG_VOLUMES_MAX} volumes"),
            ));
        }
        let with_protocol = |port: String| {
            if port.contains('/') {
                port
            } else {
                format!("{port}/tcp")
            }
        };
        Ok(Self {
            os: "linux".to_string(),
            architecture: if raw.architecture.is_empty() {
                host_architecture().to_string()
            } else {
                raw.architecture
            },
            variant: raw.variant.filter(|variant| !variant.is_empty()),
            created_at: raw.created.as_deref().and_then(timestamp),
            env: config.env,
            entrypoint: config.entrypoint.unwrap_or_default(),
            cmd: config.cmd.unwrap_or_default(),
            user: config.user,
            working_dir: config.working_dir,
            exposed_ports: config.exposed_ports.into_keys().map(with_protocol).collect(),
            volumes: config.volumes.into_keys().collect(),
            healthcheck: config.healthcheck.as_ref().and_then(health_check),
            stop_signal: Some(config.stop_signal).filter(|signal| !signal.is_empty()),
            labels: config.labels,
            shell: config.shell,
            diff_ids: rootfs.diff_ids,
        })
    }

    /// Returns the platform, such as `linux/amd64` or `linux/arm/v7`.
    #[must_use]
    pub fn platform(&self) -> String {
        match &self.variant {
            Some(variant) => format!("{}/{}/{variant}", self.os, self.architecture),
            None => format!("{}/{}", self.os, self.architecture),
        }
    }
}

impl ImportOptions {
    /// Returns the config of a single-layer image with these options.
    pub(crate) fn to_config(&self, diff_id: Digest) -> Result<Vec<u8>> {
        self.check()?;
        let mut document = Map::new();
        if let Some(created) = self.created_at.and_then(rfc3339) {
            document.insert("created".to_string(), json!(created));
        }
        document.insert("architecture".to_string(), json!(host_architecture()));
        document.insert("os".to_string(), json!("linux"));
        document.insert("config".to_string(), json!(self.config));
        document.insert("rootfs".to_string(), json!({"type": "layers", "diff_ids": [diff_id]}));
        let comment = self.comment.as_deref().unwrap_or("imported by gantry");
        let comment = match document.get("created") {
            Some(created) => json!([{"created": created, "comment": comment}]),
            None => json!([{"comment": comment}]),
        };
        document.insert("history".to_string(), comment);
        Ok(to_json(&document))
    }

    fn check(&self) -> Result<()> {
        let fail = |reason: String| Err(invalid("import options", reason));
        if let Some(entry) = self
            .config
            .env
            .iter()
            .find(|entry| !entry.contains('=') || entry.starts_with('='))
        {
            return fail(format!("invalid environment variable '{entry}': expected NAME=value"));
        }
        if !self.config.working_dir.is_empty() && !self.config.working_dir.starts_with('/') {
            return fail(format!(
                "invalid working directory '{}': must be an absolute path",
                self.config.working_dir
            ));
        }
        let is_port = |port: &String| {
            let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
            number.parse::<u16>().is_ok_and(|number| number > 0) && ["tcp", "udp", "sctp"].contains(&protocol)
        };
        if let Some(port) = self.config.exposed_ports.keys().find(|port| !is_port(port)) {
            return fail(format!("invalid port '{port}': expected 8080, 8080/tcp or 53/udp"));
        }
        Ok(())
    }
}

const NANOS_PER_MS: i64 = 1_000_000;

fn health_check(raw: &HealthcheckConfig) -> Option<HealthCheck> {
    let test = match raw.test.split_first()? {
        (kind, _) if kind == "NONE" => HealthTest::Disabled,
        (kind, [line]) if kind == "CMD-SHELL" => HealthTest::Shell(line.clone()),
        (kind, arguments) if kind == "CMD" && !arguments.is_empty() => HealthTest::Exec(arguments.to_vec()),
        _ => return None,
    };
    let mut check = HealthCheck::with_defaults(test);
    let set = |target: &mut DurationMs, nanos: i64| {
        if let Ok(ms @ 1..) = u64::try_from(nanos / NANOS_PER_MS) {
            *target = DurationMs(ms);
        }
    };
    set(&mut check.interval, raw.interval);
    set(&mut check.timeout, raw.timeout);
    set(&mut check.start_period, raw.start_period);
    set(&mut check.start_interval, raw.start_interval);
    if let Ok(retries @ 1..) = u32::try_from(raw.retries) {
        check.retries = retries;
    }
    Some(check)
}

fn timestamp(text: &str) -> Option<Timestamp> {
    let time: jiff::Timestamp = text.parse().ok()?;
    u64::try_from(time.as_millisecond()).ok().map(Timestamp)
}

/// Formats a timestamp as in image configs, with millisecond precision.
#[must_use]
pub fn rfc3339(time: Timestamp) -> Option<String> {
    let ms = i64::try_from(time.0).ok()?;
    jiff::Timestamp::from_millisecond(ms).ok().map(|time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_image_spec::digest_of;

    fn parse(text: &str) -> Result<ImageConfig> {
        ImageConfig::parse(digest_of(text.as_bytes()), text.as_bytes())
    }

    fn options_of(config: serde_json::Value) -> ImportOptions {
        ImportOptions {
            config: serde_json::from_value(config).expect("a config"),
            ..ImportOptions::default()
        }
    }

    #[test]
    fn parses_docker_nulls_and_defaults() {
        let config = parse(
            r#"{"os":"linux","architecture":"arm","variant":"v7","created":"2024-05-01T10:00:00.5Z",
                "config":{"Env":null,"Cmd":["sh"],"Entrypoint":null,"ExposedPorts":{"80":{},"53/udp":{}},"Volumes":null,
                "Healthcheck":{"Test":["CMD-SHELL","true"],"Interval":1000000000},"OnBuild":null,"StopSignal":""},
                "rootfs":{"type":"layers","diff_ids":[]}}"#,
        )
        .expect("valid config");
        assert_eq!(config.platform(), "linux/arm/v7");
        assert_eq!(config.created_at, Some(Timestamp(1_714_557_600_500)));
        assert_eq!(Vec::from_iter(&config.exposed_ports), ["53/udp", "80/tcp"]);
        let check = config.healthcheck.expect("a health check");
        assert_eq!(
            (check.interval, check.timeout),
            (DurationMs::secs(1), DurationMs::secs(30))
        );
        assert_eq!((config.cmd, config.stop_signal), (vec!["sh".to_string()], None));
        assert!(parse(r#"{"config":null,"rootfs":{"diff_ids":null}}"#).is_ok());
        assert!(parse(r#"{"os":"windows","rootfs":{}}"#).is_err());
        assert!(parse("{}").is_err());
    }

    #[test]
    fn import_options_round_trip_through_the_config() {
        let mut check = HealthCheck::with_defaults(HealthTest::Exec(vec!["/ok".into()]));
        check.interval = DurationMs(1500);
        let options = ImportOptions {
            created_at: Some(Timestamp(1_714_557_600_500)),
            comment: Some("custom comment".into()),
            ..options_of(json!({
                "Cmd": ["serve"], "Entrypoint": ["/app"], "Env": ["A=b=c"], "WorkingDir": "/srv", "User": "1000:1000",
                "ExposedPorts": {"8080/tcp": {}}, "Volumes": {"/data": {}}, "Labels": {"k": "v"}, "StopSignal": "SIGINT",
                "Healthcheck": {"Test": ["CMD", "/ok"], "Interval": 1_500_000_000}, "OnBuild": ["RUN true"],
            }))
        };
        let diff_id = digest_of(b"layer");
        let bytes = options.to_config(diff_id).expect("valid options");
        assert!(String::from_utf8_lossy(&bytes).contains(r#""comment":"custom comment""#));
        let config = ImageConfig::parse(digest_of(&bytes), &bytes).expect("generated config is valid");
        assert_eq!(config.healthcheck, Some(check));
        assert_eq!(config.created_at, options.created_at);
        let wanted = options.config;
        assert_eq!(
            (Some(config.cmd), Some(config.entrypoint), config.env),
            (wanted.cmd, wanted.entrypoint, wanted.env)
        );
        assert_eq!((config.user, config.working_dir), (wanted.user, wanted.working_dir));
        assert_eq!(
            (config.stop_signal, config.labels),
            (Some(wanted.stop_signal), wanted.labels)
        );
        assert_eq!(config.diff_ids, [diff_id]);
    }

    #[test]
    fn invalid_import_options_are_rejected() {
        let env = |entry: &str| options_of(json!({"Env": [entry]}));
        let port = |port: &str| options_of(json!({"ExposedPorts": {port: {}}}));
        let workdir = options_of(json!({"WorkingDir": "srv"}));
        for options in [env("A"), env("=b"), port("0"), port("80/ip"), port("x"), workdir] {
            assert!(options.to_config(digest_of(b"")).is_err(), "{options:?}");
        }
    }
}
