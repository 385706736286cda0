//! The options of `docker service create`, each translated to its Compose key.
//!
//! Out of scope: the syntax and range of values, which the Compose loader checks.

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use serde_json::{Value, json};

use self::Form::{Flag, List, Pairs, Text};
use crate::value_error::ValueError;
use crate::values::split_fields;

/// How the values of an option become the value of a key.
#[derive(Clone, Copy)]
enum Form {
    /// `true`.
    Flag,
    /// The last value.
    Text(&'static str),
    /// A list with one converted item per value.
    List(&'static str, fn(&str) -> Result<Value, ValueError>),
    /// A mapping with one entry per `KEY=VALUE`, whose value is converted.
    Pairs(fn(&str) -> Value),
}

/// The long name, the short name, the path of the Compose key, the form and the help of an option.
type Row = (&'static str, Option<char>, &'static str, Form, &'static str);

#[rustfmt::skip]
const OPTIONS: &[Row] = &[
    ("cap-add", None, "cap_add", List("CAPABILITY", text), "Add a Linux capability"),
    ("cap-drop", None, "cap_drop", List("CAPABILITY", text), "Drop a Linux capability"),
    ("config", None, "configs", List("CONFIG", data), "Mount a config: NAME, or source=NAME,target=PATH,uid=,gid=,mode="),
    ("constraint", None, "deploy.placement.constraints", List("CONSTRAINT", text), "Add a placement constraint"),
    ("container-label", None, "labels", List("KEY=VALUE", text), "Set a label on the containers"),
    ("dns", None, "dns", List("ADDRESS", text), "Add a DNS server"),
    ("dns-option", None, "dns_opt", List("OPTION", text), "Add a DNS option"),
    ("dns-search", None, "dns_search", List("DOMAIN", text), "Add a DNS search domain"),
    ("endpoint-mode", None, "deploy.endpoint_mode", Text("MODE"), "Endpoint mode: vip or dnsrr"),
    ("entrypoint", None, "entrypoint", Text("COMMAND"), "Override the entrypoint of the image"),
    ("generic-resource", None, "deploy.resources.reservations.generic_resources", List("KIND=COUNT", generic), "Reserve a user-defined resource"),
    ("group", None, "group_add", List("GROUP", text), "Add a supplementary group"),
    ("health-cmd", None, "healthcheck.test", Text("COMMAND"), "Command to run to check health"),
    ("health-interval", None, "healthcheck.interval", Text("DURATION"), "Time between checks"),
    ("health-retries", None, "healthcheck.retries", Text("COUNT"), "Consecutive failures needed to report unhealthy"),
    ("health-start-interval", None, "healthcheck.start_interval", Text("DURATION"), "Time between checks during the start period"),
    ("health-start-period", None, "healthcheck.start_period", Text("DURATION"), "Time after the start in which failures do not count"),
    ("health-timeout", None, "healthcheck.timeout", Text("DURATION"), "Maximum time of one check"),
    ("host", None, "extra_hosts", List("NAME:ADDRESS", text), "Add a host-to-IP mapping"),
    ("hostname", None, "hostname", Text("NAME"), "Host name of the containers"),
    ("init", None, "init", Flag, "Run an init process that forwards signals and reaps processes"),
    ("isolation", None, "isolation", Text("MODE"), "Isolation mode: only default"),
    ("label", Some('l'), "deploy.labels", List("KEY=VALUE", text), "Set a label on the service"),
    ("limit-cpu", None, "deploy.resources.limits.cpus", Text("CPUS"), "Limit CPUs"),
    ("limit-memory", None, "deploy.resources.limits.memory", Text("BYTES"), "Limit memory"),
    ("limit-pids", None, "deploy.resources.limits.pids", Text("COUNT"), "Limit the number of processes"),
    ("log-driver", None, "logging.driver", Text("DRIVER"), "Logging driver"),
    ("log-opt", None, "logging.options", Pairs(|value| json!(value)), "Set an option of the logging driver"),
    ("max-concurrent", None, "x-gantry.job.parallelism", Text("COUNT"), "Number of a job's replicas that run concurrently [default: --replicas]"),
    ("mode", None, "deploy.mode", Text("MODE"), "Service mode: replicated, global, replicated-job or global-job"),
    ("mount", None, "volumes", List("MOUNT", mount), "Attach a mount, such as type=volume,source=data,target=/data"),
    ("network", None, "networks", List("NETWORK", network), "Attach to a network of `gantry network create`: NAME, or name=NAME,alias=ALIAS"),
    ("no-healthcheck", None, "healthcheck.disable", Flag, "Disable the image's health check"),
    ("oom-score-adj", None, "oom_score_adj", Text("SCORE"), "Adjust the OOM score, from -1000 to 1000"),
    ("placement-pref", None, "deploy.placement.preferences", List("spread=LABEL", preference), "Add a placement preference"),
    ("publish", Some('p'), "ports", List("PORT", port), "Publish a port: 8080:80, or published=8080,target=80,protocol=,mode="),
    ("read-only", None, "read_only", Flag, "Mount the root filesystem as read only"),
    ("replicas", None, "deploy.replicas", Text("COUNT"), "Number of replicas"),
    ("replicas-max-per-node", None, "deploy.placement.max_replicas_per_node", Text("COUNT"), "Maximum number of replicas per node"),
    ("reserve-cpu", None, "deploy.resources.reservations.cpus", Text("CPUS"), "Reserve CPUs"),
    ("reserve-memory", None, "deploy.resources.reservations.memory", Text("BYTES"), "Reserve memory"),
    ("restart-condition", None, "deploy.restart_policy.condition", Text("CONDITION"), "When to restart: none, on-failure or any"),
    ("restart-delay", None, "deploy.restart_policy.delay", Text("DURATION"), "Delay between restarts"),
    ("restart-max-attempts", None, "deploy.restart_policy.max_attempts", Text("COUNT"), "Maximum number of restarts"),
    ("restart-window", None, "deploy.restart_policy.window", Text("DURATION"), "Window in which restarts are counted"),
    ("rollback-delay", None, "deploy.rollback_config.delay", Text("DURATION"), "Delay between the batches of a rollback"),
    ("rollback-failure-action", None, "deploy.rollback_config.failure_action", Text("ACTION"), "Action if a rollback fails: pause or continue"),
    ("rollback-max-failure-ratio", None, "deploy.rollback_config.max_failure_ratio", Text("RATIO"), "Failure rate to tolerate during a rollback"),
    ("rollback-monitor", None, "deploy.rollback_config.monitor", Text("DURATION"), "Time to monitor each replica of a rollback"),
    ("rollback-order", None, "deploy.rollback_config.order", Text("ORDER"), "Rollback order: start-first or stop-first"),
    ("rollback-parallelism", None, "deploy.rollback_config.parallelism", Text("COUNT"), "Replicas to roll back at a time (0 for all)"),
    ("secret", None, "secrets", List("SECRET", data), "Mount a secret: NAME, or source=NAME,target=PATH,uid=,gid=,mode="),
    ("stop-grace-period", None, "stop_grace_period", Text("DURATION"), "Time to wait before killing a container"),
    ("stop-signal", None, "stop_signal", Text("SIGNAL"), "Signal to stop a container"),
    ("sysctl", None, "sysctls", List("KEY=VALUE", text), "Set a kernel parameter"),
    ("tty", Some('t'), "tty", Flag, "Allocate a pseudo-TTY"),
    ("ulimit", None, "ulimits", Pairs(ulimit), "Set a resource limit, such as nofile=1024:4096"),
    ("update-delay", None, "deploy.update_config.delay", Text("DURATION"), "Delay between the batches of an update"),
    ("update-failure-action", None, "deploy.update_config.failure_action", Text("ACTION"), "Action if an update fails: pause, continue or rollback"),
    ("update-max-failure-ratio", None, "deploy.update_config.max_failure_ratio", Text("RATIO"), "Failure rate to tolerate during an update"),
    ("update-monitor", None, "deploy.update_config.monitor", Text("DURATION"), "Time to monitor each replica of an update"),
    ("update-order", None, "deploy.update_config.order", Text("ORDER"), "Update order: start-first or stop-first"),
    ("update-parallelism", None, "deploy.update_config.parallelism", Text("COUNT"), "Replicas to update at a time (0 for all)"),
    ("user", Some('u'), "user", Text("USER[:GROUP]"), "User to run as"),
    ("workdir", Some('w'), "working_dir", Text("DIR"), "Working directory inside the container"),
];

/// The options that were given, as the keys of a Compose service. `networks` is a list of `{name, aliases}`.
#[derive(Debug)]
pub struct ServiceOptions(pub Value);

impl Args for ServiceOptions {
    fn augment_args(command: Command) -> Command {
        command.args(OPTIONS.iter().map(|&(name, short, _, form, help)| {
            let option = Arg::new(name).long(name).short(short).help(help);
            let list = |option: Arg, value: &'static str| option.value_name(value).action(ArgAction::Append);
            match form {
                Flag => option.action(ArgAction::SetTrue),
                Text(value) => option.value_name(value).allow_negative_numbers(true),
                List(value, convert) => list(option, value).value_parser(convert),
                Pairs(_) => list(option, "KEY=VALUE").value_parser(pair),
            }
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ServiceOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        // With `deploy`, the service is restarted after any exit, as in Swarm.
        let mut service = json!({ "deploy": { "mode": "replicated" } });
        for &(name, _, path, form, _) in OPTIONS {
            let value: Option<Value> = match form {
                Flag => matches.get_flag(name).then_some(Value::Bool(true)),
                Text(_) => matches.get_one::<String>(name).map(|value| json!(value)),
                List(..) => matches.get_many::<Value>(name).map(|items| items.cloned().collect()),
                Pairs(convert) => {
                    let pairs = matches.get_many::<(String, String)>(name);
                    pairs.map(|pairs| pairs.map(|(key, value)| (key.clone(), convert(value))).collect())
                }
            };
            if let Some(value) = value {
                set(&mut service, path, value);
            }
        }
        Ok(Self(service))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Sets a nested key, creating the mappings above it.
fn set(mapping: &mut Value, path: &str, value: Value) {
    *path.split('.').fold(mapping, |mapping, key| &mut mapping[key]) = value;
}

fn pair(text: &str) -> Result<(String, String), ValueError> {
    let (key, value) = text.split_once('=').ok_or(ValueError::Pair)?;
    Ok((key.to_string(), value.to_string()))
}

fn text(text: &str) -> Result<Value, ValueError> {
    Ok(json!(text))
}

/// Converts `FIELD=VALUE,…` to a mapping. Each row of `known` has the spellings of a field and the path of its key. A
/// field without a value is `true`.
fn fields(text: &str, known: &[(&'static str, &str)]) -> Result<Value, ValueError> {
    let mut mapping = json!({});
    for field in split_fields(text) {
        let (name, value) = field.split_once('=').unwrap_or((field.as_str(), "true"));
        let is_spelling = |spellings: &str| spellings.split(' ').any(|spelling| spelling.eq_ignore_ascii_case(name));
        let Some(&(_, path)) = known.iter().find(|(spellings, _)| is_spelling(spellings)) else {
            let names: Vec<&str> = known.iter().flat_map(|(spellings, _)| spellings.split(' ')).collect();
            return Err(ValueError::UnsupportedField {
                name: name.to_string(),
                known: names,
            });
        };
        let value = match (path, value) {
            ("read_only" | "volume.nocopy", "1" | "0") => json!(value == "1"),
            _ => json!(value),
        };
        set(&mut mapping, path, value);
    }
    Ok(mapping)
}

fn data(text: &str) -> Result<Value, ValueError> {
    if !text.contains('=') {
        return Ok(json!({ "source": text }));
    }
    let known = [
        ("source src", "source"),
        ("target", "target"),
        ("uid", "uid"),
        ("gid", "gid"),
        ("mode", "mode"),
    ];
    fields(text, &known)
}

fn port(text: &str) -> Result<Value, ValueError> {
    if !text.contains('=') {
        return Ok(json!(text));
    }
    fields(text, &["published", "target", "protocol", "mode"].map(|key| (key, key)))
}

fn preference(text: &str) -> Result<Value, ValueError> {
    fields(text, &[("spread", "spread")])
}

fn mount(text: &str) -> Result<Value, ValueError> {
    let known = [
        ("type", "type"),
        ("source src", "source"),
        ("target destination dst", "target"),
        ("readonly ro", "read_only"),
        ("consistency", "consistency"),
        ("bind-propagation", "bind.propagation"),
        ("bind-recursive", "bind.recursive"),
        ("volume-nocopy", "volume.nocopy"),
        ("volume-subpath", "volume.subpath"),
        ("tmpfs-size", "tmpfs.size"),
        ("tmpfs-mode", "tmpfs.mode"),
    ];
    let mut mount = fields(text, &known)?;
    if mount["type"].is_null() {
        mount["type"] = json!("volume");
    }
    if mount["type"] == "bind" {
        if !mount["source"].as_str().is_some_and(|source| source.starts_with('/')) {
            return Err(ValueError::RelativeBindSource);
        }
        set(&mut mount, "bind.create_host_path", json!(false));
    }
    Ok(mount)
}

fn network(text: &str) -> Result<Value, ValueError> {
    let mut name = None;
    let mut aliases = Vec::new();
    for field in text.split(',') {
        match field.split_once('=').unwrap_or(("name", field)) {
            ("name", value) => name = Some(value),
            ("alias", value) => aliases.push(value),
            (other, _) => {
                return Err(ValueError::NetworkField {
                    name: other.to_string(),
                });
            }
        }
    }
    Ok(json!({ "name": name.ok_or(ValueError::MissingNetworkName)?, "aliases": aliases }))
}

fn generic(text: &str) -> Result<Value, ValueError> {
    let (kind, count) = pair(text)?;
    Ok(json!({ "discrete_resource_spec": { "kind": kind, "value": count } }))
}

fn ulimit(text: &str) -> Value {
    let (soft, hard) = text.split_once(':').unwrap_or((text, text));
    json!({ "soft": soft, "hard": hard })
}
