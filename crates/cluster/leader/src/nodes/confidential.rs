//! Removes the confidential texts of a spec from the messages of its replicas, which every viewer can read.

use std::cmp::Reverse;

use gantry_model::Text;
use gantry_model::phase::Observed;
use gantry_model::spec::{Container, HIDDEN, HealthTest, Hook, ProbeAction, ServiceSpec};

/// A shorter text may be an ordinary word of a message, such as `postgres` or `8080`.
const DISTINCTIVE_BYTES_MIN: usize = 12;

/// Likewise for the name of a program, which the error of a failed start always quotes.
const PROGRAM_BYTES_MIN: usize = 4;

/// Replaces them in the messages of a status.
pub(super) fn conceal(spec: &ServiceSpec, observed: &mut Observed) {
    let is_program = |text: &String| spec.template.all().flat_map(programs).any(|program| program == text);
    let mut texts: Vec<&String> = spec.confidential.iter().collect();
    texts.retain(|text| text.len() >= DISTINCTIVE_BYTES_MIN || (text.len() >= PROGRAM_BYTES_MIN && is_program(text)));
    // One text may contain another.
    texts.sort_by_key(|text| Reverse(text.len()));
    let hide = |message: &mut Text| {
        for text in &texts {
            if message.contains(text.as_str()) {
                *message = message.replace(text.as_str(), HIDDEN).into();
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
    fn programs_and_long_values_are_hidden_but_ordinary_words_are_not() {
        let words = ["PW=s3", "postgres", "db://app:hunter2@db"].map(String::from);
        let container = ContainerSpec {
            command: Some(words.to_vec()),
            ..ContainerSpec::default()
        };
        let mut spec = ServiceSpec {
            template: container.into(),
            ..ServiceSpec::default()
        };
        spec.mark_confidential(&words.into());
        let mut observed = Observed {
            message: "exec PW=s3: postgres at db://app:hunter2@db".into(),
            ..Observed::default()
        };
        conceal(&spec, &mut observed);
        assert_eq!(observed.message.as_str(), "exec <hidden>: postgres at <hidden>");
    }
}
