//! The access rule of every gRPC method. See `docs/design/access-control.md`.
//!
//! **Invariant:** a path without an entry never reaches a handler.

use bytes::Bytes;
use gantry_auth::resource::{
    BACKUPS, BINARIES, CLUSTER, IDENTITIES, IDENTITY_PROVIDERS, IMAGES, IMAGES_CONTENT, JOIN_TOKENS, KEYS, METRICS,
    NODES, NODES_PROXY, NOTIFICATIONS, REGISTRY_TOKENS, REPLICAS, SERVERS, SESSIONS,
};
use gantry_auth::verb::{CREATE, DELETE, GET, LIST, UPDATE, WATCH};
use gantry_auth::{Attributes, Scope};
use gantry_model::ApiError;
use gantry_model::object::Role;
use gantry_model::resource::Kind;
use gantry_proto::METHOD_PATHS;
use prost::Message;

use super::identity::Identity;
use super::requests::{self, Derived, Requirement};
use super::{replicas, summaries, volumes};

/// Derives the requirement of a call from its first message.
pub type Derive = Box<dyn Fn(Bytes, &Identity) -> Derived + Send + Sync>;

/// Who may call a method.
pub enum Rule {
    /// Any caller. The handler runs without a call.
    Public,
    /// A member with this role. The handler runs without a call.
    Member(Role),
    /// Any valid certificate.
    Certificate,
    /// Any valid credential.
    Authenticated,
    /// Any valid credential but that of a node, whose CPU time is not limited.
    User,
    /// A caller with this verb on this resource.
    Fixed(&'static str, &'static str, Scope),
    /// A caller with the permissions that the first message needs.
    ByRequest(Derive),
}

/// When an allowed call is recorded. A denied call always is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audit {
    /// Never.
    Read,
    /// Like `Before` if the request asks for the value of a secret, and otherwise never.
    Secret,
    /// With its first commit, or else after it returns.
    Write,
    /// Before it is admitted, because its effect is on a node or it reveals a key.
    Before,
}

/// The entry of one method.
pub struct Method {
    pub rule: Rule,
    pub audit: Audit,
    /// Whether the call can stay open, and must therefore be aborted when its caller loses access.
    pub is_stream: bool,
}

impl Rule {
    /// Returns the requirement as far as it is known without the request.
    pub fn requirement(&self) -> Requirement {
        match self {
            Self::Fixed(verb, resource, scope) => Requirement::of(Attributes::new(verb, resource, scope.clone())),
            Self::Public
            | Self::Member(_)
            | Self::Certificate
            | Self::Authenticated
            | Self::User
            | Self::ByRequest(_) => Requirement::default(),
        }
    }
}

/// Returns the entry for a path such as `/gantry.api.v1.Cluster/Apply`.
pub fn method(path: &str) -> Option<Method> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    Some(match (service, name) {
        ("gantry.internal.v1.Raft" | "gantry.internal.v1.NodeAgent", _) => {
            unary(Rule::Member(Role::Server), Audit::Read)
        }
        ("gantry.internal.v1.Relay", "Open") | ("gantry.internal.v1.Recovery", "Announce") => {
            unary(Rule::Member(Role::Server), Audit::Read)
        }
        ("gantry.internal.v1.ReverseTunnels", "RequestTunnel") => unary(Rule::Member(Role::Server), Audit::Read),
        ("gantry.internal.v1.Session", _) | ("gantry.internal.v1.ReverseTunnels", "Offer" | "Forward") => {
            unary(Rule::Member(Role::Agent), Audit::Read)
        }
        ("gantry.api.v1.Enrollment", "Enroll") | ("grpc.health.v1.Health", "Check" | "Watch") => {
            unary(Rule::Public, Audit::Read)
        }
        ("gantry.api.v1.Enrollment", "Renew") => unary(Rule::Certificate, Audit::Write),
        (
            "grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection",
            "ServerReflectionInfo",
        ) => stream(Rule::Authenticated, Audit::Read),
        ("gantry.api.v1.Keys", _) => keys(name)?,
        ("gantry.api.v1.Notifications", _) => notifications(name)?,
        ("gantry.api.v1.SignIn", _) => sign_in(name)?,
        ("gantry.api.v1.Summaries", _) => summary(name)?,
        ("gantry.api.v1.Cluster", _) => cluster(name)?,
        ("gantry.api.v1.Ci", _) => ci(name)?,
        ("gantry.api.v1.Diagnostics", "Diagnose" | "GetFindings") => {
            unary(Rule::Fixed(GET, SERVERS, Scope::Cluster), Audit::Read)
        }
        // Their handlers reach the state only through further requests with the caller's credential.
        (
            "gantry.api.v1.Manifests",
            "Check" | "Plan" | "Apply" | "ListObjectTypes" | "ListObjects" | "GetObject" | "EditObject",
        ) => unary(Rule::User, Audit::Read),
        ("gantry.api.v1.Engine", _) if METHOD_PATHS.contains(&path) => relayed(name),
        ("gantry.api.v1.Upgrade", "GetUpgradeStatus") => unary(Rule::Fixed(GET, BINARIES, Scope::Cluster), Audit::Read),
        ("gantry.api.v1.Upgrade", "StartUpgrade") => stream(by_request(requests::start_upgrade), Audit::Before),
        ("gantry.api.v1.Backups", "Create") => stream(Rule::Fixed(CREATE, BACKUPS, Scope::Cluster), Audit::Before),
        ("gantry.api.v1.Backups", "Confirm") => unary(Rule::Fixed(CREATE, BACKUPS, Scope::Cluster), Audit::Write),
        ("gantry.api.v1.Backups", "Resume") => unary(Rule::Fixed(UPDATE, SERVERS, Scope::Cluster), Audit::Write),
        ("gantry.api.v1.Usage", "GetResourceHistory") => read(requests::resource_history),
        ("gantry.api.v1.Usage", "ListProblems") => read(requests::list_problems),
        ("gantry.api.v1.Usage", "GetTrafficHistory" | "GetRequestStatistics") => read(requests::traffic_history),
        ("gantry.api.v1.Usage", "ListNodeUsage") => unary(Rule::Fixed(GET, METRICS, Scope::Cluster), Audit::Read),
        ("gantry.api.v1.Capacity", "GetAdvice") => read(requests::advice),
        ("gantry.api.v1.Capacity", "PlanConsolidation") => read(requests::plan_consolidation),
        ("gantry.api.v1.Capacity", "Consolidate" | "CancelConsolidation") => {
            unary(Rule::Fixed(UPDATE, CLUSTER, Scope::Cluster), Audit::Write)
        }
        ("gantry.api.v1.Access", "WhoAmI") => unary(Rule::Authenticated, Audit::Read),
        ("gantry.api.v1.Access", "ReviewAccess") => unary(by_caller(requests::review_access), Audit::Read),
        ("gantry.api.v1.Access", "CreateToken") => unary(by_caller(requests::create_user_token), Audit::Write),
        ("gantry.api.v1.Access", "ListAuditRecords") => read(requests::list_audit_records),
        ("gantry.api.v1.Access", "ListUsers") => read(requests::list_users),
        ("gantry.api.v1.Access", "BindRole") => write(requests::bind_role),
        ("gantry.api.v1.Resources", "Get") => unary(by_request(requests::get_resource), Audit::Secret),
        ("gantry.api.v1.Resources", "List") => unary(by_request(requests::list_resources), Audit::Secret),
        ("gantry.api.v1.Resources", "Watch") => stream(by_request(requests::watch_resources), Audit::Secret),
        ("gantry.api.v1.Resources", "Create") => write(requests::create_resource),
        ("gantry.api.v1.Resources", "Update") => write(requests::update_resource),
        ("gantry.api.v1.Resources", "UpdateData") => write(requests::update_data),
        ("gantry.api.v1.Resources", "Delete") => write(requests::delete_resource),
        _ => return None,
    })
}

fn cluster(name: &str) -> Option<Method> {
    let cluster_list = |resource| unary(Rule::Fixed(LIST, resource, Scope::Cluster), Audit::Read);
    let cluster_write = |verb, resource| unary(Rule::Fixed(verb, resource, Scope::Cluster), Audit::Write);
    Some(match name {
        "ListNamespaces" => read(requests::list_namespaces),
        "FindReplicas" => read(requests::find_replicas),
        "ListProjectDirectories" => read(requests::list_project_directories),
        "ListEvents" => read(requests::list_events),
        "WatchEvents" => stream(by_request(requests::watch_events), Audit::Read),
        // Its handler omits the other namespaces.
        "WatchWorkloads" => stream(Rule::Fixed(WATCH, REPLICAS, Scope::Shared), Audit::Read),
        "ListImages" => unary(Rule::Fixed(LIST, IMAGES, Scope::Shared), Audit::Read),
        "ListTokens" => cluster_list(JOIN_TOKENS),
        "ListRegistryTokens" => cluster_list(REGISTRY_TOKENS),
        "ListIdentities" => cluster_list(IDENTITIES),
        "Apply" => write(requests::apply),
        "ListReleases" => read(requests::list_releases),
        "RollbackProject" => write(requests::rollback_project),
        "Plan" => read(requests::plan),
        "Delete" => write(requests::delete),
        "StopServices" | "StartServices" | "RestartServices" => write(requests::suspend_services),
        "ControlReplica" => write(requests::control_replica),
        "ScaleService" => write(requests::scale_service),
        "UpdateService" => write(requests::update_service),
        "RollbackService" => write(requests::rollback_service),
        "RestartService" => write(requests::restart_service),
        "ControlRollout" => write(requests::control_rollout),
        "ControlCronJob" => write(requests::control_cron_job),
        "Explain" => read(requests::explain),
        "UpdateNode" => cluster_write(UPDATE, NODES),
        "MoveVolume" => write(volumes::move_volume),
        "CancelVolumeMove" => write(volumes::cancel_volume_move),
        "AdoptVolume" => write(volumes::adopt_volume),
        "GetVolumeMove" => read(volumes::get_volume_move),
        "BackUpVolume" => stream(by_request(volumes::back_up_volume), Audit::Before),
        "CancelVolumeBackup" => write(volumes::back_up_volume),
        "ListVolumeSnapshots" => read(volumes::list_volume_snapshots),
        "RestoreVolume" => write(volumes::restore_volume),
        "CloneVolume" => write(volumes::clone_volume),
        "PromoteVolume" => write(volumes::promote_volume),
        "ListRecoverableVolumes" => unary(Rule::Fixed(CREATE, NODES_PROXY, Scope::Cluster), Audit::Read),
        "DeleteCsiVolume" => write(volumes::delete_csi_volume),
        "UndeleteVolume" => unary(by_request(volumes::undelete_volume), Audit::Before),
        "ListMachinePools" => cluster_list(NODES),
        "RemoveNode" => cluster_write(DELETE, NODES),
        "ClusterStatus" | "GetClusterConfig" => unary(Rule::Fixed(GET, CLUSTER, Scope::Shared), Audit::Read),
        "UpdateCluster" | "CheckSignatures" => cluster_write(UPDATE, CLUSTER),
        "ChangeServer" => cluster_write(UPDATE, SERVERS),
        "CreateToken" => cluster_write(CREATE, JOIN_TOKENS),
        "RevokeTokens" => cluster_write(DELETE, JOIN_TOKENS),
        "RevokeIdentity" => cluster_write(DELETE, IDENTITIES),
        "CreateRegistryToken" => cluster_write(CREATE, REGISTRY_TOKENS),
        "RevokeRegistryToken" => cluster_write(DELETE, REGISTRY_TOKENS),
        "Logs" => stream(by_request(requests::logs), Audit::Read),
        "PurgeLogs" => unary(by_request(requests::purge_logs), Audit::Before),
        "Exec" => stream(by_request(requests::exec), Audit::Before),
        "PortForward" => stream(by_request(requests::port_forward), Audit::Before),
        "ImportImage" => stream(by_request(requests::import_image), Audit::Write),
        "ExportImage" => stream(Rule::Fixed(GET, IMAGES_CONTENT, Scope::Cluster), Audit::Read),
        "RemoveImage" => write(requests::remove_image),
        "SetTags" => write(requests::set_tags),
        _ => return None,
    })
}

fn ci(name: &str) -> Option<Method> {
    Some(match name {
        "AddCiRule" => unary(Rule::Fixed(CREATE, IDENTITY_PROVIDERS, Scope::Cluster), Audit::Write),
        "ListCiRules" => unary(Rule::Fixed(LIST, IDENTITY_PROVIDERS, Scope::Cluster), Audit::Read),
        "RemoveCiRule" => unary(Rule::Fixed(DELETE, IDENTITY_PROVIDERS, Scope::Cluster), Audit::Write),
        "ExchangeCiToken" => unary(Rule::Public, Audit::Read),
        // Their handlers check the caller's CI rule, or else its permission to update the namespace.
        "OpenPreview" | "ClosePreview" => unary(Rule::User, Audit::Write),
        _ => return None,
    })
}

fn summary(name: &str) -> Option<Method> {
    let rule = match name {
        "GetRevisionText" => return Some(read(summaries::revision_text)),
        "WatchOverview" => Rule::Fixed(GET, CLUSTER, Scope::Shared),
        "WatchNodes" | "WatchNode" => Rule::Fixed(WATCH, NODES, Scope::Shared),
        "WatchImages" => Rule::Fixed(LIST, IMAGES, Scope::Shared),
        "WatchApplications" | "WatchServices" => by_request(summaries::services),
        "WatchService" => by_request(summaries::service),
        "WatchEventSummaries" => by_request(summaries::events),
        "WatchReplicas" => by_request(summaries::replicas),
        "WatchVolumes" => by_request(summaries::volumes),
        "WatchRoutes" => by_request(summaries::routes),
        "WatchUrl" => Rule::Fixed(WATCH, Kind::Route.plural(), Scope::Shared),
        "WatchConfigs" => by_request(summaries::configs),
        "WatchSecrets" => by_request(summaries::secrets),
        _ => return None,
    };
    Some(stream(rule, Audit::Read))
}

fn keys(name: &str) -> Option<Method> {
    let admin = |verb, audit| unary(Rule::Fixed(verb, KEYS, Scope::Cluster), audit);
    Some(match name {
        "ListServerKeys" | "GetCa" => admin(LIST, Audit::Read),
        "GetUnlockKey" => admin(GET, Audit::Before),
        "RotateDataKeys" | "RotateCa" => admin(UPDATE, Audit::Write),
        "GetServerKeys" => unary(Rule::Member(Role::Server), Audit::Read),
        "SyncTrust" => unary(Rule::Certificate, Audit::Read),
        _ => return None,
    })
}

fn sign_in(name: &str) -> Option<Method> {
    let admin = |verb, resource, audit| unary(Rule::Fixed(verb, resource, Scope::Cluster), audit);
    Some(match name {
        "ListSignInOptions" | "StartSignIn" | "FinishSignIn" | "SignOut" => unary(Rule::Public, Audit::Read),
        "CertifySession" => unary(Rule::User, Audit::Write),
        "SetProvider" => admin(UPDATE, IDENTITY_PROVIDERS, Audit::Write),
        "ListProviders" => admin(LIST, IDENTITY_PROVIDERS, Audit::Read),
        "RemoveProvider" => admin(DELETE, IDENTITY_PROVIDERS, Audit::Write),
        "ListSessions" => admin(LIST, SESSIONS, Audit::Read),
        "RevokeSessions" => admin(DELETE, SESSIONS, Audit::Write),
        _ => return None,
    })
}

fn notifications(name: &str) -> Option<Method> {
    let (verb, audit) = match name {
        "AddChannel" => (CREATE, Audit::Write),
        "ListChannels" => (LIST, Audit::Read),
        "RemoveChannel" => (DELETE, Audit::Write),
        "TestChannel" => (UPDATE, Audit::Write),
        _ => return None,
    };
    Some(unary(Rule::Fixed(verb, NOTIFICATIONS, Scope::Cluster), audit))
}

/// The methods of `Engine`. One that is not listed counts as a write.
fn relayed(name: &str) -> Method {
    let proxy = Rule::Fixed(CREATE, NODES_PROXY, Scope::Cluster);
    match name {
        "PullImage" => stream(by_request(requests::pull_image), Audit::Before),
        "Build" => stream(by_request(requests::build), Audit::Before),
        "Attach" => stream(by_request(replicas::attach), Audit::Before),
        "CopyFrom" => stream(by_request(replicas::copy_from), Audit::Before),
        "StatPath" => stream(by_request(replicas::copy_from), Audit::Read),
        "CopyTo" => stream(by_request(replicas::copy_to), Audit::Before),
        "RestartContainer" | "StopContainer" => stream(by_request(replicas::restart), Audit::Before),
        "RemoveContainer" => stream(by_request(replicas::remove), Audit::Before),
        "KillContainer" => stream(by_request(replicas::kill), Audit::Before),
        "StartContainer" | "PauseContainer" | "UnpauseContainer" => stream(by_request(replicas::enter), Audit::Before),
        "InspectContainer" | "DiffContainer" | "ExportContainer" => stream(by_request(replicas::enter), Audit::Read),
        // The command is recorded and admitted when `Exec` runs it.
        "CreateExec" => stream(by_request(replicas::create_exec), Audit::Read),
        "InspectExec" => stream(by_request(replicas::inspect_exec), Audit::Read),
        "ResizeTerminal" => stream(by_request(replicas::resize_terminal), Audit::Read),
        "TopContainer" => stream(by_request(replicas::top), Audit::Read),
        "StatsContainers" => stream(by_request(replicas::stats), Audit::Read),
        "DescribeEngine" | "WaitContainer" | "ListContainers" | "WatchEvents" | "ListVolumes" | "InspectVolume"
        | "ListImages" | "ListNetworks" | "InspectNetwork" | "InspectImage" | "ImageHistory" | "DiskUsage"
        | "IngressReport" | "Logs" => stream(proxy, Audit::Read),
        _ => stream(proxy, Audit::Before),
    }
}

/// Returns the rule of a method whose first message and caller determine its requirement.
fn by_caller<T: Message + Default + 'static>(derive: impl Fn(T, &Identity) -> Derived + Send + Sync + 'static) -> Rule {
    Rule::ByRequest(Box::new(move |message: Bytes, identity: &Identity| {
        let request = T::decode(message).map_err(|error| ApiError::invalid("request", error.to_string()));
        derive(request?, identity)
    }))
}

fn by_request<T: Message + Default + 'static>(derive: fn(T) -> Derived) -> Rule {
    by_caller(move |request: T, _: &Identity| derive(request))
}

fn read<T: Message + Default + 'static>(derive: fn(T) -> Derived) -> Method {
    unary(by_request(derive), Audit::Read)
}

fn write<T: Message + Default + 'static>(derive: fn(T) -> Derived) -> Method {
    unary(by_request(derive), Audit::Write)
}

fn unary(rule: Rule, audit: Audit) -> Method {
    Method {
        rule,
        audit,
        is_stream: false,
    }
}

fn stream(rule: Rule, audit: Audit) -> Method {
    Method {
        rule,
        audit,
        is_stream: true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_has_an_entry_and_only_enrollment_and_sign_in_are_public() {
        let public = [
            "/gantry.api.v1.Ci/ExchangeCiToken",
            "/gantry.api.v1.Enrollment/Enroll",
            "/gantry.api.v1.SignIn/ListSignInOptions",
            "/gantry.api.v1.SignIn/StartSignIn",
            "/gantry.api.v1.SignIn/FinishSignIn",
            "/gantry.api.v1.SignIn/SignOut",
        ];
        for path in METHOD_PATHS {
            let entry = method(path).expect(path);
            let is_public = matches!(entry.rule, Rule::Public);
            assert_eq!(is_public, public.contains(path), "{path}");
        }
    }

    #[test]
    fn unknown_paths_have_no_entry() {
        for path in [
            "",
            "/",
            "/gantry.api.v1.Cluster/Other",
            "/gantry.api.v1.Cluster/Apply/",
            "/gantry.api.v1.Engine/Other",
            "/gantry.api.v1.Engine/PullImage/../CreateContainer",
            "//gantry.api.v1.Enrollment/Enroll",
        ] {
            assert!(method(path).is_none(), "{path}");
        }
    }
}
