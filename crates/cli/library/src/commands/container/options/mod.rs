//! Converts the options of `gantry run` and `gantry create` into a [`RunSpec`]. Names, syntax and defaults follow
//! `docker run`.
//!
//! **Invariant:** invalid values are rejected here, with an error that gives the option, the value, the reason and a
//! hint.

mod environment;
mod health;
mod log;
mod namespaces;
mod ports;
pub mod resources;
mod security;
mod unsupported_flags;
mod volumes;

use std::path::PathBuf;

use clap::Args;
use gantry_docker::options::{link, restart, user};
use gantry_model::container::{PullPolicy, RunSpec};
use gantry_model::spec::{ContainerSpec, RestartCondition};
use gantry_model::{ApiError, DurationMs};

use crate::args::pull_policy;
use crate::unsupported_flags::UnsupportedFlags;
use crate::values::invalid;

// The image and command are a single argument, so that everything after the image goes to the command, even if it looks
// like an option.
#[derive(Debug, Clone, Args)]
pub struct Program {
    /// Image to run, optionally followed by a command and arguments that override the image's
    #[arg(required = true, trailing_var_arg = true, num_args = 1.., value_name = "IMAGE [COMMAND]")]
    program: Vec<String>,
}

impl Program {
    /// Returns the image and the command.
    pub fn parts(&self) -> (&str, &[String]) {
        self.program
            .split_first()
            .map_or(("", &[]), |(image, command)| (image, command))
    }
}

// Container options.
#[derive(Debug, Clone, Default, Args)]
pub struct ContainerOptions {
    /// Assign a name to the container
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Keep stdin open even if not attached
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub tty: bool,
    /// Automatically remove the container when it exits
    #[arg(long)]
    rm: bool,
    /// Restart policy: no, on-failure, on-failure:MAX, always or unless-stopped
    #[arg(long, value_name = "POLICY", default_value = "no")]
    restart: String,
    /// Pull the image before running
    #[arg(long, value_parser = pull_policy(), default_value = "missing")]
    pub pull: PullPolicy,
    /// Set the image platform, such as linux/arm64
    #[arg(long, value_name = "OS/ARCH")]
    platform: Option<String>,
    /// Override the default ENTRYPOINT of the image (empty to clear it)
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    /// Username or UID, with an optional group or GID
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Add additional groups to join
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Container host name
    #[arg(short = 'h', long, value_name = "NAME")]
    hostname: Option<String>,
    /// Container NIS domain name
    #[arg(long, value_name = "NAME")]
    domainname: Option<String>,
    /// Make a running container reachable under another name
    #[arg(long, value_name = "CONTAINER[:ALIAS]")]
    link: Vec<String>,
    /// Run an init inside the container that forwards signals and reaps processes
    #[arg(long)]
    init: bool,
    /// Mount the container's root filesystem as read only
    #[arg(long)]
    read_only: bool,
    /// Signal to stop the container
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Seconds to wait after the stop signal before killing the container
    #[arg(long, value_name = "SECONDS")]
    stop_timeout: Option<u64>,
    #[command(flatten)]
    environment: environment::EnvironmentOptions,
    #[command(flatten)]
    health: health::HealthOptions,
    #[command(flatten)]
    namespaces: namespaces::NamespaceOptions,
    #[command(flatten)]
    ports: ports::PortOptions,
    #[command(flatten)]
    resources: resources::ResourceOptions,
    #[command(flatten)]
    security: security::SecurityOptions,
    #[command(flatten)]
    volumes: volumes::VolumeOptions,
    #[command(flatten)]
    log: log::LogOptions,
    #[command(flatten)]
    unsupported: UnsupportedFlags<unsupported_flags::RunFlags>,
    /// Write the container ID to a file
    #[arg(long, value_name = "FILE")]
    pub cidfile: Option<PathBuf>,
    /// Suppress the pull output
    #[arg(short, long)]
    pub quiet: bool,
}

impl ContainerOptions {
    /// Builds the spec that runs `command` in `image` with these options.
    ///
    /// # Errors
    /// Fails if an option has an invalid value. The error names the option.
    pub fn spec(&self, image: &str, command: &[String]) -> Result<RunSpec, ApiError> {
        self.unsupported.check()?;
        let mut container = ContainerSpec {
            image: image.to_string(),
            command: (!command.is_empty()).then(|| command.to_vec()),
            entrypoint: self.entrypoint.as_ref().map(|program| words(program)),
            user: self.user.as_deref().map(user).transpose()?.map(Box::new),
            group_add: self.group_add.clone().into(),
            working_dir: self.workdir.as_deref().map(working_dir).transpose()?,
            hostname: self.hostname.clone(),
            domainname: self.domainname.clone(),
            init: self.init,
            read_only: self.read_only,
            tty: self.tty,
            stdin_open: self.interactive,
            stop_signal: self.stop_signal.clone(),
            stop_grace_period: self.stop_timeout.map(DurationMs::secs),
            ..ContainerSpec::default()
        };
        self.environment.apply(&mut container)?;
        self.health.apply(&mut container)?;
        self.security.apply(&mut container)?;
        self.volumes.apply(&mut container)?;
        self.log.apply(&mut container)?;
        let network = self.namespaces.apply(&mut container)?;
        let resources = self.resources.apply(&mut container)?;
        let (restart, unless_stopped) = restart(&self.restart)?;
        if self.rm && restart.condition != RestartCondition::None {
            let reason = "conflicts with --rm: a removed container cannot be restarted";
            return Err(
                ApiError::invalid(format!("--restart {}", self.restart), reason).hint("remove one of the two options")
            );
        }
        Ok(RunSpec {
            name: self.name.clone(),
            resources,
            restart,
            unless_stopped,
            volumes_from: self.volumes.volumes_from()?,
            network,
            ports: self.ports.specs()?,
            publish_all: self.ports.publish_all(),
            auto_remove: self.rm,
            pull: self.pull,
            platform: self.platform.clone(),
            exposed_ports: self.ports.exposed()?,
            links: self.link.iter().map(|text| link(text)).collect(),
            ..RunSpec::new(container)
        })
    }
}

/// An empty program clears the image's entrypoint.
fn words(program: &str) -> Vec<String> {
    if program.is_empty() {
        Vec::new()
    } else {
        vec![program.to_string()]
    }
}

fn working_dir(text: &str) -> Result<String, ApiError> {
    if text.starts_with('/') {
        return Ok(text.to_string());
    }
    Err(invalid(
        "--workdir",
        text,
        "must be an absolute path",
        "start the path with /",
    ))
}

#[cfg(test)]
mod tests {
    use gantry_model::ErrorCode;

    use clap::Parser;
    use gantry_model::ByteSize;
    use gantry_model::container::NetworkMode;
    use gantry_model::spec::MountKind;

    use super::*;

    #[derive(Debug, Parser)]
    #[command(disable_help_flag = true)]
    struct Line {
        #[command(flatten)]
        options: ContainerOptions,
        #[command(flatten)]
        program: Program,
    }

    fn spec(line: &str) -> Result<RunSpec, ApiError> {
        let words = std::iter::once("run").chain(line.split_whitespace());
        let line = Line::try_parse_from(words).expect("arguments parse");
        let (image, command) = line.program.parts();
        line.options.spec(image, command)
    }

    #[test]
    fn defaults_match_docker() {
        let spec = spec("busybox true -x").expect("valid");
        assert_eq!(spec.container.command, Some(vec!["true".to_string(), "-x".to_string()]));
        assert_eq!(spec.restart.condition, RestartCondition::None);
        assert_eq!((spec.network, spec.pull), (NetworkMode::default(), PullPolicy::Missing));
        assert!(!spec.auto_remove && !spec.container.tty && spec.container.mounts.is_empty());
    }

    #[test]
    fn arguments_after_the_image_go_to_the_command() {
        for command in ["-c x", "--version", "-d --rm -m http.server", "-- -x", "--name y -h"] {
            let spec = spec(&format!("--name one python {command}")).expect("valid");
            let words: Vec<String> = command.split(' ').map(str::to_string).collect();
            assert_eq!(
                (spec.name.as_deref(), spec.container.command),
                (Some("one"), Some(words))
            );
        }
        assert!(Line::try_parse_from(["run", "--no-such-option", "busybox"]).is_err());
        assert!(Line::try_parse_from(["run"]).is_err());
    }

    #[test]
    fn restart_policies_match_docker() {
        let read = |text: &str| restart(text).map(|(policy, unless)| (policy.condition, policy.max_attempts, unless));
        assert_eq!(read("no"), Ok((RestartCondition::None, None, false)));
        assert_eq!(read("always"), Ok((RestartCondition::Any, None, false)));
        assert_eq!(read("unless-stopped"), Ok((RestartCondition::Any, None, true)));
        assert_eq!(read("on-failure:3"), Ok((RestartCondition::OnFailure, Some(3), false)));
        assert_eq!(read("on-failure:0"), Ok((RestartCondition::OnFailure, None, false)));
        for invalid in ["", "sometimes", "on-failure:x", "always:3"] {
            assert!(read(invalid).is_err(), "{invalid}");
        }
        assert!(spec("--rm --restart always busybox").is_err());
    }

    #[test]
    fn errors_name_the_option_and_value() {
        for (line, object) in [
            ("--user : busybox", "--user :"),
            ("--workdir tmp busybox", "--workdir tmp"),
            ("--memory 1x busybox", "--memory 1x"),
            ("--memory 1m busybox", "--memory 1m"),
            ("--cpus nan busybox", "--cpus nan"),
            ("-v a:b:c:d busybox", "--volume a:b:c:d"),
            ("-v data:relative busybox", "--volume data:relative"),
            ("--mount type=bind,source=/a busybox", "--mount type=bind,source=/a"),
            ("-p 99999:80 busybox", "--publish 99999:80"),
            ("--security-opt nothing busybox", "--security-opt nothing"),
            ("--pid yours busybox", "--pid yours"),
            ("--add-host name busybox", "--add-host name"),
            ("--health-interval 5 busybox", "--health-interval 5"),
            ("--ulimit nofile busybox", "--ulimit nofile"),
            ("--device /dev/null:/x:q busybox", "--device /dev/null:/x:q"),
            ("--gpus maybe busybox", "--gpus maybe"),
            ("--tmpfs /run:exce busybox", "--tmpfs /run:exce"),
            ("--log-driver splunk busybox", "--log-driver splunk"),
            ("--log-opt max-size=x busybox", "--log-opt max-size=x"),
            ("--volumes-from=db:rx busybox", "--volumes-from db:rx"),
            ("--disable-content-trust=false busybox", "--disable-content-trust"),
            ("--runtime kata busybox", "--runtime"),
        ] {
            let error = spec(line).expect_err(line);
            assert_eq!(
                (error.object.as_str(), error.code),
                (object, ErrorCode::Invalid),
                "{error}"
            );
            assert!(!error.hint.is_empty(), "{error}");
        }
        let defaults = "--disable-content-trust --runtime runc --volume-driver local busybox";
        assert!(spec(defaults).is_ok(), "default values are accepted");
    }

    #[test]
    fn container_may_join_several_networks() {
        let network = |line: &str| spec(line).map(|spec| spec.network);
        let names = |mode: &NetworkMode| -> Vec<String> {
            let joined = mode
                .memberships()
                .iter()
                .map(|joined| format!("{}{:?}", joined.network, joined.aliases));
            joined.collect()
        };
        let item = network("--network back --network name=front,alias=www --network-alias db busybox").expect("valid");
        assert_eq!(names(&item), [r#"back["db"]"#, r#"front["www"]"#]);
        assert_eq!(network("--network none busybox"), Ok(NetworkMode::Own(Vec::new())));
        assert_eq!(network("--network default busybox"), Ok(NetworkMode::default()));
        assert_eq!(network("--network name=host busybox"), Ok(NetworkMode::Host));
        for invalid in [
            "--network a --network host busybox",
            "--network a --network a busybox",
            "--network container:x --network a busybox",
            "--network a:b busybox",
            "--network-alias db busybox",
        ] {
            assert!(network(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn log_options_match_docker() {
        let limits = |line: &str| spec(line).map(|spec| (spec.container.log.size_max, spec.container.log.files_max));
        let options =
            "--log-driver json-file --log-opt max-size=1m --log-opt max-file=2 --log-opt compress=true busybox";
        assert_eq!(limits(options), Ok((Some(ByteSize::mib(1)), Some(2))));
        assert_eq!(limits("busybox"), Ok((None, None)));
    }

    #[test]
    fn short_hostname_flag_matches_docker() {
        let spec = spec("-h box busybox").expect("valid");
        assert_eq!(spec.container.hostname.as_deref(), Some("box"));
    }

    #[test]
    fn parses_bind_named_and_anonymous_volumes() {
        let spec = spec("-v /etc:/host/etc:ro,rslave -v data:/data:nocopy -v /anonymous busybox").expect("valid");
        let kinds: Vec<_> = spec
            .container
            .mounts
            .iter()
            .map(|mount| (mount.target.as_str(), mount.read_only))
            .collect();
        assert_eq!(kinds, [("/host/etc", true), ("/data", false), ("/anonymous", false)]);
        assert!(matches!(
            &spec.container.mounts[0].kind,
            MountKind::Bind {
                create_host_path: true,
                ..
            }
        ));
        let MountKind::Volume { node_name, no_copy, .. } = &spec.container.mounts[1].kind else {
            panic!("a volume")
        };
        assert_eq!((node_name.as_deref(), *no_copy), (Some("data"), true));
        assert!(matches!(
            &spec.container.mounts[2].kind,
            MountKind::Volume { node_name: None, .. }
        ));
    }
}
