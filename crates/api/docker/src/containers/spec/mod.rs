//! Converts the body of `POST /containers/create` into a spec. This module is pure.
//!
//! **Invariant:** every field is carried out, refused if ignoring it would weaken isolation or lose data, or else causes a warning.

mod mounts;
pub(super) mod network;
pub(super) mod resources;

use std::collections::BTreeMap;

use gantry_model::DurationMs;
use gantry_model::container::{PullPolicy, RunSpec};
use gantry_model::limits::DURATION_MAX;
use gantry_model::spec::{ContainerSpec, DeviceSpec, EnvVar, HealthCheck, HealthTest, Ulimit};
use gantry_proto::api::CreateVolumeRequest;
use serde_json::{Map, Value, json};

use super::fields::{self, Fields, Warnings};
use crate::error::{Error, Result};
use crate::options;
use crate::render::{MASKED_PATHS, READ_ONLY_PATHS};

/// What a request creates.
#[derive(Debug)]
pub(super) struct Creation {
    pub(super) spec: RunSpec,
    /// The volumes that have labels or options.
    pub(super) volumes: Vec<CreateVolumeRequest>,
    /// Whether the image's command applies although its entrypoint does not, which a spec cannot express.
    pub(super) needs_image_command: bool,
    pub(super) warnings: Vec<String>,
}

pub(super) fn convert(body: Map<String, Value>) -> Result<Creation> {
    let warnings = Warnings::default();
    let docker_config = Some(to_store(body.clone()));
    let mut creation = {
        let mut config = Fields::new(body, &warnings);
        let mut host = config.object("HostConfig")?;
        let mut creation = process(&mut config)?;
        let spec = &mut creation.spec;
        spec.docker_config = docker_config;
        life_cycle(&mut host, spec)?;
        isolation(&mut host, spec)?;
        devices(&mut host, &mut spec.container)?;
        log(&mut host, &mut spec.container)?;
        spec.resources = resources::limits(&mut host)?;
        network::apply(&mut config, &mut host, spec)?;
        creation.volumes = mounts::apply(&mut config, &mut host, spec)?;
        creation
    };
    creation.warnings = warnings.into_inner();
    Ok(creation)
}

/// Returns the document that [`crate::render`] reads, without the large fields that the spec has unchanged.
fn to_store(mut config: Map<String, Value>) -> String {
    let host = fields::remove(&mut config, "HostConfig");
    let networking = fields::remove(&mut config, "NetworkingConfig");
    for name in ["Image", "Env", "Labels", "Cmd", "Entrypoint"] {
        fields::remove(&mut config, name);
    }
    json!({ "Config": config, "HostConfig": host, "NetworkingConfig": networking }).to_string()
}

/// Converts seconds to wait for a container to stop. A negative number means forever.
pub(super) fn grace(seconds: i64) -> DurationMs {
    u64::try_from(seconds).map_or(DURATION_MAX, |seconds| {
        DurationMs(seconds.saturating_mul(1000)).min(DURATION_MAX)
    })
}

fn process(config: &mut Fields<'_>) -> Result<Creation> {
    let image = config.optional("Image")?;
    let image = image
        .ok_or_else(|| Error::invalid("config cannot be empty in order to create a container: Image is missing"))?;
    let command: Option<Vec<String>> = config.optional("Cmd")?;
    let entrypoint: Option<Vec<String>> = config.take("Entrypoint")?;
    let needs_image_command = command.is_none() && entrypoint.as_ref().is_some_and(Vec::is_empty);
    let user: Option<String> = config.optional("User")?;
    let variables: Vec<String> = config.take("Env")?;
    let variables = variables.iter().map(|text| {
        let (name, value) = text
            .split_once('=')
            .map_or((text.as_str(), None), |(name, value)| (name, Some(value)));
        EnvVar {
            name: name.to_string(),
            value: value.map(str::to_string).into(),
        }
    });
    let container = ContainerSpec {
        image,
        command,
        entrypoint: entrypoint.map(|words| if words == [""] { Vec::new() } else { words }),
        environment: variables.collect(),
        user: user.as_deref().map(options::user).transpose()?.map(Box::new),
        working_dir: config.optional("WorkingDir")?,
        hostname: config.optional("Hostname")?,
        domainname: config.optional("Domainname")?,
        tty: config.take("Tty")?,
        stdin_open: config.take("OpenStdin")?,
        labels: config.take("Labels")?,
        stop_signal: config.optional("StopSignal")?,
        stop_grace_period: config.take::<Option<i64>>("StopTimeout")?.map(grace),
        healthcheck: health_check(&mut config.object("Healthcheck")?)?.map(Box::new),
        ..ContainerSpec::default()
    };
    config.skip(&["AttachStdin", "AttachStdout", "AttachStderr", "ArgsEscaped", "OnBuild"]);
    Ok(Creation {
        spec: RunSpec {
            stdin_once: config.take("StdinOnce")?,
            // Clients pull the image themselves.
            pull: PullPolicy::Never,
            ..RunSpec::new(container)
        },
        volumes: Vec::new(),
        needs_image_command,
        warnings: Vec::new(),
    })
}

fn health_check(fields: &mut Fields<'_>) -> Result<Option<HealthCheck>> {
    let test: Vec<String> = fields.take("Test")?;
    let mut check = match test.split_first().map(|(kind, rest)| (kind.as_str(), rest)) {
        None | Some(("", [])) => HealthCheck::inherit_from_image(),
        Some(("NONE", _)) => HealthCheck::with_defaults(HealthTest::Disabled),
        Some(("CMD", words)) => HealthCheck::with_defaults(HealthTest::Exec(words.to_vec())),
        Some(("CMD-SHELL", words)) => {
            // Further words are the shell's positional parameters in Docker, and not a part of the command.
            if words.len() > 1 {
                fields.warn("Test", "only the first argument of CMD-SHELL is run");
            }
            HealthCheck::with_defaults(HealthTest::Shell(words.first().cloned().unwrap_or_default()))
        }
        Some(_) => {
            fields.warn(
                "Test",
                "starts with neither NONE, CMD nor CMD-SHELL, so there is no health check",
            );
            HealthCheck::with_defaults(HealthTest::Disabled)
        }
    };
    for (name, duration) in [
        ("Interval", &mut check.interval),
        ("Timeout", &mut check.timeout),
        ("StartPeriod", &mut check.start_period),
        ("StartInterval", &mut check.start_interval),
    ] {
        match fields.optional::<u64>(name)?.map(|nanoseconds| nanoseconds / 1_000_000) {
            Some(0) => return Err(fields.invalid(name, "cannot be less than 1ms")),
            Some(milliseconds) => *duration = DurationMs(milliseconds),
            None => {}
        }
    }
    check.retries = fields.optional("Retries")?.unwrap_or(check.retries);
    Ok(Some(check).filter(|check| *check != HealthCheck::inherit_from_image()))
}

fn life_cycle(host: &mut Fields<'_>, spec: &mut RunSpec) -> Result<()> {
    if let Some((restart, unless_stopped)) = resources::restart(host)? {
        spec.restart = restart;
        spec.unless_stopped = unless_stopped;
    }
    spec.auto_remove = host.take("AutoRemove")?;
    spec.container.init = host.take("Init")?;
    if let [rows, columns] = host.take::<Vec<u16>>("ConsoleSize")?[..] {
        spec.terminal_rows = rows;
        spec.terminal_columns = columns;
    }
    host.skip(&["ContainerIDFile"]);
    Ok(())
}

fn isolation(host: &mut Fields<'_>, spec: &mut RunSpec) -> Result<()> {
    let container = &mut spec.container;
    host.refuse(
        "Runtime",
        &["runc", "io.containerd.runc.v2"],
        "only the built-in runtime is available",
    )?;
    host.refuse("Isolation", &["default"], "only applies to Windows")?;
    host.refuse(
        "StorageOpt",
        &[],
        "only the writable layers of a service's replicas can be limited",
    )?;
    let mut modes: [Option<String>; 4] = Default::default();
    for (mode, name) in modes.iter_mut().zip(["PidMode", "IpcMode", "UTSMode", "CgroupnsMode"]) {
        *mode = host.optional(name)?;
    }
    spec.shares_cgroup_v1_namespace = modes[3].is_none();
    options::set_namespaces(container, modes.each_ref().map(Option::as_deref))?;
    if let Some(mode) = host.optional::<String>("UsernsMode")? {
        container.userns = options::userns(&mode)?;
    }
    container.privileged = host.take("Privileged")?;
    container.read_only = host.take("ReadonlyRootfs")?;
    container.cap_add = host.parse_each("CapAdd", |name| Ok::<_, Error>(options::capability(name)))?;
    container.cap_drop = host.parse_each("CapDrop", |name| Ok::<_, Error>(options::capability(name)))?;
    container.group_add = host.take::<Vec<String>>("GroupAdd")?.into();
    container.sysctls = host.take::<BTreeMap<String, String>>("Sysctls")?.into();
    container.shm_size = host.optional("ShmSize")?;
    container.oom_score_adj = host.optional("OomScoreAdj")?;
    let mut ulimits = BTreeMap::new();
    for mut limit in host.objects("Ulimits")? {
        let soft = limit.take("Soft")?;
        let hard = limit.take("Hard")?;
        ulimits.insert(limit.take::<String>("Name")?, Ulimit { soft, hard });
    }
    container.ulimits = ulimits.into();
    for text in host.take::<Vec<String>>("SecurityOpt")? {
        options::security(container, &text)?;
    }
    let masked = restricted_paths(host, "MaskedPaths", MASKED_PATHS)?;
    let read_only = restricted_paths(host, "ReadonlyPaths", READ_ONLY_PATHS)?;
    container.system_paths_unconfined |= (masked, read_only) == (Some(0), Some(0));
    Ok(())
}

/// Checks that the runtime restricts all of the paths in a field, and returns their number.
fn restricted_paths(host: &mut Fields<'_>, name: &str, restricted: &str) -> Result<Option<usize>> {
    let paths: Option<Vec<String>> = host.take(name)?;
    let is_restricted = |path: &String| restricted.split_whitespace().any(|known| known == path);
    match paths.iter().flatten().find(|path| !is_restricted(path)) {
        Some(path) => Err(host.invalid(name, &format!("only the default paths can be restricted, not {path}"))),
        None => Ok(paths.as_ref().map(Vec::len)),
    }
}

fn devices(host: &mut Fields<'_>, container: &mut ContainerSpec) -> Result<()> {
    container.device_cgroup_rules = host.take::<Vec<String>>("DeviceCgroupRules")?.into();
    for mut device in host.objects("Devices")? {
        let source: String = device.take("PathOnHost")?;
        container.devices.push(DeviceSpec {
            target: device.optional("PathInContainer")?.unwrap_or_else(|| source.clone()),
            permissions: device
                .optional("CgroupPermissions")?
                .unwrap_or_else(|| "rwm".to_string()),
            source,
        });
    }
    for mut request in host.objects("DeviceRequests")? {
        let ids: Vec<String> = request.take("DeviceIDs")?;
        let count: i16 = request.take("Count")?;
        let capabilities: Vec<Vec<String>> = request.take("Capabilities")?;
        let driver: String = request.take("Driver")?;
        let is_gpu =
            driver == "nvidia" || (driver.is_empty() && capabilities.concat().iter().any(|name| name == "gpu"));
        container.cdi_devices.extend(match count {
            _ if driver == "cdi" => ids,
            _ if !is_gpu => return Err(request.invalid("Driver", "expected cdi, nvidia, or the capability gpu")),
            _ if !ids.is_empty() => options::gpus(&format!("device={}", ids.join(",")))?,
            ..0 => options::gpus("all")?,
            0 => Vec::new(),
            count => options::gpus(&count.to_string())?,
        });
    }
    Ok(())
}

fn log(host: &mut Fields<'_>, container: &mut ContainerSpec) -> Result<()> {
    let mut config = host.object("LogConfig")?;
    let options: BTreeMap<String, String> = config.take("Config")?;
    let options: Vec<String> = options.iter().map(|(key, value)| format!("{key}={value}")).collect();
    match config.optional::<String>("Type")?.as_deref() {
        Some("none") => config.warn("Type", "none is not supported: the output is stored on the node"),
        driver => container.log = options::log_limits(driver.unwrap_or("json-file"), &options)?.into(),
    }
    Ok(())
}
