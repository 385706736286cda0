//! User-supplied specs. An [`Application`] is a resolved Compose file that no longer depends on the client's machine.

mod application;
mod autoscale;
mod balance;
mod behavior;
mod build;
mod build_cache;
mod confidential;
mod container;
mod cron;
mod data_paths;
mod demand;
mod devices;
mod disruption;
mod docker_socket;
mod environment;
mod follow;
mod gang;
pub mod generated_name;
mod health;
mod identity;
mod image_layout;
mod image_mount;
mod image_pull;
mod ingress;
mod job;
mod join;
mod kubernetes_store;
mod local_data;
mod log;
mod mount;
mod placement;
mod policy;
mod port;
mod probe;
mod project_mount;
mod projection;
mod provenance;
mod replication;
mod resize;
mod resources;
mod restart;
mod rollout;
mod service;
mod stateful;
mod taint;
mod template;
mod texts;
mod volume_policy;

pub use application::{Application, DataSpec, NetworkSpec, VolumeSpec};
pub use autoscale::{
    Autoscale, MetricTarget, ScaleTarget, ScaleTargetError, ScalingAlgorithm, ScalingBehavior, ScalingPolicy,
    ScalingRules, ScheduledBounds, Usage,
};
pub use balance::Balance;
pub use behavior::{Behavior, Semantics};
pub use build::{BuildSecret, BuildSpec};
pub use build_cache::{BuildCache, BuildCacheError};
pub use confidential::{HIDDEN, LABEL_CONFIDENTIAL};
pub use container::{
    ContainerSpec, DeviceSpec, DnsPolicy, NamespaceMode, Ulimit, UlimitError, User, UserNamespace, WritableLayer,
};
pub use cron::{Concurrency, CronError, CronSchedule, CronSpec};
pub use data_paths::DataPath;
pub use demand::{DemandSpec, QUEUE_SIZE, QUEUE_TIMEOUT, SLEEP_AFTER};
pub use devices::{DeviceGrant, GPU_KIND, WHOLE_DEVICE, format_devices, is_device, parse_device_fraction};
pub use disruption::{Amount, SharedBudget};
pub use environment::{
    EnvFrom, EnvValue, EnvVar, Environment, Expansion, FileKey, ServiceLinks, ValueSource, expand_variables,
};
pub use follow::{FOLLOW_INTERVAL, FollowSpec};
pub use gang::{GANG_REPLICAS_MAX, Gang};
pub use health::{HealthCheck, HealthTest};
pub use identity::{Identity, LABEL_COMPLETION_INDEX, PodNaming, container_run_id, object_uid, pod_uid};
pub use image_layout::ImageLayout;
pub use image_mount::ImageMount;
pub use image_pull::{ImagePullSpec, PullOptions, PullPolicy};
pub use ingress::{
    ACME_DIRECTORY, Acme, AcmeDns, BACKEND_IDLE_TIMEOUT_MAX, BACKEND_WEIGHT_MAX, BODY_BUFFER_MEMORY, BackendRef,
    BackendTls, BackendTransport, BackendTrust, BasicAuth, Compression, ComputedHeader, ConditionalRewrite, Conditions,
    ContentEncoding, CookieAttributes, Cors, DirectResponse, ErrorPage, Expression, Filters, FixedResponse,
    ForwardAuth, HOST_LENGTH_MAX, HashSource, HeaderChanges, HeaderTarget, HostPattern, HttpRequest, INGRESS_RETRIES,
    INGRESS_RETRIES_MAX, INGRESS_TIMEOUT, IngressRule, IngressTls, Maintenance, Matcher, Meter, Mirror, Mismatch,
    PAGE_BYTES_MAX, PathPattern, PathRewrite, PatternError, PlainRequest, Precedence, Protections, ProxyConventions,
    REDIRECT_STATUSES, REQUEST_STEPS_MAX, RateLimit, Redirect, RegexError, RegexScope, RequestVariables,
    ResolvedBackend, RuleSource, SameSite, Scheme, SecretRef, StepBudget, StickyCookie, SubjectAltName,
    UnknownEncoding, UpstreamProtocol, UrlRedirect, ValueMatch, WeightedBackend, WorkError, challenge_token,
    compile_regex, is_variable, split_template,
};
pub use job::{
    CONDITION_DISRUPTED, ConditionPattern, FailureEffect, FailureRule, IndexRange, JobSpec, OneOff, SuccessRule,
};
pub use join::{Join, JoinKind, JoinSource};
pub use kubernetes_store::{TOKEN_DIRECTORY, TOKEN_SHARED_VOLUME};
pub use local_data::{LocalKind, anonymous_prefix, anonymous_service_prefix, anonymous_volume, is_anonymous_volume};
pub use log::{
    KeySelection, LogDriver, LogDriverError, LogDriverKind, LogDriverSettings, LogLimits, LogOptionError,
    SyslogAddress, SyslogFormat, expand_log_tag,
};
pub use mount::{
    DataItems, DataKind, DataMount, DataMountError, HostPathType, Mount, MountKind, MountedSize, Propagation,
    SubmittedVolume, TMPFS_HINT, TmpfsError, UNUSED_TARGET_PREFIX, VOLUME_SLOT, VolumeDevice, VolumeOptionError,
};
pub use placement::{
    Affinity, Bound, Constraint, ConstraintKey, ConstraintOp, ConstraintSet, LabelAffinity, LabelSpread,
    PREFERENCES_MAX, PRIORITY_MAX, Placement, PlacementError, Preference, Rebalance, ServiceAffinity,
    ServiceAffinityRule, Strategy, VolumeRule, WEIGHT_MAX, version_parts,
};
pub use policy::{PolicyError, PolicyPeer, PolicyPorts, PolicyRule};
pub use port::{ContainerPort, PORT_AUTO_MAX, PORT_AUTO_MIN, PortMapping, PortMode, PortSpec, Protocol};
pub use probe::{ExecHook, Hook, Hooks, HttpGet, Probe, ProbeAction, Probes};
pub use project_mount::{
    Delivery, LABEL_PROJECT_NAMESPACE, PROJECT_BYTES_MAX, PROJECT_CONTENT, PROJECT_ENTRIES_MAX, ProjectMount,
};
pub use projection::{DataReference, FileSource, PodField, ProjectedFile, Projection, TokenProjection};
pub use provenance::{Provenance, ProvenanceError};
pub use replication::Replication;
pub use resize::Resize;
pub use resources::{BlockIo, GenericResource, MEMORY_LIMIT_MIN, Resources, SwapLimit};
pub use restart::{ExitCodes, RestartCondition, RestartPolicy};
pub use rollout::{
    CanaryStep, FailureAction, PROGRESS_DEADLINE, Replacement, RolloutEngine, RolloutLimits, RolloutStrategy,
    TrialConfig, UpdateConfig, UpdateOrder,
};
pub use service::{Dependency, DependencyCondition, EndpointMode, Mode, NetworkAttachment, ServiceSpec};
pub use stateful::{StartOrder, Stateful};
pub use taint::{Taint, TaintEffect, Toleration};
pub use template::{
    Container, ReplicaTemplate, RuntimeClass, SharedMount, SharedVolume, TerminationMessage, UnknownHandler,
};
pub use volume_policy::{BackupPolicy, Retention, STANDBY_INTERVAL_MIN, StandbyPolicy, VolumePolicy};
