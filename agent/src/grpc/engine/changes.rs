//! Modifies an image config with a container's settings, and with the Dockerfile instructions accepted by
//! `docker commit --change` and `docker import --change`. This module is pure.

use gantry_image_store::{HealthcheckConfig, ImportOptions, RuntimeConfig};
use gantry_model::spec::{ContainerSpec, EnvVar, HealthCheck, HealthTest};
use gantry_model::{ApiError, DurationMs};
use serde_json::{Map, Value};

/// The instructions that only affect the image config.
const SUPPORTED: &str = "CMD, ENTRYPOINT, ENV, EXPOSE, LABEL, ONBUILD, STOPSIGNAL, USER, VOLUME or WORKDIR";

/// Why the instruction of a change is invalid.
#[derive(Debug, thiserror::Error)]
enum ChangeError {
    #[error("missing value")]
    MissingValue,
    #[error("unsupported instruction {name}")]
    UnsupportedInstruction { name: String },
    #[error("invalid argument '{word}': expected KEY=VALUE")]
    InvalidPair { word: String },
    #[error("unterminated quote")]
    UnterminatedQuote,
}

/// Applies a container's settings to an image config.
pub(super) fn container(config: &mut RuntimeConfig, container: &ContainerSpec) {
    if let Some(entrypoint) = &container.entrypoint {
        config.entrypoint = Some(entrypoint.clone());
        // The image's command only applies with the image's own entrypoint.
        config.cmd = None;
    }
    if let Some(command) = &container.command {
        config.cmd = Some(command.clone());
    }
    for EnvVar { name, value } in container.environment.iter() {
        match value.text() {
            Some(value) => set_variable(config, name, value),
            None => config.env.retain(|variable| variable.split('=').next() != Some(name)),
        }
    }
    if let Some(user) = &container.user {
        config.user = match &user.group {
            Some(group) => format!("{}:{group}", user.user),
            None => user.user.clone(),
        };
    }
    if let Some(dir) = &container.working_dir {
        config.working_dir.clone_from(dir);
    }
    if let Some(signal) = &container.stop_signal {
        config.stop_signal.clone_from(signal);
    }
    if let Some(check) = &container.healthcheck {
        config.healthcheck = Some(health_check(check, config.healthcheck.take()));
    }
    let labels = container.labels.iter();
    config
        .labels
        .extend(labels.map(|(key, value)| (key.clone(), value.clone())));
}

/// Returns the check that a container has run with. Settings that have their default value are omitted.
fn health_check(check: &HealthCheck, inherited: Option<HealthcheckConfig>) -> HealthcheckConfig {
    let own = |kind: &str, words: &[String]| {
        let config = HealthcheckConfig {
            test: std::iter::once(kind.to_string()).chain(words.iter().cloned()).collect(),
            ..HealthcheckConfig::default()
        };
        (config, HealthCheck::with_defaults(HealthTest::Disabled))
    };
    let (mut config, unset) = match &check.test {
        HealthTest::Image => (inherited.unwrap_or_default(), HealthCheck::inherit_from_image()),
        HealthTest::Disabled => own("NONE", &[]),
        HealthTest::Exec(words) => own("CMD", words),
        HealthTest::Shell(line) => own("CMD-SHELL", std::slice::from_ref(line)),
    };
    let set = |nanoseconds: &mut i64, value: DurationMs, unset: DurationMs| {
        if value != unset {
            *nanoseconds = i64::try_from(value.to_std().as_nanos()).unwrap_or(i64::MAX);
        }
    };
    set(&mut config.interval, check.interval, unset.interval);
    set(&mut config.timeout, check.timeout, unset.timeout);
    set(&mut config.start_period, check.start_period, unset.start_period);
    set(&mut config.start_interval, check.start_interval, unset.start_interval);
    if check.retries != unset.retries {
        config.retries = check.retries.into();
    }
    config
}

/// Builds the import options for a new image from instructions.
pub(super) fn import_options(changes: &[String]) -> Result<ImportOptions, ApiError> {
    let mut config = RuntimeConfig::default();
    apply_all(&mut config, changes)?;
    Ok(ImportOptions {
        config,
        ..ImportOptions::default()
    })
}

/// Applies instructions in order. As in a Dockerfile, a new entrypoint clears the inherited command.
pub(super) fn apply_all(config: &mut RuntimeConfig, changes: &[String]) -> Result<(), ApiError> {
    let is = |change: &&String, word: &str| {
        let first = change.split_whitespace().next();
        first.is_some_and(|first| first.eq_ignore_ascii_case(word))
    };
    if changes.iter().any(|change| is(&change, "ENTRYPOINT")) {
        config.cmd = None;
    }
    changes.iter().try_for_each(|change| apply(config, change))
}

/// Applies one instruction.
fn apply(config: &mut RuntimeConfig, change: &str) -> Result<(), ApiError> {
    let invalid = |error: ChangeError| {
        ApiError::invalid(format!("change '{change}'"), error.to_string()).hint(format!("use one of {SUPPORTED}"))
    };
    let (word, rest) = change
        .trim()
        .split_once(char::is_whitespace)
        .unwrap_or((change.trim(), ""));
    let rest = rest.trim();
    if rest.is_empty() {
        return Err(invalid(ChangeError::MissingValue));
    }
    match word.to_ascii_uppercase().as_str() {
        "CMD" => config.cmd = Some(command(config, rest)),
        "ENTRYPOINT" => config.entrypoint = Some(command(config, rest)),
        "USER" => config.user = rest.to_string(),
        "STOPSIGNAL" => config.stop_signal = rest.to_string(),
        "WORKDIR" if rest.starts_with('/') => config.working_dir = rest.to_string(),
        "WORKDIR" => config.working_dir = format!("{}/{rest}", config.working_dir.trim_end_matches('/')),
        "ONBUILD" => config.on_build.push(rest.to_string()),
        "EXPOSE" => {
            for port in rest.split_whitespace() {
                let port = if port.contains('/') {
                    port.to_string()
                } else {
                    format!("{port}/tcp")
                };
                config.exposed_ports.insert(port, Value::Object(Map::new()));
            }
        }
        "VOLUME" => {
            let dirs = array(rest).unwrap_or_else(|| rest.split_whitespace().map(ToString::to_string).collect());
            config
                .volumes
                .extend(dirs.into_iter().map(|dir| (dir, Value::Object(Map::new()))));
        }
        "ENV" => {
            for (name, value) in pairs(rest).map_err(invalid)? {
                set_variable(config, &name, &value);
            }
        }
        "LABEL" => config.labels.extend(pairs(rest).map_err(invalid)?),
        other => {
            return Err(invalid(ChangeError::UnsupportedInstruction {
                name: other.to_string(),
            }));
        }
    }
    Ok(())
}

fn set_variable(config: &mut RuntimeConfig, name: &str, value: &str) {
    let text = format!("{name}={value}");
    match config
        .env
        .iter_mut()
        .find(|variable| variable.split('=').next() == Some(name))
    {
        Some(variable) => *variable = text,
        None => config.env.push(text),
    }
}

fn array(text: &str) -> Option<Vec<String>> {
    text.starts_with('[').then(|| serde_json::from_str(text).ok()).flatten()
}

/// Parses a command in exec form, or in shell form for the image's shell.
fn command(config: &RuntimeConfig, text: &str) -> Vec<String> {
    array(text).unwrap_or_else(|| {
        let mut shell = config.shell.clone();
        if shell.is_empty() {
            shell = vec!["/bin/sh".to_string(), "-c".to_string()];
        }
        shell.push(text.to_string());
        shell
    })
}

/// Parses `KEY=VALUE …` with quoting, or the legacy form `KEY VALUE`.
fn pairs(text: &str) -> Result<Vec<(String, String)>, ChangeError> {
    let words = words(text)?;
    let first = words.first().ok_or(ChangeError::MissingValue)?;
    if !first.contains('=') {
        let (key, value) = text.split_once(char::is_whitespace).ok_or(ChangeError::MissingValue)?;
        return Ok(vec![(key.to_string(), value.trim().to_string())]);
    }
    let pair = |word: String| {
        let (key, value) = word
            .split_once('=')
            .ok_or_else(|| ChangeError::InvalidPair { word: word.clone() })?;
        Ok((key.to_string(), value.to_string()))
    };
    words.into_iter().map(pair).collect()
}

/// Splits at whitespace. Quotes preserve whitespace, and a backslash escapes any character.
fn words(text: &str) -> Result<Vec<String>, ChangeError> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    let mut is_open = false;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match (quote, character) {
            (None | Some('"'), '\\') => word.extend(characters.next()),
            (None, '"' | '\'') => {
                quote = Some(character);
                is_open = true;
            }
            (Some(open), character) if open == character => quote = None,
            (None, character) if character.is_whitespace() => {
                if is_open || !word.is_empty() {
                    words.push(std::mem::take(&mut word));
                }
                is_open = false;
            }
            (_, character) => word.push(character),
        }
    }
    if quote.is_some() {
        return Err(ChangeError::UnterminatedQuote);
    }
    if is_open || !word.is_empty() {
        words.push(word);
    }
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_replaces_or_adjusts_the_health_check() {
        let own = HealthCheck {
            interval: DurationMs::secs(2),
            ..HealthCheck::with_defaults(HealthTest::Shell("true".into()))
        };
        let first = health_check(&own, None);
        let adjusted = HealthCheck {
            retries: 3,
            ..HealthCheck::inherit_from_image()
        };
        assert_eq!(
            serde_json::json!(health_check(&adjusted, Some(first))),
            serde_json::json!({"Test": ["CMD-SHELL", "true"], "Interval": 2_000_000_000, "Retries": 3})
        );
    }

    #[test]
    fn instructions_modify_the_config() {
        let mut config = RuntimeConfig {
            env: vec!["A=1".into()],
            working_dir: "/srv".into(),
            ..RuntimeConfig::default()
        };
        for change in [
            r#"CMD ["/bin/web", "--port", "80"]"#,
            "entrypoint run me",
            r#"ENV A=2 B="two words" C=x\ y"#,
            "ENV OLD old form",
            "EXPOSE 80 53/udp",
            "LABEL tier=front",
            "VOLUME /data",
            "WORKDIR app",
            "USER www",
        ] {
            apply(&mut config, change).expect(change);
        }
        assert_eq!(
            config.cmd.as_deref(),
            Some(&["/bin/web".to_string(), "--port".into(), "80".into()][..])
        );
        assert_eq!(
            config.entrypoint.as_deref(),
            Some(&["/bin/sh".to_string(), "-c".into(), "run me".into()][..])
        );
        assert_eq!(config.env, ["A=2", "B=two words", "C=x y", "OLD=old form"]);
        assert_eq!(config.exposed_ports.keys().collect::<Vec<_>>(), ["53/udp", "80/tcp"]);
        assert_eq!((config.working_dir.as_str(), config.user.as_str()), ("/srv/app", "www"));
        for invalid in ["RUN true", "CMD", "ENV A=\"open", "FROM x"] {
            assert!(apply(&mut config, invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn new_entrypoint_clears_only_the_inherited_command() {
        let changed = |changes: &[&str]| {
            let mut config = RuntimeConfig {
                cmd: Some(vec!["sh".to_string()]),
                ..RuntimeConfig::default()
            };
            let changes: Vec<String> = changes.iter().map(ToString::to_string).collect();
            apply_all(&mut config, &changes).expect("valid");
            config.cmd
        };
        assert_eq!(changed(&["ENTRYPOINT [\"id\"]"]), None);
        assert_eq!(
            changed(&["CMD [\"-u\"]", "ENTRYPOINT [\"id\"]"]),
            Some(vec!["-u".to_string()])
        );
        assert_eq!(changed(&["USER www"]), Some(vec!["sh".to_string()]));
    }

    #[test]
    fn import_accepts_the_same_instructions() {
        let changes =
            ["ENV A=1 B=2", "LABEL x=y z=\"a b\"", "EXPOSE 80", "STOPSIGNAL SIGQUIT"].map(ToString::to_string);
        let options = import_options(&changes).expect("valid").config;
        assert_eq!(options.env, ["A=1", "B=2"]);
        assert_eq!(options.labels.get("z").map(String::as_str), Some("a b"));
        assert_eq!(Vec::from_iter(options.exposed_ports.keys()), ["80/tcp"]);
        assert_eq!(options.stop_signal, "SIGQUIT");
        assert!(import_options(&["RUN true".to_string()]).is_err());
    }
}
