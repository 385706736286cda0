//! Removes the confidential texts of a spec from the messages of its replicas, which every viewer can read.

use std::cmp::Reverse;

use gantry_model::Text;
use gantry_model::phase::Observed;
use gantry_model::spec::{Container, EnvValue, HIDDEN, HealthTest, Hook, ProbeAction, ServiceSpec};

/// A text of this length is hidden even inside a word.
const DISTINCTIVE_BYTES_MIN: usize = 12;

/// A shorter text would match too much to be hidden.
const WORD_BYTES_MIN: usize = 4;

/// Parts of the names of variables and options that usually hold a credential.
const CREDENTIAL_NAMES: [&str; 7] = ["PASS", "PW", "SECRET", "TOKEN", "KEY", "AUTH", "CREDENTIAL"];

/// Replaces them in the messages of a status. A short number or lower-case word, such as `8080` or `postgres`, is an ordinary part of
/// a message, unless it is a program or a credential.
pub(super) fn conceal(spec: &ServiceSpec, observed: &mut Observed) {
    let has_messages = !observed.message.is_empty()
        || observed
            .containers
            .iter()
            .any(|container| !container.message.is_empty());
    if spec.confidential.is_empty() || !has_messages {
        return;
    }
    let mut sensitive: Vec<&str> = Vec::new();
    for container in spec.template.all() {
        sensitive.extend(programs(container).into_iter().map(String::as_str));
        for variable in container.spec.environment.iter() {
            if let EnvValue::Text(text) = &variable.value
                && is_credential(&variable.name)
            {
                sensitive.push(text);
            }
        }
    }
    let mut texts: Vec<&str> = spec.confidential.iter().map(String::as_str).collect();
    texts.retain(|text| text.len() >= DISTINCTIVE_BYTES_MIN || !is_ordinary(text) || sensitive.contains(text));
    let options = spec.confidential.iter().filter_map(|text| text.split_once('='));
    texts.extend(options.filter(|(name, _)| is_credential(name)).map(|(_, value)| value));
    texts.retain(|text| text.len() >= WORD_BYTES_MIN);
    // One text may contain another.
    texts.sort_by_key(|text| Reverse(text.len()));
    let hide = |message: &mut Text| {
        for text in &texts {
            if message.contains(*text) {
                *message = replace(message, text).into();
            }
        }
    };
    hide(&mut observed.message);
    if !observed.containers.is_empty() {
        for container in observed.containers.iter_mut() {
            hide(&mut container.message);
        }
    }
}

/// Returns another message about a replica, such as a warning, without the confidential texts of its spec.
#[must_use]
pub fn concealed_message(spec: &ServiceSpec, message: &str) -> Text {
    let mut observed = Observed {
        message: message.into(),
        ..Observed::default()
    };
    conceal(spec, &mut observed);
    observed.message
}

fn is_ordinary(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_lowercase()) || text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_credential(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    CREDENTIAL_NAMES.iter().any(|part| name.contains(part))
}

/// Hides `text`, and a short one only where it is a whole word.
fn replace(message: &str, text: &str) -> String {
    let mut result = String::new();
    let mut copied = 0;
    for (start, _) in message.match_indices(text) {
        let end = start + text.len();
        let is_inside_word =
            message[..start].ends_with(char::is_alphanumeric) || message[end..].starts_with(char::is_alphanumeric);
        if text.len() >= DISTINCTIVE_BYTES_MIN || !is_inside_word {
            result.extend([&message[copied..start], HIDDEN]);
            copied = end;
        }
    }
    result + &message[copied..]
}

/// Returns the first word of each command of a container.
fn programs(container: &Container) -> Vec<&String> {
    let spec = &container.spec;
    let mut commands: Vec<&Vec<String>> = spec.entrypoint.iter().chain(&spec.command).collect();
    if let Some(HealthTest::Exec(words)) = spec.healthcheck.as_ref().map(|check| &check.test) {
        commands.push(words);
    }
    for (_, probe) in container.probes.iter() {
        if let ProbeAction::Exec(words) = &probe.action {
            commands.push(words);
        }
    }
    for hook in container.hooks.post_start.iter().chain(&container.hooks.pre_stop) {
        if let Hook::Exec(exec) = hook {
            commands.push(&exec.command);
        }
    }
    commands.into_iter().filter_map(|words| words.first()).collect()
}

#[cfg(test)]
mod tests {
    use gantry_model::spec::ContainerSpec;

    use super::*;

    #[test]
    fn values_are_hidden_but_ordinary_words_are_not() {
        let words = ["run", "postgres", "8080", "db://app:x@db", "hunter2", "--pass=sesame"].map(String::from);
        let mut container = ContainerSpec {
            entrypoint: Some(vec!["migrate".to_string()]),
            command: Some(words.to_vec()),
            ..ContainerSpec::default()
        };
        let environment = &mut container.environment;
        environment.insert("DB_PASSWORD".to_string(), Some("swordfish".to_string()));
        let mut spec = ServiceSpec {
            template: container.into(),
            ..ServiceSpec::default()
        };
        let others = ["migrate", "swordfish"].map(String::from);
        spec.mark_confidential(&words.into_iter().chain(others).collect());
        for (message, expected) in [
            ("exec migrate: not migrated", "exec <hidden>: not migrated"),
            ("postgres on 8080 did not run", "postgres on 8080 did not run"),
            ("url=xdb://app:x@db", "url=x<hidden>"),
            ("'hunter2' sesame swordfish", "'<hidden>' <hidden> <hidden>"),
        ] {
            let mut observed = Observed {
                message: message.into(),
                ..Observed::default()
            };
            conceal(&spec, &mut observed);
            assert_eq!(observed.message.as_str(), expected);
        }
    }
}
