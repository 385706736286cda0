//! Every key that Compose defines and its level of support, with one table per mapping. The tests in
//! `reference.rs` keep `docs/reference` consistent with them.
//!
//! **Invariant:** a key of Compose that cannot be carried out produces a warning, so that every project loads. Only a
//! value that would endanger data or isolation if ignored is an error. A key that is in no table is a typo.

mod ingress;
mod subsets;

pub(crate) use ingress::*;
pub(crate) use subsets::*;

use crate::yaml::support::Key;
use crate::yaml::support::Support::{Ignored, Silent, Supported, Unsupported};

pub(crate) const TOP: &[Key] = &[
    ("version", Silent),
    ("name", Supported),
    ("services", Supported),
    ("jobs", Supported),
    ("networks", Supported),
    ("volumes", Supported),
    ("configs", Supported),
    ("secrets", Supported),
    ("include", Supported),
    ("models", Ignored("run the model server as a service")),
];

pub(crate) const SERVICE: &[Key] = &[
    // Image and process
    ("image", Supported),
    ("build", Supported),
    ("pull_policy", Supported),
    ("pull_refresh_after", Supported),
    ("platform", Supported),
    ("command", Supported),
    ("entrypoint", Supported),
    ("working_dir", Supported),
    ("user", Supported),
    ("group_add", Supported),
    ("tty", Supported),
    ("stdin_open", Supported),
    ("init", Supported),
    ("hostname", Supported),
    ("domainname", Supported),
    ("container_name", Supported),
    ("attach", Supported),
    // Environment and metadata
    ("environment", Supported),
    ("env_file", Supported),
    ("labels", Supported),
    ("label_file", Supported),
    ("annotations", Ignored("no runtime reads them; use labels")),
    // Dependencies and profiles
    ("depends_on", Supported),
    ("profiles", Supported),
    ("extends", Supported),
    ("scale", Supported),
    ("links", Supported),
    (
        "external_links",
        Ignored("services on one external network resolve each other by name"),
    ),
    ("volumes_from", Supported),
    (
        "provider",
        Ignored("the service is not deployed; run the resource as a service, or manage it externally"),
    ),
    (
        "models",
        Ignored("run the model server as a service and set its address in 'environment'"),
    ),
    // Lifecycle
    ("restart", Supported),
    ("stop_signal", Supported),
    ("stop_grace_period", Supported),
    ("healthcheck", Supported),
    ("pre_start", Supported),
    ("post_start", Supported),
    ("pre_stop", Supported),
    // Network
    ("networks", Supported),
    ("network_mode", Supported),
    ("ports", Supported),
    ("expose", Supported),
    ("dns", Supported),
    ("dns_opt", Supported),
    ("dns_search", Supported),
    ("extra_hosts", Supported),
    ("mac_address", Ignored("addresses are assigned by the cluster")),
    // Namespaces and cgroups
    ("ipc", Supported),
    ("pid", Supported),
    ("uts", Supported),
    ("userns_mode", Supported),
    ("cgroup", Supported),
    (
        "cgroup_parent",
        Ignored("nodes choose the cgroup; use deploy.resources to set limits"),
    ),
    ("isolation", Supported),
    ("runtime", Supported),
    ("use_api_socket", Supported),
    // Resources
    ("cpus", Supported),
    (
        "cpu_count",
        Ignored("it only applies to Windows; use deploy.resources.limits.cpus"),
    ),
    (
        "cpu_percent",
        Ignored("it only applies to Windows; use deploy.resources.limits.cpus"),
    ),
    ("cpu_shares", Supported),
    ("cpu_quota", Supported),
    ("cpu_period", Supported),
    ("cpu_rt_period", Supported),
    ("cpu_rt_runtime", Supported),
    ("cpuset", Supported),
    ("mem_limit", Supported),
    ("mem_reservation", Supported),
    ("mem_swappiness", Supported),
    ("memswap_limit", Supported),
    ("oom_kill_disable", Supported),
    ("oom_score_adj", Supported),
    ("pids_limit", Supported),
    ("shm_size", Supported),
    ("ulimits", Supported),
    ("sysctls", Supported),
    ("blkio_config", Supported),
    ("storage_opt", Supported),
    // Security and devices
    ("cap_add", Supported),
    ("cap_drop", Supported),
    ("privileged", Supported),
    ("read_only", Supported),
    ("security_opt", Supported),
    ("credential_spec", Ignored("it only applies to Windows")),
    ("device_cgroup_rules", Supported),
    ("devices", Supported),
    ("gpus", Supported),
    // Mounts
    ("volumes", Supported),
    ("tmpfs", Supported),
    ("configs", Supported),
    ("secrets", Supported),
    // Logging and deployment
    ("logging", Supported),
    ("develop", Supported),
    ("deploy", Supported),
];

/// What a job has besides the keys that it shares with a service.
pub(crate) const TOP_JOB: &[Key] = &[("triggers", Supported)];
pub(crate) const TRIGGERS: &[Key] = &[("manual", Supported), ("schedule", Supported)];
pub(crate) const SCHEDULE: &[Key] = &[
    ("cron", Supported),
    ("timezone", Supported),
    ("concurrency", Supported),
    ("missed_fires", Supported),
];

pub(crate) const DEVELOP: &[Key] = &[("watch", Supported)];
pub(crate) const WATCH_RULE: &[Key] = &[
    ("path", Supported),
    ("action", Supported),
    ("target", Supported),
    ("include", Supported),
    ("ignore", Supported),
    ("initial_sync", Supported),
    ("exec", Supported),
];

pub(crate) const BUILD: &[Key] = &[
    ("context", Supported),
    ("dockerfile", Supported),
    ("dockerfile_inline", Supported),
    ("args", Supported),
    ("target", Supported),
    ("labels", Supported),
    ("tags", Supported),
    ("platforms", Supported),
    ("network", Supported),
    ("pull", Supported),
    ("no_cache", Supported),
    ("no_cache_filter", Supported),
    ("cache_from", Supported),
    ("cache_to", Supported),
    ("additional_contexts", Supported),
    ("secrets", Supported),
    ("ssh", Supported),
    ("entitlements", Supported),
    ("privileged", Supported),
    ("provenance", Supported),
    ("sbom", Supported),
    ("shm_size", Supported),
    ("ulimits", Supported),
    ("extra_hosts", Supported),
    ("isolation", Ignored("it only applies to Windows")),
];

pub(crate) const DEPLOY: &[Key] = &[
    ("mode", Supported),
    ("endpoint_mode", Supported),
    ("replicas", Supported),
    ("labels", Supported),
    ("placement", Supported),
    ("resources", Supported),
    ("restart_policy", Supported),
    ("update_config", Supported),
    ("rollback_config", Supported),
];

pub(crate) const PLACEMENT: &[Key] = &[
    ("constraints", Supported),
    ("preferences", Supported),
    ("max_replicas_per_node", Supported),
];
pub(crate) const PREFERENCE: &[Key] = &[("spread", Supported)];
pub(crate) const RESOURCES: &[Key] = &[("limits", Supported), ("reservations", Supported)];
pub(crate) const LIMITS: &[Key] = &[("cpus", Supported), ("memory", Supported), ("pids", Supported)];
pub(crate) const RESERVATIONS: &[Key] = &[
    ("cpus", Supported),
    ("memory", Supported),
    ("generic_resources", Supported),
    ("devices", Supported),
];
pub(crate) const GENERIC_RESOURCE: &[Key] = &[("discrete_resource_spec", Supported)];
pub(crate) const DISCRETE_RESOURCE: &[Key] = &[("kind", Supported), ("value", Supported)];
pub(crate) const RESTART_POLICY: &[Key] = &[
    ("condition", Supported),
    ("delay", Supported),
    ("max_attempts", Supported),
    ("window", Supported),
];
pub(crate) const UPDATE_CONFIG: &[Key] = &[
    ("parallelism", Supported),
    ("delay", Supported),
    ("failure_action", Supported),
    ("monitor", Supported),
    ("max_failure_ratio", Supported),
    ("order", Supported),
];

pub(crate) const PORT: &[Key] = &[
    ("name", Supported),
    ("mode", Supported),
    ("host_ip", Supported),
    ("target", Supported),
    ("published", Supported),
    ("protocol", Supported),
    ("app_protocol", Silent),
];

pub(crate) const MOUNT: &[Key] = &[
    ("type", Supported),
    ("source", Supported),
    ("target", Supported),
    ("read_only", Supported),
    ("consistency", Silent),
    ("bind", Supported),
    ("volume", Supported),
    ("tmpfs", Supported),
    ("image", Supported),
];
pub(crate) const MOUNT_IMAGE: &[Key] = &[("subpath", Supported)];
pub(crate) const MOUNT_BIND: &[Key] = &[
    ("propagation", Supported),
    ("create_host_path", Supported),
    ("recursive", Supported),
    ("selinux", Ignored("files are not relabelled")),
];
pub(crate) const MOUNT_VOLUME: &[Key] = &[
    ("nocopy", Supported),
    ("subpath", Supported),
    ("labels", Ignored("the volumes of a project store no labels")),
];
pub(crate) const MOUNT_TMPFS: &[Key] = &[("size", Supported), ("mode", Supported)];

pub(crate) const ATTACHMENT: &[Key] = &[
    ("aliases", Supported),
    (
        "interface_name",
        Ignored("a replica has one interface, eth0, for all its networks"),
    ),
    ("ipv4_address", Supported),
    ("ipv6_address", Supported),
    (
        "link_local_ips",
        Ignored("replicas get addresses from the cluster; use the service's name or an alias"),
    ),
    ("mac_address", Ignored("addresses are assigned by the cluster")),
    ("driver_opts", Ignored("all networks use the cluster's built-in driver")),
    ("priority", Ignored("a replica has one interface for all its networks")),
    ("gw_priority", Ignored("all networks share one default gateway")),
];

pub(crate) const HEALTHCHECK: &[Key] = &[
    ("test", Supported),
    ("interval", Supported),
    ("timeout", Supported),
    ("retries", Supported),
    ("start_period", Supported),
    ("start_interval", Supported),
    ("disable", Supported),
];

pub(crate) const LOGGING: &[Key] = &[("driver", Supported), ("options", Supported)];
pub(crate) const LOGGING_OPTIONS: &[Key] = &[
    ("max-size", Supported),
    ("max-file", Supported),
    ("compress", Silent),
    ("mode", Silent),
    ("max-buffer-size", Silent),
    ("labels", Ignored("only the drivers journald and syslog use it")),
    ("labels-regex", Ignored("only the drivers journald and syslog use it")),
    ("env", Ignored("only the drivers journald and syslog use it")),
    ("env-regex", Ignored("only the drivers journald and syslog use it")),
    ("tag", Ignored("only the drivers journald and syslog use it")),
];

pub(crate) const DEPENDENCY: &[Key] = &[
    ("condition", Supported),
    ("restart", Supported),
    ("required", Supported),
];
pub(crate) const EXTENDS: &[Key] = &[("service", Supported), ("file", Supported)];
pub(crate) const ENV_FILE: &[Key] = &[("path", Supported), ("required", Supported), ("format", Supported)];
pub(crate) const ULIMIT: &[Key] = &[("soft", Supported), ("hard", Supported)];
pub(crate) const DATA_MOUNT: &[Key] = &[
    ("source", Supported),
    ("target", Supported),
    ("uid", Supported),
    ("gid", Supported),
    ("mode", Supported),
];

pub(crate) const NETWORK: &[Key] = &[
    ("name", Supported),
    ("external", Supported),
    ("internal", Supported),
    ("labels", Ignored("the networks of a project store no labels")),
    ("driver", Supported),
    ("driver_opts", Supported),
    ("ipam", Supported),
    ("attachable", Supported),
    ("enable_ipv4", Supported),
    ("enable_ipv6", Supported),
];

pub(crate) const IPAM: &[Key] = &[
    ("config", Supported),
    (
        "driver",
        Ignored("addresses are assigned by the cluster or set in the manifest"),
    ),
    (
        "options",
        Ignored("addresses are assigned by the cluster or set in the manifest"),
    ),
];
pub(crate) const IPAM_CONFIG: &[Key] = &[
    ("subnet", Supported),
    (
        "ip_range",
        Ignored("the subnet is only used for static service addresses"),
    ),
    ("gateway", Ignored("a replica's gateway is its node")),
    (
        "aux_addresses",
        Ignored("the cluster never allocates addresses from the subnet automatically"),
    ),
];

pub(crate) const VOLUME: &[Key] = &[
    ("name", Supported),
    ("external", Supported),
    ("labels", Ignored("the volumes of a project store no labels")),
    ("driver", Supported),
    ("driver_opts", Supported),
];

pub(crate) const INCLUDE: &[Key] = &[
    ("path", Supported),
    ("project_directory", Supported),
    ("env_file", Supported),
];
pub(crate) const BLKIO: &[Key] = &[
    ("weight", Supported),
    ("weight_device", Supported),
    ("device_read_bps", Supported),
    ("device_write_bps", Supported),
    ("device_read_iops", Supported),
    ("device_write_iops", Supported),
];
pub(crate) const BLKIO_DEVICE: &[Key] = &[("path", Supported), ("rate", Supported), ("weight", Supported)];
pub(crate) const DEVICE: &[Key] = &[("source", Supported), ("target", Supported), ("permissions", Supported)];
pub(crate) const DEVICE_REQUEST: &[Key] = &[
    ("capabilities", Supported),
    ("driver", Supported),
    ("count", Supported),
    ("device_ids", Supported),
    ("options", Ignored("devices are configured by the node's CDI specs")),
];
pub(crate) const STORAGE_OPT: &[Key] = &[("size", Supported)];
pub(crate) const EXTERNAL: &[Key] = &[("name", Supported)];

pub(crate) const CONFIG: &[Key] = &[
    ("name", Supported),
    ("external", Supported),
    ("file", Supported),
    ("content", Supported),
    ("environment", Supported),
    ("labels", Supported),
    (
        "template_driver",
        Ignored("templates in configs are not expanded; use environment variables in 'content'"),
    ),
];

pub(crate) const SECRET: &[Key] = &[
    ("name", Supported),
    ("external", Supported),
    ("file", Supported),
    ("content", Supported),
    ("environment", Supported),
    ("labels", Supported),
    ("driver", Ignored("secrets are stored by the cluster")),
    ("driver_opts", Ignored("secrets are stored by the cluster")),
    ("template_driver", Ignored("templates in secrets are not expanded")),
];

/// `x-gantry` of a service: settings that Compose has no keys for.
pub(crate) const X_GANTRY: &[Key] = &[
    ("init", Supported),
    ("sidecars", Supported),
    ("probes", Supported),
    ("shared_volumes", Supported),
    ("shared_mounts", Supported),
    ("placement", Supported),
    ("reserve", Supported),
    ("disruption", Supported),
    ("rollout", Supported),
    ("job", Supported),
    ("cron", Supported),
    ("stateful", Supported),
    ("policy", Supported),
    ("autoscale", Supported),
    ("sleep_after", Supported),
    ("max_concurrency", Supported),
    ("queue", Supported),
    ("ingress", Supported),
    ("traefik_labels", Supported),
    ("balance", Supported),
    ("drain_timeout", Supported),
    ("follow", Supported),
    ("kubernetes_store", Supported),
];
/// An auxiliary container: Compose's service keys, except those that apply to the whole replica.
pub(crate) const AUXILIARY: &[Key] = &[
    ("image", Supported),
    ("command", Supported),
    ("entrypoint", Supported),
    ("working_dir", Supported),
    ("user", Supported),
    ("group_add", Supported),
    ("tty", Supported),
    ("init", Supported),
    ("environment", Supported),
    ("env_file", Supported),
    ("labels", Supported),
    ("label_file", Supported),
    ("stop_signal", Supported),
    ("stop_grace_period", Supported),
    ("healthcheck", Supported),
    (
        "ports",
        Unsupported("all containers of a replica share its network: publish the port on the service"),
    ),
    (
        "networks",
        Unsupported("all containers of a replica share its network: set the networks on the service"),
    ),
    ("cpus", Supported),
    ("cpu_shares", Supported),
    ("cpuset", Supported),
    ("mem_limit", Supported),
    ("mem_reservation", Supported),
    ("pids_limit", Supported),
    ("shm_size", Supported),
    ("ulimits", Supported),
    ("cap_add", Supported),
    ("cap_drop", Supported),
    ("privileged", Supported),
    ("read_only", Supported),
    ("security_opt", Supported),
    ("devices", Supported),
    ("device_cgroup_rules", Supported),
    ("volumes", Supported),
    ("tmpfs", Supported),
    ("configs", Supported),
    ("secrets", Supported),
    ("deploy", Supported),
    ("post_start", Supported),
    ("pre_stop", Supported),
    ("probes", Supported),
    ("shared_mounts", Supported),
];
pub(crate) const AUXILIARY_DEPLOY: &[Key] = &[("resources", Supported)];
pub(crate) const HOOK: &[Key] = &[
    ("command", Supported),
    ("user", Supported),
    ("privileged", Supported),
    ("working_dir", Supported),
    ("environment", Supported),
];
/// What a step has besides the keys of a container.
pub(crate) const PRE_START: &[Key] = &[("per_replica", Supported)];
pub(crate) const X_GANTRY_HOOK: &[Key] = &[("http", Supported), ("sleep", Supported)];
pub(crate) const PROBES: &[Key] = &[
    ("startup", Supported),
    ("readiness", Supported),
    ("liveness", Supported),
];
pub(crate) const PROBE: &[Key] = &[
    ("exec", Supported),
    ("http", Supported),
    ("tcp", Supported),
    ("grpc", Supported),
    ("initial_delay", Supported),
    ("period", Supported),
    ("timeout", Supported),
    ("success_threshold", Supported),
    ("failure_threshold", Supported),
];
pub(crate) const PROBE_HTTP: &[Key] = &[
    ("port", Supported),
    ("path", Supported),
    ("tls", Supported),
    ("headers", Supported),
];
pub(crate) const PROBE_TCP: &[Key] = &[("port", Supported)];
pub(crate) const PROBE_GRPC: &[Key] = &[("port", Supported), ("service", Supported)];
pub(crate) const SHARED_VOLUME: &[Key] = &[("memory", Supported), ("size", Supported)];
pub(crate) const BALANCE: &[Key] = &[("sticky", Supported), ("prefer", Supported)];
pub(crate) const INGRESS_TLS: &[Key] = &[("secret", Supported), ("key", Supported), ("acme", Supported)];
pub(crate) const INGRESS_ACME: &[Key] = &[
    ("email", Supported),
    ("directory", Supported),
    ("dns", Supported),
    ("domain", Supported),
];
pub(crate) const AUTOSCALE: &[Key] = &[
    ("min", Supported),
    ("max", Supported),
    ("cpu", Supported),
    ("memory", Supported),
    ("requests_per_second", Supported),
    ("concurrency", Supported),
    ("metric", Supported),
    ("scale_down_after", Supported),
    ("schedule", Supported),
];
pub(crate) const AUTOSCALE_METRIC: &[Key] = &[
    ("service", Supported),
    ("exec", Supported),
    ("http", Supported),
    ("per_replica", Supported),
];
pub(crate) const QUEUE: &[Key] = &[("size", Supported), ("timeout", Supported)];
pub(crate) const FOLLOW: &[Key] = &[
    ("versions", Supported),
    ("interval", Supported),
    ("window", Supported),
    ("time_zone", Supported),
    ("rollback", Supported),
    ("host_access", Supported),
];
pub(crate) const AUTOSCALE_SCHEDULE: &[Key] = &[
    ("from", Supported),
    ("time_zone", Supported),
    ("min", Supported),
    ("max", Supported),
];
pub(crate) const ROLLOUT: &[Key] = &[
    ("batch", Supported),
    ("progress_deadline", Supported),
    ("history", Supported),
    ("trial", Supported),
    ("canary", Supported),
    ("blue_green", Supported),
];
pub(crate) const CANARY_STEP: &[Key] = &[("percent", Supported), ("hold", Supported)];
pub(crate) const TRIAL: &[Key] = &[
    ("max_error_rate", Supported),
    ("max_latency", Supported),
    ("test", Supported),
];

pub(crate) const BLUE_GREEN: &[Key] = &[("hold", Supported)];
pub(crate) const JOB: &[Key] = &[
    ("completions", Supported),
    ("parallelism", Supported),
    ("indexed", Supported),
    ("backoff_limit", Supported),
    ("deadline", Supported),
    ("ttl", Supported),
];
pub(crate) const CRON: &[Key] = &[
    ("schedule", Supported),
    ("time_zone", Supported),
    ("concurrency", Supported),
    ("starting_deadline", Supported),
    ("history", Supported),
    ("suspend", Supported),
];
pub(crate) const CRON_HISTORY: &[Key] = &[("succeeded", Supported), ("failed", Supported)];
pub(crate) const STATEFUL: &[Key] = &[
    ("start", Supported),
    ("exclusive", Supported),
    ("role", Supported),
    ("can_stop", Supported),
    ("switchover", Supported),
    ("member_lost", Supported),
];
pub(crate) const ROLE_PROBE: &[Key] = &[
    ("exec", Supported),
    ("period", Supported),
    ("timeout", Supported),
    ("failure_threshold", Supported),
];
/// `x-gantry` of a network at the top level.
pub(crate) const X_GANTRY_NETWORK: &[Key] = &[("policy", Supported)];
/// `x-gantry` of a published port in its long form.
pub(crate) const X_GANTRY_PORT: &[Key] = &[("interface", Supported)];
/// `x-gantry` of a config or secret of a service, in its long form.
pub(crate) const X_GANTRY_DATA_MOUNT: &[Key] = &[("key", Supported), ("directory", Supported)];
pub(crate) const POLICY_RULE: &[Key] = &[("from", Supported), ("ports", Supported)];
/// `x-gantry` of a volume at the top level.
pub(crate) const X_GANTRY_VOLUME: &[Key] = &[
    ("per_slot", Supported),
    ("class", Supported),
    ("size", Supported),
    ("backup", Supported),
    ("standby", Supported),
];
pub(crate) const BACKUP: &[Key] = &[
    ("to", Supported),
    ("secret", Supported),
    ("schedule", Supported),
    ("keep", Supported),
    ("before", Supported),
    ("after", Supported),
];
pub(crate) const BACKUP_KEEP: &[Key] = &[
    ("last", Supported),
    ("hourly", Supported),
    ("daily", Supported),
    ("weekly", Supported),
    ("monthly", Supported),
    ("yearly", Supported),
];
pub(crate) const STANDBY: &[Key] = &[("every", Supported), ("promote", Supported), ("max_age", Supported)];
pub(crate) const DISRUPTION: &[Key] = &[("max_unavailable", Supported), ("group", Supported)];
/// `x-gantry` at the top level.
pub(crate) const X_GANTRY_TOP: &[Key] = &[
    ("placement", Supported),
    ("traefik_labels", Supported),
    ("traefik_tls", Supported),
    ("traefik_file", Supported),
    ("project_paths", Supported),
];
pub(crate) const X_GANTRY_TOP_PLACEMENT: &[Key] = &[("strategy", Supported)];
pub(crate) const X_GANTRY_PLACEMENT: &[Key] = &[
    ("strategy", Supported),
    ("rebalance", Supported),
    ("gang", Supported),
    ("gang_min", Supported),
    ("constraints", Supported),
    ("affinities", Supported),
    ("spread", Supported),
    ("service_affinity", Supported),
    ("tolerations", Supported),
    ("priority", Supported),
    ("volumes", Supported),
];
pub(crate) const AFFINITY: &[Key] = &[("constraint", Supported), ("weight", Supported)];
pub(crate) const SPREAD: &[Key] = &[("by", Supported), ("max_skew", Supported)];
pub(crate) const SERVICE_AFFINITY: &[Key] = &[
    ("service", Supported),
    ("within", Supported),
    ("rule", Supported),
    ("weight", Supported),
];
pub(crate) const TOLERATION: &[Key] = &[("key", Supported), ("value", Supported), ("effect", Supported)];

#[cfg(test)]
mod tests {
    use super::*;

    /// The field lists of the Compose specification.
    const SPECIFIED: &[(&[&[Key]], &str)] = &[
        (
            &[SERVICE],
            "image build pull_policy platform command entrypoint working_dir user group_add tty stdin_open init hostname \
             domainname container_name environment env_file labels label_file annotations depends_on profiles extends scale \
             links external_links volumes_from restart stop_signal stop_grace_period healthcheck post_start pre_stop networks \
             network_mode ports expose dns dns_opt dns_search extra_hosts mac_address ipc pid uts userns_mode cgroup \
             cgroup_parent isolation runtime cpus cpu_count cpu_percent cpu_shares cpu_quota cpu_period cpu_rt_period \
             cpu_rt_runtime cpuset mem_limit mem_reservation mem_swappiness memswap_limit oom_kill_disable oom_score_adj \
             pids_limit shm_size ulimits sysctls blkio_config storage_opt cap_add cap_drop privileged read_only security_opt \
             credential_spec device_cgroup_rules devices gpus volumes tmpfs configs secrets models logging develop deploy \
             attach provider use_api_socket",
        ),
        (
            &[DEPLOY],
            "mode endpoint_mode replicas labels placement resources restart_policy update_config rollback_config",
        ),
        (
            &[PLACEMENT, PREFERENCE],
            "constraints preferences max_replicas_per_node spread",
        ),
        (
            &[RESOURCES, LIMITS, RESERVATIONS],
            "limits reservations cpus memory pids generic_resources devices",
        ),
        (&[RESTART_POLICY], "condition delay max_attempts window"),
        (
            &[UPDATE_CONFIG],
            "parallelism delay failure_action monitor max_failure_ratio order",
        ),
        (
            &[BUILD],
            "context dockerfile dockerfile_inline args target labels tags platforms network pull no_cache cache_from cache_to \
             additional_contexts secrets ssh entitlements privileged provenance sbom shm_size ulimits extra_hosts",
        ),
        (&[PORT], "name mode host_ip target published protocol app_protocol"),
        (
            &[MOUNT],
            "type source target read_only bind volume tmpfs image consistency",
        ),
        (&[MOUNT_BIND], "propagation create_host_path recursive selinux"),
        (&[MOUNT_VOLUME], "nocopy subpath labels"),
        (&[MOUNT_TMPFS], "size mode"),
        (
            &[ATTACHMENT],
            "aliases interface_name ipv4_address ipv6_address mac_address priority gw_priority link_local_ips driver_opts",
        ),
        (
            &[HEALTHCHECK],
            "test interval timeout retries start_period start_interval disable",
        ),
        (
            &[TOP],
            "version name include services jobs networks volumes secrets configs models",
        ),
        (
            &[NETWORK],
            "name external internal labels driver driver_opts ipam attachable enable_ipv4 enable_ipv6",
        ),
        (&[VOLUME], "name external labels driver driver_opts"),
        (&[CONFIG], "name external file content environment"),
        (&[SECRET], "name external file environment"),
    ];

    #[test]
    fn every_key_of_the_specification_is_listed() {
        for (tables, keys) in SPECIFIED {
            for key in keys.split_whitespace() {
                let found = tables.iter().any(|table| table.iter().any(|(name, _)| *name == key));
                assert!(found, "'{key}' is in no table");
            }
        }
    }

    #[test]
    fn no_key_is_listed_twice() {
        for (tables, _) in SPECIFIED {
            for table in *tables {
                let mut names: Vec<_> = table.iter().map(|(name, _)| *name).collect();
                names.sort_unstable();
                let count = names.len();
                names.dedup();
                assert_eq!(names.len(), count, "{names:?}");
            }
        }
    }
}
