//! The keys of the canonical model and their shapes, in the order in which Compose prints them.

mod convert;

use super::shape::Shape::{Converted, Derived, Fields, InJson, Kept, List, Named, Short, TextOr};
use super::shape::{Field, Leaf, Shape};

pub(super) const TEXT: Shape = Shape::Leaf(Leaf::Text);
pub(super) const INTEGER: Shape = Shape::Leaf(Leaf::Integer);
const BOOLEAN: Shape = Shape::Leaf(Leaf::Boolean);
const FLOAT: Shape = Shape::Leaf(Leaf::Float);
const SIZE: Shape = Shape::Leaf(Leaf::Size);
const DURATION: Shape = Shape::Leaf(Leaf::Duration);
const PAIRS: Shape = Shape::Leaf(Leaf::Pairs);
const HOSTS: Shape = Shape::Leaf(Leaf::Hosts);
const COMMAND: Shape = Kept(&Shape::Leaf(Leaf::Command));
const TEXTS: Shape = List(&TEXT);
const PATH: Shape = Converted(convert::path);
const ULIMITS: Shape = Named(&Short(
    convert::ulimit,
    &[("soft", Kept(&INTEGER)), ("hard", Kept(&INTEGER))],
));
const THROTTLES: Shape = List(&Fields(&[("path", TEXT), ("rate", SIZE)]));
const DATA_MOUNTS: Shape = List(&Short(convert::short_data_mount, DATA_MOUNT));
const SCHEDULES: Shape = List(&Short(convert::short_schedule, &[("cron", TEXT), ("timezone", TEXT)]));
const HOOKS: Shape = List(&Fields(HOOK));

/// Also the keys of a job and of a `pre_start` step.
pub(super) const SERVICE: &[Field] = &[
    ("profiles", TEXTS),
    (
        "triggers",
        Fields(&[("manual", Kept(&BOOLEAN)), ("schedule", SCHEDULES)]),
    ),
    ("annotations", PAIRS),
    ("attach", Kept(&BOOLEAN)),
    ("build", Kept(&Short(convert::short_build, BUILD))),
    ("develop", Kept(&Fields(&[("watch", List(&Fields(WATCH)))]))),
    ("blkio_config", Kept(&Fields(BLKIO))),
    ("cap_add", TEXTS),
    ("cap_drop", TEXTS),
    ("cgroup_parent", TEXT),
    ("cgroup", TEXT),
    ("cpu_count", INTEGER),
    ("cpu_percent", FLOAT),
    ("cpu_period", INTEGER),
    ("cpu_quota", INTEGER),
    ("cpu_rt_period", INTEGER),
    ("cpu_rt_runtime", Kept(&INTEGER)),
    ("cpus", FLOAT),
    ("cpuset", TEXT),
    ("cpu_shares", INTEGER),
    ("command", InJson(&COMMAND)),
    ("configs", DATA_MOUNTS),
    ("container_name", TEXT),
    ("depends_on", Derived(convert::depends_on)),
    ("deploy", Kept(&Fields(DEPLOY))),
    ("device_cgroup_rules", TEXTS),
    ("devices", List(&Short(convert::short_device, DEVICE))),
    ("dns", Converted(convert::non_empty_texts)),
    ("dns_opt", TEXTS),
    ("dns_search", TEXTS),
    ("domainname", TEXT),
    ("entrypoint", InJson(&COMMAND)),
    ("provider", Converted(convert::provider)),
    ("environment", Derived(convert::service_environment)),
    ("env_file", Derived(convert::env_files)),
    ("expose", TEXTS),
    ("external_links", TEXTS),
    ("extra_hosts", HOSTS),
    ("group_add", TEXTS),
    ("gpus", List(&Short(convert::all_gpus, DEVICE_REQUEST))),
    ("hostname", TEXT),
    ("healthcheck", Kept(&Fields(HEALTHCHECK))),
    ("image", TEXT),
    ("init", Kept(&BOOLEAN)),
    ("ipc", TEXT),
    ("isolation", TEXT),
    ("labels", Derived(convert::labels)),
    ("label_file", List(&PATH)),
    ("links", TEXTS),
    ("logging", Kept(&Fields(&[("driver", TEXT), ("options", PAIRS)]))),
    ("mem_limit", SIZE),
    ("mem_reservation", SIZE),
    ("memswap_limit", SIZE),
    ("mem_swappiness", Kept(&SIZE)),
    ("mac_address", TEXT),
    ("models", Named(&Fields(&[]))),
    ("network_mode", TEXT),
    ("networks", Derived(convert::networks)),
    ("oom_kill_disable", BOOLEAN),
    ("oom_score_adj", Kept(&INTEGER)),
    ("pid", TEXT),
    ("pids_limit", INTEGER),
    ("platform", TEXT),
    ("ports", List(&Short(convert::short_port, PORT))),
    ("privileged", BOOLEAN),
    ("pull_policy", Converted(convert::pull_policy)),
    ("read_only", BOOLEAN),
    ("restart", TEXT),
    ("runtime", TEXT),
    ("scale", Kept(&INTEGER)),
    ("secrets", List(&Converted(convert::secret_mount))),
    ("security_opt", TEXTS),
    ("shm_size", SIZE),
    ("stdin_open", BOOLEAN),
    ("stop_grace_period", Kept(&DURATION)),
    ("stop_signal", TEXT),
    ("storage_opt", PAIRS),
    ("sysctls", PAIRS),
    ("tmpfs", TEXTS),
    ("tty", BOOLEAN),
    ("ulimits", ULIMITS),
    ("use_api_socket", BOOLEAN),
    ("user", TEXT),
    ("userns_mode", TEXT),
    ("uts", TEXT),
    ("volumes", List(&Converted(convert::mount))),
    ("volumes_from", TEXTS),
    ("working_dir", TEXT),
    ("pre_start", Derived(convert::pre_start)),
    ("per_replica", BOOLEAN),
    ("post_start", HOOKS),
    ("pre_stop", HOOKS),
    ("x-gantry", Fields(&[("init", AUXILIARY), ("sidecars", AUXILIARY)])),
];

const AUXILIARY: Shape = Converted(convert::auxiliary);

const BUILD: &[Field] = &[
    ("context", Derived(convert::build_context)),
    ("dockerfile", Derived(convert::dockerfile)),
    ("dockerfile_inline", TEXT),
    ("entitlements", TEXTS),
    ("args", Converted(convert::build_arguments)),
    ("provenance", TEXT),
    ("sbom", TEXT),
    ("ssh", Converted(convert::ssh)),
    ("labels", PAIRS),
    ("cache_from", TEXTS),
    ("cache_to", TEXTS),
    ("no_cache", BOOLEAN),
    ("no_cache_filter", TEXTS),
    ("additional_contexts", Converted(convert::additional_contexts)),
    ("pull", BOOLEAN),
    ("extra_hosts", HOSTS),
    ("isolation", TEXT),
    ("network", TEXT),
    ("target", TEXT),
    ("secrets", DATA_MOUNTS),
    ("shm_size", SIZE),
    ("tags", TEXTS),
    ("ulimits", ULIMITS),
    ("platforms", TEXTS),
    ("privileged", BOOLEAN),
];

const WATCH: &[Field] = &[
    ("path", PATH),
    ("action", TEXT),
    ("target", TEXT),
    ("exec", Fields(HOOK)),
    ("include", TEXTS),
    ("ignore", TEXTS),
    ("initial_sync", BOOLEAN),
];

const HOOK: &[Field] = &[
    ("command", COMMAND),
    ("user", TEXT),
    ("privileged", BOOLEAN),
    ("working_dir", TEXT),
    ("environment", Converted(convert::variables)),
];

const BLKIO: &[Field] = &[
    ("weight", INTEGER),
    ("weight_device", List(&Fields(&[("path", TEXT), ("weight", INTEGER)]))),
    ("device_read_bps", THROTTLES),
    ("device_read_iops", THROTTLES),
    ("device_write_bps", THROTTLES),
    ("device_write_iops", THROTTLES),
];

pub(super) const DATA_MOUNT: &[Field] = &[
    ("source", TEXT),
    ("target", TEXT),
    ("uid", TEXT),
    ("gid", TEXT),
    ("mode", Kept(&Shape::Leaf(Leaf::OctalMode))),
];

pub(super) const DEPENDENCY: &[Field] = &[
    ("condition", TextOr("service_started")),
    ("restart", BOOLEAN),
    ("required", Kept(&BOOLEAN)),
];

const DEPLOY: &[Field] = &[
    ("mode", TEXT),
    ("replicas", Kept(&INTEGER)),
    ("labels", PAIRS),
    ("update_config", Kept(&Fields(UPDATE))),
    ("rollback_config", Kept(&Fields(UPDATE))),
    (
        "resources",
        InJson(&Fields(&[
            ("limits", Kept(&Fields(RESOURCE))),
            ("reservations", Kept(&Fields(RESOURCE))),
        ])),
    ),
    ("restart_policy", Kept(&Fields(RESTART_POLICY))),
    ("placement", InJson(&Fields(PLACEMENT))),
    ("endpoint_mode", TEXT),
];

const UPDATE: &[Field] = &[
    ("parallelism", Kept(&INTEGER)),
    ("delay", DURATION),
    ("failure_action", TEXT),
    ("monitor", Kept(&DURATION)),
    ("max_failure_ratio", FLOAT),
    ("order", TEXT),
];

const RESOURCE: &[Field] = &[
    ("cpus", FLOAT),
    ("memory", SIZE),
    ("pids", INTEGER),
    ("devices", List(&Fields(DEVICE_REQUEST))),
    (
        "generic_resources",
        List(&Fields(&[(
            "discrete_resource_spec",
            Fields(&[("kind", TEXT), ("value", Kept(&INTEGER))]),
        )])),
    ),
];

const RESTART_POLICY: &[Field] = &[
    ("condition", TEXT),
    ("delay", Kept(&DURATION)),
    ("max_attempts", Kept(&INTEGER)),
    ("window", Kept(&DURATION)),
];

const PLACEMENT: &[Field] = &[
    ("constraints", TEXTS),
    ("preferences", List(&Fields(&[("spread", TEXT)]))),
    ("max_replicas_per_node", INTEGER),
];

const DEVICE: &[Field] = &[("source", TEXT), ("target", TEXT), ("permissions", TEXT)];

const DEVICE_REQUEST: &[Field] = &[
    ("capabilities", TEXTS),
    ("driver", TEXT),
    ("count", Derived(convert::device_count)),
    ("device_ids", TEXTS),
    ("options", PAIRS),
];

pub(super) const ENV_FILE: &[Field] = &[("path", PATH), ("required", Kept(&BOOLEAN)), ("format", TEXT)];

const HEALTHCHECK: &[Field] = &[
    ("test", Converted(convert::health_test)),
    ("timeout", Kept(&DURATION)),
    ("interval", Kept(&DURATION)),
    ("retries", Kept(&INTEGER)),
    ("start_period", Kept(&DURATION)),
    ("start_interval", Kept(&DURATION)),
    ("disable", BOOLEAN),
];

pub(super) const ATTACHMENT: &[Field] = &[
    ("aliases", TEXTS),
    ("driver_opts", PAIRS),
    ("gw_priority", INTEGER),
    ("interface_name", TEXT),
    ("ipv4_address", TEXT),
    ("ipv6_address", TEXT),
    ("link_local_ips", TEXTS),
    ("mac_address", TEXT),
    ("priority", INTEGER),
];

const PORT: &[Field] = &[
    ("name", TEXT),
    ("mode", TextOr("ingress")),
    ("host_ip", TEXT),
    ("target", INTEGER),
    ("published", TEXT),
    ("protocol", TextOr("tcp")),
    ("app_protocol", TEXT),
];

pub(super) const MOUNT: &[Field] = &[
    ("type", TEXT),
    ("source", Derived(convert::mount_source)),
    ("target", Converted(convert::mount_target)),
    ("read_only", BOOLEAN),
    ("consistency", TEXT),
    ("bind", Kept(&Fields(BIND))),
    (
        "volume",
        Kept(&Fields(&[("labels", PAIRS), ("nocopy", BOOLEAN), ("subpath", TEXT)])),
    ),
    (
        "tmpfs",
        Kept(&Fields(&[("size", SIZE), ("mode", Shape::Leaf(Leaf::Mode))])),
    ),
    ("image", Kept(&Fields(&[("subpath", TEXT)]))),
];

const BIND: &[Field] = &[
    ("selinux", TEXT),
    ("propagation", TEXT),
    ("create_host_path", Kept(&BOOLEAN)),
    ("recursive", TEXT),
];

pub(super) const NETWORK: &[Field] = &[
    ("name", Derived(convert::cluster_name)),
    ("driver", TEXT),
    ("driver_opts", PAIRS),
    (
        "ipam",
        InJson(&Fields(&[
            ("driver", TEXT),
            ("config", List(&Fields(IPAM_POOL))),
            ("options", PAIRS),
        ])),
    ),
    ("external", Converted(convert::external)),
    ("internal", BOOLEAN),
    ("attachable", BOOLEAN),
    ("labels", PAIRS),
    ("enable_ipv4", Kept(&BOOLEAN)),
    ("enable_ipv6", Kept(&BOOLEAN)),
];

const IPAM_POOL: &[Field] = &[
    ("subnet", TEXT),
    ("gateway", TEXT),
    ("ip_range", TEXT),
    ("aux_addresses", PAIRS),
];

pub(super) const VOLUME: &[Field] = &[
    ("name", Derived(convert::cluster_name)),
    ("driver", TEXT),
    ("driver_opts", PAIRS),
    ("external", Converted(convert::external)),
    ("labels", PAIRS),
];

pub(super) const DATA: &[Field] = &[
    ("name", Derived(convert::cluster_name)),
    ("file", PATH),
    ("environment", TEXT),
    ("content", Kept(&TEXT)),
    ("external", Converted(convert::external)),
    ("labels", PAIRS),
    ("driver", TEXT),
    ("driver_opts", PAIRS),
    ("template_driver", TEXT),
];
