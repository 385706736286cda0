//! Removes the confidential texts of a spec from the messages of its replicas, which every viewer can read.

use std::collections::BTreeSet;
use std::ops::Range;

use gantry_model::Text;
use gantry_model::limits::{CONTAINER_MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX, truncate};
use gantry_model::phase::Observed;
use gantry_model::spec::{Container, EnvValue, HIDDEN, HealthTest, Hook, ProbeAction, ServiceSpec};

/// A text of this length is hidden even inside a word.
const DISTINCTIVE_BYTES_MIN: usize = 12;

/// A shorter text would match too much to be hidden.
const WORD_BYTES_MIN: usize = 4;

/// The search steps that a message may take per byte. Only texts that repeat themselves need more, and the rest is then hidden.
const STEPS_PER_BYTE: usize = 16;

/// Parts of the names of variables and options that usually hold a credential.
const CREDENTIAL_NAMES: [&str; 7] = ["PASS", "PW", "SECRET", "TOKEN", "KEY", "AUTH", "CREDENTIAL"];

/// Replaces them in the messages of a status. A short number or lower-case word, such as `8080` or `postgres`, is an ordinary part of
/// a message, unless it is a program or a credential.
pub(super) fn conceal(spec: &ServiceSpec, observed: &mut Observed) {
    let has_messages = !observed.message.is_empty()
        || observed
            .containers
            .iter()
            .any(|container| !container.message.is_empty() || container.member.is_some());
    if spec.confidential.is_empty() || !has_messages {
        return;
    }
    let mut sensitive: BTreeSet<&str> = BTreeSet::new();
    for container in spec.template.all() {
        sensitive.extend(programs(container).into_iter().map(String::as_str));
        for variable in container.spec.environment.iter() {
            if let EnvValue::Text(text) = &variable.value
                && is_credential(&variable.name)
            {
                sensitive.insert(text);
            }
        }
    }
    let mut texts: Vec<&str> = spec.confidential.iter().map(String::as_str).collect();
    texts.retain(|text| text.len() >= DISTINCTIVE_BYTES_MIN || !is_ordinary(text) || sensitive.contains(text));
    let options = spec.confidential.iter().filter_map(|text| text.split_once('='));
    for (name, value) in options {
        if value.len() >= DISTINCTIVE_BYTES_MIN || !is_ordinary(value) || is_credential(name) {
            texts.push(value);
        }
    }
    texts.retain(|text| text.len() >= WORD_BYTES_MIN);
    texts.sort_unstable();
    observed.message = hide(&observed.message, &texts, MESSAGE_BYTES_MAX).into();
    if !observed.containers.is_empty() {
        for container in observed.containers.iter_mut() {
            container.message = hide(&container.message, &texts, CONTAINER_MESSAGE_BYTES_MAX).into();
            for text in container.member.iter_mut().flat_map(|status| status.texts_mut()) {
                *text = hide(text, &texts, CONTAINER_MESSAGE_BYTES_MAX).into();
            }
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

/// Returns the first `bytes_max` bytes of a message without the sorted `texts`. Only the original is searched, and overlapping
/// matches share one replacement, so the length at most doubles, apart from the last replacement.
fn hide(message: &str, texts: &[&str], bytes_max: usize) -> String {
    let kept = truncate(message, bytes_max);
    let mut steps_left = STEPS_PER_BYTE * kept.len();
    let mut result = String::new();
    let mut hidden_until = 0;
    for (start, character) in kept.char_indices() {
        let end = match_end(message, start..kept.len(), texts, &mut steps_left);
        if start >= hidden_until {
            match end {
                Some(_) => result.push_str(HIDDEN),
                None => result.push(character),
            }
        }
        hidden_until = hidden_until.max(end.unwrap_or(0));
    }
    result
}

/// Returns the end of the longest of the sorted `texts` at the start of `range`. A short text must be a whole word. The beginning
/// of a text is enough where the message is cut: by `range`, or by an agent, which leaves an ellipsis.
fn match_end(message: &str, range: Range<usize>, mut texts: &[&str], steps_left: &mut usize) -> Option<usize> {
    let starts_word = !message[..range.start].ends_with(char::is_alphanumeric);
    let mut longest = None;
    for (index, byte) in message.as_bytes()[range.clone()].iter().enumerate() {
        if *steps_left == 0 {
            return Some(range.end);
        }
        *steps_left -= 1;
        texts = &texts[texts.partition_point(|text| text.as_bytes().get(index) < Some(byte))..];
        texts = &texts[..texts.partition_point(|text| text.as_bytes().get(index) == Some(byte))];
        let Some(shortest) = texts.first() else { return longest };
        let length = index + 1;
        let end = range.start + length;
        let Some(after) = message.get(end..) else { continue };
        let is_word = starts_word && !after.starts_with(char::is_alphanumeric);
        let is_whole = shortest.len() == length && (is_word || length >= DISTINCTIVE_BYTES_MIN);
        let is_cut = (end == range.end && !after.is_empty()) || (length >= WORD_BYTES_MIN && after.starts_with('…'));
        if is_whole || is_cut {
            longest = Some(end);
        }
    }
    longest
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

    #[test]
    fn only_the_original_is_searched() {
        assert_eq!(hide("a sesame", &["hidden", "sesame"], 99), "a <hidden>");
        assert_eq!(hide("one-two-six é", &["one-two", "two-six"], 99), "<hidden> é");
    }

    #[test]
    fn a_cut_reveals_no_prefix() {
        assert_eq!(hide("a sesame b", &["sesame"], 5), "a <hidden>");
        assert_eq!(hide("a sesam…", &["sesame"], 99), "a <hidden>…");
        assert_eq!(hide("a sesam", &["sesame"], 99), "a sesam");
    }

    #[test]
    fn an_expensive_search_hides_the_rest() {
        let message = "a".repeat(100);
        let text = format!("{message}b");
        assert!(hide(&message, &[text.as_str()], 100).ends_with(HIDDEN));
    }

    #[test]
    fn the_value_of_a_variable_is_hidden_alone() {
        let spec = ServiceSpec {
            confidential: vec!["LOGIN=hunter2".to_string(), "PORT=8080".to_string()].into(),
            ..ServiceSpec::default()
        };
        assert_eq!(concealed_message(&spec, "hunter2 on 8080").as_str(), "<hidden> on 8080");
    }
}
