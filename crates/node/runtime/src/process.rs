//! Plans a container's process: command, environment, user, limits and privileges.

use std::path::PathBuf;

use gantry_model::ApiError;
use gantry_model::spec::{ContainerSpec, Environment, Ulimit};
use gantry_shim::plan::{CapabilitySets, ProcessPlan, UserPlan};

use crate::{ImageDefaults, LaunchInput, apparmor, capability, seccomp};

/// `RLIM_INFINITY`.
const UNLIMITED: u64 = u64::MAX;

pub(crate) fn plan(input: &LaunchInput<'_>) -> Result<ProcessPlan, ApiError> {
    let container = input.container;
    let image = input.image;
    let (user, group) = user(container, image);
    let capabilities = if container.privileged {
        capability::ALL
    } else {
        capability::resolve(&container.cap_add, &container.cap_drop)?
    };
    let filter = if container.privileged || container.seccomp_unconfined {
        None
    } else {
        Some(seccomp::plan(container.seccomp_profile.as_deref(), capabilities)?)
    };
    Ok(ProcessPlan {
        args: command(container, image)?,
        env: environment(&image.env, &container.environment),
        cwd: working_dir(container, image)?,
        add_default_env: true,
        user: UserPlan::Named {
            adds_memberships: input.options.adds_image_groups.unwrap_or(group.is_none()),
            user,
            group,
            group_add: container.group_add.to_vec(),
        },
        umask: None,
        capabilities: CapabilitySets::uniform(capabilities),
        no_new_privileges: container.no_new_privileges,
        seccomp: filter,
        apparmor: apparmor::profile(container)?,
        rlimits: container
            .ulimits
            .iter()
            .map(|(name, limit)| rlimit(name, *limit))
            .collect::<Result<_, _>>()?,
        oom_score_adj: Some(container.oom_score_adj.unwrap_or(0)),
        scheduler: None,
        io_priority: None,
        personality: None,
        tty: container.tty,
        console_size: input.options.console_size,
        stdin: container.stdin_open,
        passed_fds: 0,
        console_socket: None,
    })
}

/// Builds the command line. The image's command is used only with the image's own entrypoint.
fn command(container: &ContainerSpec, image: &ImageDefaults) -> Result<Vec<String>, ApiError> {
    let (entrypoint, default) = match &container.entrypoint {
        Some(entrypoint) => (entrypoint, &[][..]),
        None => (&image.entrypoint, &image.cmd[..]),
    };
    let rest = container.command.as_deref().unwrap_or(default);
    let args: Vec<String> = entrypoint.iter().chain(rest).cloned().collect();
    if args.is_empty() {
        let error = ApiError::invalid("", "no command specified in the image or the spec");
        return Err(error.hint("set `command` or `entrypoint`"));
    }
    Ok(args)
}

/// Returns the image's variables in order, with the spec's overrides and removals applied, followed by the spec's
/// additional variables. The caller has resolved those that are not text.
fn environment(image: &[String], spec: &Environment) -> Vec<String> {
    let name_of = |variable: &str| variable.split('=').next().unwrap_or_default().to_string();
    let mut variables = Vec::new();
    for variable in image {
        let name = name_of(variable);
        match spec.get(&name) {
            None => variables.push(variable.clone()),
            Some(value) => variables.extend(value.text().map(|text| format!("{name}={text}"))),
        }
    }
    let is_new = |name: &str| !image.iter().any(|variable| name_of(variable) == name);
    let additional = spec.literals().filter(|(name, _)| is_new(name));
    variables.extend(additional.map(|(name, value)| format!("{name}={value}")));
    variables
}

pub(crate) fn user(container: &ContainerSpec, image: &ImageDefaults) -> (String, Option<String>) {
    match &container.user {
        Some(user) => (user.user.clone(), user.group.clone()),
        None => split_user(&image.user),
    }
}

/// Splits `user[:group]`.
pub(crate) fn split_user(text: &str) -> (String, Option<String>) {
    match text.split_once(':') {
        Some((user, group)) => (user.to_string(), (!group.is_empty()).then(|| group.to_string())),
        None => (text.to_string(), None),
    }
}

fn working_dir(container: &ContainerSpec, image: &ImageDefaults) -> Result<PathBuf, ApiError> {
    let dir = container.working_dir.as_deref().unwrap_or(&image.working_dir);
    match dir {
        "" => Ok(PathBuf::from("/")),
        dir if dir.starts_with('/') => Ok(PathBuf::from(dir)),
        dir => {
            let error = ApiError::invalid(
                "",
                format!("invalid working directory '{dir}': expected an absolute path"),
            );
            Err(error.hint("start the path with /"))
        }
    }
}

/// Names by number (`asm-generic/resource.h`).
const RLIMITS: [&str; 16] = [
    "cpu",
    "fsize",
    "data",
    "stack",
    "core",
    "rss",
    "nproc",
    "nofile",
    "memlock",
    "as",
    "locks",
    "sigpending",
    "msgqueue",
    "nice",
    "rtprio",
    "rttime",
];

/// Returns the number of a resource limit such as `nofile`.
#[must_use]
pub fn rlimit_number(name: &str) -> Option<u32> {
    (0..)
        .zip(RLIMITS)
        .find_map(|(number, known)| (known == name).then_some(number))
}

fn rlimit(name: &str, limit: Ulimit) -> Result<(u32, u64, u64), ApiError> {
    let number = rlimit_number(name).ok_or_else(|| {
        let names = RLIMITS.join(", ");
        ApiError::invalid("", format!("unknown ulimit '{name}'")).hint(format!("use one of {names}"))
    })?;
    let value = |value: i64| u64::try_from(value).unwrap_or(UNLIMITED);
    let soft = value(limit.soft);
    let hard = value(limit.hard);
    if soft > hard {
        let error = ApiError::invalid("", format!("ulimit {name} has a soft limit above its hard limit"));
        return Err(error.hint("lower `soft` or raise `hard`"));
    }
    Ok((number, soft, hard))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_string()).collect()
    }

    #[test]
    fn commands_combine_as_in_docker() {
        let image = ImageDefaults {
            entrypoint: texts(&["/e"]),
            cmd: texts(&["c"]),
            ..ImageDefaults::default()
        };
        let check = |entrypoint: Option<&[&str]>, cmd: Option<&[&str]>, expected: &[&str]| {
            let container = ContainerSpec {
                entrypoint: entrypoint.map(texts),
                command: cmd.map(texts),
                ..ContainerSpec::default()
            };
            assert_eq!(command(&container, &image), Ok(texts(expected)));
        };
        check(None, None, &["/e", "c"]);
        check(None, Some(&["x"]), &["/e", "x"]);
        check(Some(&["/n"]), None, &["/n"]);
        check(Some(&[]), Some(&["x"]), &["x"]);
        let nothing = command(&ContainerSpec::default(), &ImageDefaults::default());
        assert!(nothing.is_err_and(|error| error.reason.contains("command")));
    }

    #[test]
    fn the_spec_changes_adds_and_removes_variables() {
        let spec = [("B", Some("2")), ("C", None), ("D", Some(""))];
        let spec = Environment::from(spec.map(|(name, value)| (name.to_string(), value.map(str::to_string))));
        assert_eq!(
            environment(&texts(&["A=1", "B=1", "C=1"]), &spec),
            texts(&["A=1", "B=2", "D="])
        );
    }

    #[test]
    fn limits_are_checked() {
        assert_eq!(rlimit("nofile", Ulimit { soft: 10, hard: -1 }), Ok((7, 10, u64::MAX)));
        assert!(rlimit("files", Ulimit { soft: 1, hard: 1 }).is_err());
        assert!(rlimit("nofile", Ulimit { soft: -1, hard: 1 }).is_err());
    }
}
