//! Classifies every field of a [`ServiceSpec`] as hidden from viewers or public.
//!
//! `ForwardAuth { Hidden: url sign_in; Other: method ... }` means that the two URLs are replaced if they come from `.env`. A class applies
//! to the strings in a field and in its lists and map values. A struct or enum in a field has its own entry, whatever the field's class.
//!
//! **Invariant:** each entry is an exhaustive pattern, and each field's type needs an entry, so a new field or variant at any depth does
//! not compile until it is classified. Types that are `Copy` hold no string, and are exempt while they remain so.
//!
//! Public are names, images, ports, hosts and paths, which identify things throughout the cluster, what every client of the ingress sees,
//! and what only a Kubernetes object sets. Whatever else can carry a password or a token is hidden.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU8;

use super::*;
use crate::address_range::Cidr;
use crate::csi::{ClaimAccess, CsiInlineVolume};
use crate::net::{Ipv4Net, LinkName};
use crate::{
    BoxedOrDefault, ByteSize, DataId, DurationMs, MilliCpu, Name, NodeId, QualifiedName, ServiceId, SmallMap,
    StaticDefault, Text,
};

pub(super) type Visit<'a> = &'a mut dyn FnMut(&mut String);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// The strings are hidden if they are confidential.
    Hidden,
    /// The strings are public.
    Other,
}

pub(super) trait Classified {
    /// Visits the hidden texts of a value that is in a field of this class.
    fn visit(&mut self, class: Class, visit: Visit<'_>);

    /// Visits every text that can be confidential.
    fn visit_hidden(&mut self, visit: Visit<'_>) {
        self.visit(Class::Other, visit);
    }
}

macro_rules! structs {
    ($($type:ident { $($class:ident: $($field:ident)+;)+ })+) => {$(
        impl Classified for $type {
            fn visit(&mut self, _: Class, visit: Visit<'_>) {
                let Self { $($($field,)+)+ } = self;
                $($(Classified::visit($field, Class::$class, visit);)+)+
            }
        }
    )+};
}

/// A class applies to all fields of a variant, unless the variant has braces.
macro_rules! enums {
    ($($type:ident { $(
        $variant:ident $(($class:ident: $($item:ident)+))? $({ $($field_class:ident: $($field:ident)+;)+ })?,
    )+ })+) => {$(
        impl Classified for $type {
            fn visit(&mut self, _: Class, visit: Visit<'_>) {
                match self {$(
                    Self::$variant $(($($item),+))? $({ $($($field,)+)+ })? => {
                        $($(Classified::visit($item, Class::$class, visit);)+)?
                        $($($(Classified::visit($field, Class::$field_class, visit);)+)+)?
                    }
                )+}
            }
        }
    )+};
}

macro_rules! without_strings {
    ($($type:ty,)+) => {$(
        impl Classified for $type {
            fn visit(&mut self, _: Class, _: Visit<'_>) {
                // It compiles only if the type is `Copy`.
                let _copy = *self;
            }
        }
    )+};
}

structs! {
    BackupPolicy { Hidden: before after; Other: to secret schedule keep; }
    BasicAuth { Hidden: users; Other: secret realm user_header strips_authorization; }
    ComputedHeader { Hidden: value; Other: target name appends; }
    ConditionalRewrite { Hidden: replacement; Other: pattern status reroutes; }
    ContainerSpec {
        Hidden: entrypoint command labels;
        Other: image image_digest environment env_from service_links expansion user run_as_group run_as_non_root
            group_add working_dir hostname init read_only tty stdin_open privileged no_new_privileges seccomp_unconfined
            cap_add cap_drop mounts create_subpaths non_recursive_read_only project_mounts image_mounts configs secrets
            healthcheck stop_signal stop_grace_period ulimits sysctls extra_hosts dns_policy dns dns_search dns_opt
            shm_size writable_layer writable_layer_limit oom_score_adj domainname devices cdi_devices
            device_cgroup_rules pid ipc uts cgroup userns seccomp_profile apparmor_profile system_paths_unconfined log;
    }
    DirectResponse { Hidden: body content_type; Other: status; }
    ErrorPage { Hidden: path; Other: statuses html backend status relays_status; }
    ExecHook { Hidden: command environment; Other: user privileged working_dir; }
    ForwardAuth { Hidden: url sign_in; Other: backend method request_headers response_headers relays_denial; }
    HeaderChanges { Hidden: set add; Other: remove; }
    HttpGet { Hidden: path headers; Other: host port tls follows_redirects ignores_status; }
    LogDriver { Hidden: options; Other: kind; }
    Replication { Hidden: can_stop switchover member_lost; Other: role; }
    ReplicaTemplate {
        Hidden: labels;
        Other: init_containers containers volumes drain_timeout fs_group readiness_gates identity runtime resources
            replication;
    }
    ServiceSpec {
        Hidden: labels;
        Other: mode template image_pull placement restart update rollback endpoint_mode balance ports expose
            external_volumes volume_policies networks host_network policy depends_on restart_generation revisions_kept
            job cron autoscale demand stateful ingress behavior source confidential;
    }
    UrlRedirect { Hidden: location; Other: pattern status; }
    ValueMatch { Hidden: value; Other: name is_regex; }
    VolumeDevice { Hidden: options; Other: kind device; }

    Acme { Other: directory email dns; }
    AcmeDns { Other: secret domain; }
    Affinity { Other: constraint weight; }
    Autoscale {
        Other: min max cpu memory cpu_containers memory_containers requests_per_second concurrency metric algorithm
            scale_down_after schedule behavior;
    }
    MetricTarget { Other: service action per_replica; }
    BackendRef { Other: namespace frontend port resolved; }
    BackendTransport { Other: connect_timeout send_timeout idle_timeout retry_statuses retry_timeout; }
    BackendTls { Other: server_name trust subject_alt_names client_certificate; }
    Behavior {
        Other: semantics unique_slots constraints_only_at_placement replaces_rejected_replicas containers_share_users
            adds_image_groups containers_share_limits containers_share_processes always_applies_fs_group
            updates_images_in_place limits_bind_replicas;
    }
    BlockIo { Other: weight device_weight device_read_bps device_write_bps device_read_iops device_write_iops; }
    Compression { Other: encodings default_encoding size_min types excluded_types; }
    ConditionPattern { Other: kind status; }
    Conditions { Other: method headers query skips_rerouted priority; }
    Constraint { Other: key op value; }
    ConstraintSet { Other: constraints; }
    Container {
        Other: name spec resources sidecar runs_once pulls_at_start keeps_unhealthy start_after starts_before_ready
            restart_condition restarts_on ports probes hooks termination_message shared_mounts joins;
    }
    ContainerPort { Other: name port protocol; }
    CookieAttributes { Other: domain same_site is_secure allows_scripts is_partitioned; }
    Cors { Other: origins methods headers exposed_headers allows_credentials max_age; }
    CronSpec {
        Other: schedule time_zone concurrency starting_deadline history_succeeded history_failed suspend catches_up
            suspends_runs;
    }
    DataMount { Other: source id target uid gid mode items; }
    DataReference { Other: kind name optional; }
    DemandSpec { Other: sleep_after max_concurrency queue_size queue_timeout; }
    Dependency { Other: condition restart required; }
    DeviceSpec { Other: source target permissions; }
    EnvFrom { Other: source prefix; }
    EnvVar { Other: name value; }
    FailureRule { Other: effect container exit_codes is_inverted conditions; }
    Filters {
        Other: fixed_response requires_https https_status has_legacy_get_statuses url_redirects redirect rewrite_host
            prefers_https wants_default_certificate
            rewrites respond computed_headers
            rewrite_path forwards_prefix request_headers response_headers hsts mirrors
            fallback error_pages compression cors;
    }
    FixedResponse { Other: status reason; }
    FollowSpec { Other: versions interval window time_zone keeps_failed host_access applied_image; }
    ExitCodes { Other: codes is_inverted; }
    FileKey { Other: volume path key is_optional; }
    GenericResource { Other: kind value; }
    HealthCheck { Other: test interval timeout retries start_period start_interval; }
    Hooks { Other: post_start pre_stop; }
    Identity { Other: naming hostname subdomain is_hostname_qualified service_account; }
    ImageMount { Other: image image_digest target subpath; }
    ImagePullSpec { Other: images secrets pending follow; }
    IngressRule {
        Other: host path conditions is_stream backends protections filters conventions tls sticky timeout request_timeout
            backend_timeout retries body_max hash_by body_buffer transport;
    }
    IngressTls { Other: secret key acme; }
    JobSpec {
        Other: backoff_limit backoff_limit_per_slot failed_slots_max failure_rules success_rules is_work_queue
            awaits_exit deadline replica_deadline ttl one_off;
    }
    Join { Other: source kind; }
    Gang { Other: name min_replicas; }
    LabelAffinity { Other: selector namespaces namespace_selector within rule; }
    LabelSpread { Other: selector by max_skew min_domains ignores_constraints ignores_taints; }
    LogLimits { Other: size_max files_max driver; }
    Mirror { Other: backend numerator denominator; }
    Mount { Other: target read_only kind; }
    NetworkAttachment {
        Other: aliases links network internal ipv6 attachable ipv4_address subnet ipv6_address policy;
    }
    OneOff { Other: service attached; }
    Placement {
        Other: constraints preferences max_replicas_per_node strategy rebalance safe_to_move affinities service_affinity tolerations
            attached_volumes claim_access
            priority priority_class names_other_namespaces file_shares never_preempts scheduling_gates scheduler
            slot_offset ignores_cordon volumes image_volumes max_unavailable disruption_group
            alternatives label_affinity label_spread
            gang shared_budgets;
    }
    PolicyRule { Other: from ports; }
    PortSpec { Other: target published published_last protocol mode host_ip interface name; }
    Probe { Other: action initial_delay period timeout success_threshold failure_threshold stop_grace; }
    Probes { Other: startup readiness liveness; }
    ProjectMount { Other: source delivery; }
    ProjectedFile { Other: path mode source; }
    Projection { Other: files; }
    Protections { Other: deny allow rate_limits rate_limit_status basic forward; }
    PullOptions { Other: policy platform; }
    QualifiedName { Other: namespace name; }
    RateLimit { Other: requests period burst exempt; }
    Redirect { Other: scheme host port path status; }
    ResolvedBackend { Other: frontend port is_direct hostname; }
    Resources {
        Other: cpu_limit memory_limit pids_limit cpu_reservation memory_reservation generic_reservations cpu_shares
            cpuset_cpus cpuset_mems cpu_period_us cpu_rt_runtime_us cpu_rt_period_us memory_swap_limit memory_swappiness
            oom_kill_disable block_io hugetlb_limits device_permille;
    }
    RestartPolicy { Other: condition delay delay_max max_attempts window is_first_immediate restarts_interrupted; }
    RuntimeClass { Other: name handler; }
    ScalingBehavior { Other: up down; }
    ScalingRules { Other: window policies selects_least tolerance_permille; }
    ScheduledBounds { Other: from time_zone min max; }
    SecretRef { Other: source namespace id; }
    ServiceAffinity { Other: service within rule; }
    SharedBudget { Other: name selector min_available max_unavailable always_evicts_unready; }
    SharedMount { Other: volume target read_only subpath; }
    SharedVolume { Other: name memory size projection csi; }
    CsiInlineVolume { Other: driver fs_type attributes is_read_only publish_secret; }
    ClaimAccess { Other: volume is_block is_read_only; }
    StickyCookie { Other: name path max_age attributes; }
    SuccessRule { Other: indexes count; }
    TerminationMessage { Other: path falls_back_to_log; }
    TokenProjection { Other: audience lifetime; }
    Toleration { Other: key value effect duration; }
    TrialConfig { Other: max_error_permille max_latency test; }
    UpdateConfig {
        Other: parallelism batch_percent delay failure_action monitor max_failure_permille order allow_downtime
            progress_deadline strategy has_fixed_pace skips_trial trial;
    }
    User { Other: user group; }
    VolumePolicy { Other: volume size backup standby class needs_no_copy; }
    WeightedBackend { Other: target weight protocol tls request_headers response_headers; }
}

enums! {
    EnvValue { Text(Hidden: text), Unset, Source(Other: source), }
    HealthTest { Disabled, Image, Exec(Hidden: words), Shell(Hidden: line), }
    PathRewrite { Full(Hidden: path), Prefix(Hidden: prefix), Regex { Hidden: replacement; Other: pattern; }, }
    ProbeAction {
        Exec(Hidden: words), Http(Other: request), Tcp { Other: host port; }, Fail(Other: reason),
        Grpc { Other: port service; },
    }

    BackendTrust { System, Pem(Other: certificates), Secret(Other: secret), Unverified, }
    ConstraintKey { NodeId, Hostname, Ip, Role, Os, Arch, Kernel, NodeLabel(Other: key), EngineLabel(Other: key), }
    DataItems { Single, Key(Other: key), Directory, }
    Delivery { Copy { Other: image target read_only; }, Seed { Other: image volume; }, Bind { Other: node path; }, }
    FileSource {
        AllKeys(Other: source), Key { Other: source key; }, Field(Other: field), Token(Other: token), CaCertificate,
    }
    HashSource { Header(Other: name), Cookie(Other: name), Query(Other: name), Client, Host, Path, QueryString, }
    Hook { Exec(Other: exec), Http(Other: request), Fail(Other: reason), Sleep(Other: duration), }
    HostPattern { Exact(Other: host), Wildcard(Other: domain), Suffix(Other: domain), Any, }
    JoinSource { Container(Other: name), Service { Other: service container; }, Standalone(Other: name), }
    MountKind {
        Bind { Other: source create_host_path propagation subpath path_type; },
        Volume { Other: name node_name no_copy subpath device; },
        Tmpfs { Other: size mode options; },
    }
    NamespaceMode { Private, Shareable, Host, Container(Other: name), None, }
    PathPattern { Prefix(Other: path), Exact(Other: path), Regex(Other: pattern scope), }
    PodField {
        Constant(Other: text), Name, Uid, Index, Label(Other: key), Labels, Annotation { Other: key initial; },
        Annotations { Other: initial; }, NodeName, HostIp, PodIp, NodeCpu(Other: divisor), NodeMemory(Other: divisor),
        NodeDisk(Other: divisor),
    }
    PodNaming { Generated { Other: prefix; }, Ordinal { Other: prefix; }, Indexed { Other: prefix; }, Fixed(Other: name), }
    PolicyPeer { Service(Other: service), Namespace(Other: namespace), Net(Other: network), }
    Preference { Spread(Other: key), Even { Other: by max_skew; }, }
    RolloutEngine { Window(Other: limits), Batches(Other: config), }
    RolloutStrategy { Rolling, Canary { Other: steps; }, BlueGreen { Other: hold; }, }
    SubjectAltName { Dns(Other: name), Uri(Other: uri), }
    ValueSource { Key { Other: source key; }, Field(Other: field), File(Other: key), }
}

without_strings! {
    bool, u8, u16, u32, u64, i32, i64, NonZeroU8, IpAddr, Ipv4Addr, Ipv6Addr, ByteSize, DurationMs, MilliCpu, DataId,
    NodeId, ServiceId, ProxyConventions,
    Amount, Balance, CanaryStep, Cidr, Concurrency, ConstraintOp, ContentEncoding, DataKind, DependencyCondition,
    DnsPolicy,
    EndpointMode, Expansion, FailureAction, FailureEffect, HeaderTarget, HostPathType, IndexRange, Ipv4Net, JoinKind, LinkName,
    LogDriverKind, Mode, PolicyPorts, PortMode, Propagation, Protocol, PullPolicy, Rebalance, RegexScope,
    RestartCondition, Retention, RolloutLimits, ScaleTarget<ByteSize>, ScaleTarget<MilliCpu>, ScalingAlgorithm,
    ScalingPolicy, Scheme, Semantics, ServiceAffinityRule, ServiceLinks, StandbyPolicy, Stateful, Strategy, SwapLimit,
    TaintEffect, Ulimit, UpdateOrder, SameSite, UpstreamProtocol, UserNamespace, VolumeRule, WritableLayer,
}

impl Classified for String {
    fn visit(&mut self, class: Class, visit: Visit<'_>) {
        if class == Class::Hidden {
            visit(self);
        }
    }
}

impl Classified for Text {
    fn visit(&mut self, class: Class, visit: Visit<'_>) {
        if class == Class::Hidden {
            let mut text = self.to_string();
            visit(&mut text);
            *self = text.into();
        }
    }
}

/// The placeholder is no valid name.
impl Classified for Name {
    fn visit(&mut self, class: Class, _: Visit<'_>) {
        debug_assert!(class == Class::Other, "a name cannot be hidden");
    }
}

/// Its text only repeats its numbers.
impl Classified for CronSchedule {
    fn visit(&mut self, class: Class, _: Visit<'_>) {
        debug_assert!(class == Class::Other, "a schedule cannot be hidden");
    }
}

/// A name and its value.
impl Classified for (String, String) {
    fn visit(&mut self, class: Class, visit: Visit<'_>) {
        self.1.visit(class, visit);
    }
}

impl Classified for Environment {
    fn visit(&mut self, class: Class, visit: Visit<'_>) {
        visit_each(self.iter_mut(), class, visit);
    }
}

impl<T: Classified> Classified for Box<T> {
    fn visit(&mut self, class: Class, visit: Visit<'_>) {
        T::visit(self, class, visit);
    }
}

impl<T: Classified + StaticDefault> Classified for BoxedOrDefault<T> {
    fn visit(&mut self, class: Class, visit: Visit<'_>) {
        visit_each(self.as_set_mut(), class, visit);
    }
}

impl<T: Classified> Classified for Option<T> {
    fn visit(&mut self, class: Class, visit: Visit<'_>) {
        visit_each(self.as_mut(), class, visit);
    }
}

impl<T: Classified> Classified for Vec<T> {
    fn visit(&mut self, class: Class, visit: Visit<'_>) {
        visit_each(self.iter_mut(), class, visit);
    }
}

impl<K, V: Classified> Classified for BTreeMap<K, V> {
    fn visit(&mut self, class: Class, visit: Visit<'_>) {
        visit_each(self.values_mut(), class, visit);
    }
}

impl<K, V: Classified> Classified for SmallMap<K, V> {
    fn visit(&mut self, class: Class, visit: Visit<'_>) {
        visit_each(self.values_mut(), class, visit);
    }
}

fn visit_each<'a, T: Classified + 'a>(values: impl IntoIterator<Item = &'a mut T>, class: Class, visit: Visit<'_>) {
    for value in values {
        value.visit(class, visit);
    }
}
