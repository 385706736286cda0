//! The permissions that depend on a call's first message.
//!
//! **Invariant:** each function reads the message as its handler does. In particular, `NAMESPACE/NAME` overrides the namespace field
//! exactly where the handler looks the object up through `lookup`.

use std::collections::BTreeSet;

use gantry_auth::resource::{
    AUDIT, BINARIES, BUILDS, CLUSTER, CONFIGS, EVENTS, HOST_ACCESS, IMAGES, METRICS, NODES, NODES_PROXY, REPLICAS,
    REPLICAS_EXEC, REPLICAS_LOG, REPLICAS_PORT_FORWARD, SECRETS, SERVICES, SERVICES_SCALE, USERS_TOKEN,
};
use gantry_auth::verb::{CREATE, DELETE, GET, LIST, UPDATE, USE, WATCH};
use gantry_auth::{Attributes, Principal, Scope};
use gantry_leader::admission::data_references;
use gantry_leader::admission::policy::ExecOptions;
use gantry_model::build::BuildRequest;
use gantry_model::object::Role;
use gantry_model::resource::{GatewaySpec, Kind, ResourceKey, RouteSpec, image_namespace};
use gantry_model::spec::{DataKind, IngressRule, IngressTls, ReplicaTemplate, ServiceSpec};
use gantry_model::{ApiError, ImageReference, Name, ReplicaId, ServiceId};
use gantry_proto::api::resource::Spec;
use gantry_proto::{Convert, api};

use super::identity::Identity;
use crate::context::lookup::{binding_name, qualify};

/// What a call needs.
#[derive(Debug, Clone, Default)]
pub struct Requirement {
    /// The caller must have all of these. The first one describes the call in the audit log.
    pub permissions: Vec<Attributes>,
    /// The target as the caller named it, for the audit log. It may be an id or a prefix.
    pub target: String,
    /// Whether the handler resolves the target through `lookup`, so that it may be in any namespace of the permission.
    pub is_reference: bool,
    /// Whether the call stores nothing.
    pub is_dry_run: bool,
    /// Whether the response can hold the values of secrets, so that even a read or a dry run is audited.
    pub reveals_secrets: bool,
    /// Whether the caller needs none of the permissions, because the call concerns only the caller.
    pub is_self_service: bool,
    /// The replica to which a call of `Engine` is confined.
    pub replica: Option<(Name, ReplicaId)>,
    /// The options of the command that such a call creates.
    pub exec_options: ExecOptions,
    /// The user that the caller acts as, who must have the permissions instead.
    pub impersonation: Option<Impersonation>,
}

/// A caller's request to act as another user.
#[derive(Debug, Clone)]
pub struct Impersonation {
    /// That user.
    pub principal: Principal,
    /// That user's `uid` and `extra` in a `UserInfo`, or null.
    pub details: serde_json::Value,
    /// What the caller needs for it.
    pub permissions: Vec<Attributes>,
}

pub type Derived = Result<Requirement, ApiError>;

impl Requirement {
    pub fn of(permission: Attributes) -> Self {
        Self {
            target: permission.name.clone(),
            permissions: vec![permission],
            ..Self::default()
        }
    }

    /// Returns the principal as which `caller` makes the call.
    pub fn acting<'a>(&'a self, caller: &'a Principal) -> &'a Principal {
        self.impersonation.as_ref().map_or(caller, |other| &other.principal)
    }

    /// Returns each permission with the principal that must have it.
    pub fn checks<'a>(&'a self, caller: &'a Principal) -> impl Iterator<Item = (&'a Principal, &'a Attributes)> {
        let own = self.impersonation.iter().flat_map(|other| &other.permissions);
        let acting = self.acting(caller);
        let needed = self.permissions.iter().filter(move |_| !self.is_self_service);
        own.map(move |permission| (caller, permission))
            .chain(needed.map(move |permission| (acting, permission)))
    }

    pub fn new(verb: &str, resource: &str, scope: Scope) -> Self {
        Self::of(Attributes::new(verb, resource, scope))
    }

    pub fn add(&mut self, verb: &str, resource: &str, scope: Scope) {
        let permission = Attributes::new(verb, resource, scope);
        if self.permissions.last() != Some(&permission) {
            self.permissions.push(permission);
        }
    }

    pub fn targeting(mut self, target: &str) -> Self {
        self.target = target.to_string();
        self
    }

    fn by_reference(mut self) -> Self {
        self.is_reference = true;
        self
    }
}

fn missing_start(object: &str) -> ApiError {
    ApiError::invalid(object, "the first message must be a start message")
}

/// A permission on one service. Rules see the name unless it could be the id of another service.
pub fn on_service(verb: &str, resource: &str, (namespace, name): (&str, &str)) -> Requirement {
    let exact = if name.parse::<ServiceId>().is_ok() { "" } else { name };
    Requirement::of(Attributes::new(verb, resource, Scope::of(namespace)).named(exact)).targeting(name)
}

pub fn list_namespaces(request: api::ListNamespacesRequest) -> Derived {
    Ok(Requirement::new(
        LIST,
        Kind::Namespace.plural(),
        Scope::of(&request.namespace),
    ))
}

pub fn list_events(request: api::EventsRequest) -> Derived {
    Ok(Requirement::new(LIST, EVENTS, Scope::of(&request.namespace)))
}

pub fn watch_events(request: api::EventsRequest) -> Derived {
    Ok(Requirement::new(WATCH, EVENTS, Scope::of(&request.namespace)))
}

pub fn find_replicas(request: api::FindReplicasRequest) -> Derived {
    let (namespace, name) = qualify(&request.namespace, &request.name);
    Ok(Requirement::new(GET, REPLICAS, Scope::of(namespace)).targeting(name))
}

pub fn list_project_directories(request: api::ListProjectDirectoriesRequest) -> Derived {
    Ok(Requirement::new(LIST, SERVICES, Scope::of(&request.namespace)))
}

fn application(application: &api::Application, prune: bool) -> Derived {
    let scope = Scope::of(&application.namespace);
    let mut requirement = Requirement::default();
    for (resource, is_written) in [
        (SERVICES, true),
        (CONFIGS, !application.configs.is_empty()),
        (SECRETS, !application.secrets.is_empty()),
    ] {
        if is_written {
            requirement.add(UPDATE, resource, scope.clone());
            requirement.add(CREATE, resource, scope.clone());
        }
        if prune {
            requirement.add(DELETE, resource, scope.clone());
        }
    }
    // A service can mount whatever the application declares, including objects that already exist.
    for (resource, declared) in [(CONFIGS, &application.configs), (SECRETS, &application.secrets)] {
        if !declared.is_empty() && !application.services.is_empty() {
            requirement.add(GET, resource, scope.clone());
        }
    }
    for spec in application.services.values() {
        // The handler rejects a template that cannot be decoded.
        if let Ok(template) = ReplicaTemplate::from_proto(spec.template.clone()) {
            add_references(&mut requirement, &application.namespace, &template);
        }
    }
    let mut rules = Vec::new();
    for rule in application.services.values().flat_map(|spec| &spec.ingress) {
        rules.push(IngressRule::from_proto(rule.clone()).map_err(|error| error.within("ingress"))?);
    }
    add_certificates(&mut requirement, &application.namespace, rules.iter());
    let services: BTreeSet<&str> = application.services.keys().map(String::as_str).collect();
    Ok(requirement.targeting(&Vec::from_iter(services).join(",")))
}

pub fn apply(request: api::ApplyRequest) -> Derived {
    let missing = || ApiError::invalid("application", "is missing from the request");
    Ok(Requirement {
        is_dry_run: request.dry_run,
        ..application(request.application.as_ref().ok_or_else(missing)?, request.prune)?
    })
}

pub fn list_releases(request: api::ListReleasesRequest) -> Derived {
    Ok(Requirement::new(LIST, SERVICES, Scope::of(&request.namespace)))
}

/// The handler requires the further permissions that depend on the release.
pub fn rollback_project(request: api::RollbackProjectRequest) -> Derived {
    let mut requirement = Requirement::new(UPDATE, SERVICES, Scope::of(&request.namespace));
    requirement.add(CREATE, SERVICES, Scope::of(&request.namespace));
    requirement.is_dry_run = request.dry_run;
    Ok(requirement)
}

pub fn plan(request: api::PlanRequest) -> Derived {
    let mut requirement = match &request.application {
        Some(message) => application(message, request.prune)?,
        None => Requirement::default(),
    };
    if request.application.is_none() || !request.without_nodes.is_empty() {
        requirement.add(LIST, SERVICES, Scope::Cluster);
    }
    Ok(requirement)
}

/// The handler requires the permission for gateways, if the request deletes any.
pub fn delete(request: api::DeleteServicesRequest) -> Derived {
    let scope = Scope::of(&request.namespace);
    let mut requirement = Requirement::new(DELETE, SERVICES, scope.clone());
    if request.of_manifest || request.services.is_empty() {
        requirement.add(DELETE, CONFIGS, scope.clone());
        requirement.add(DELETE, SECRETS, scope);
    }
    if !request.of_manifest && request.services.is_empty() {
        requirement.add(DELETE, Kind::Frontend.plural(), Scope::of(&request.namespace));
        requirement.add(DELETE, Kind::Route.plural(), Scope::of(&request.namespace));
    }
    if request.volumes {
        requirement.add(DELETE, Kind::Volume.plural(), Scope::of(&request.namespace));
        requirement.add(CREATE, NODES_PROXY, Scope::Cluster);
    }
    requirement.is_dry_run = request.dry_run;
    Ok(requirement.targeting(&request.services.join(",")))
}

pub fn suspend_services(request: api::ServicesRequest) -> Derived {
    let mut requirement = Requirement::new(UPDATE, SERVICES, Scope::of(&request.namespace));
    requirement.is_dry_run = request.dry_run;
    Ok(requirement.targeting(&request.services.join(",")))
}

macro_rules! service_updates {
    ($($function:ident: $request:ident, $resource:ident;)*) => {$(
        pub fn $function(request: api::$request) -> Derived {
            Ok(on_service(UPDATE, $resource, qualify(&request.namespace, &request.service)).by_reference())
        }
    )*};
}

service_updates! {
    scale_service: ScaleServiceRequest, SERVICES_SCALE;
    update_service: UpdateServiceRequest, SERVICES;
    rollback_service: RollbackServiceRequest, SERVICES;
    restart_service: ServiceRequest, SERVICES;
    control_replica: ControlReplicaRequest, SERVICES;
    control_rollout: ControlRolloutRequest, SERVICES;
    control_cron_job: ControlCronJobRequest, SERVICES;
}

pub fn explain(request: api::ExplainRequest) -> Derived {
    if !request.node.is_empty() {
        return Ok(Requirement::new(LIST, REPLICAS, Scope::Cluster).targeting(&request.node));
    }
    let (namespace, name) = qualify(&request.namespace, &request.object);
    let mut requirement = Requirement::new(GET, SERVICES, Scope::of(namespace));
    // Without a namespace, the object may also be a node.
    if namespace.is_empty() {
        requirement.add(LIST, REPLICAS, Scope::Cluster);
    }
    Ok(requirement.targeting(name))
}

pub fn logs(request: api::LogsRequest) -> Derived {
    let (namespace, name) = qualify(&request.namespace, &request.replica);
    Ok(Requirement::new(GET, REPLICAS_LOG, Scope::of(namespace)).targeting(name))
}

/// Deleting a service would not delete its logs, but takes no more trust.
pub fn purge_logs(request: api::PurgeLogsRequest) -> Derived {
    let mut requirement = Requirement::new(DELETE, SERVICES, Scope::of(&request.namespace));
    requirement.add(GET, REPLICAS_LOG, Scope::of(&request.namespace));
    Ok(requirement.targeting(&request.service))
}

/// Any viewer may ask for all problems. The handler leaves out what the caller could not get from `explain`.
pub fn list_problems(request: api::ListProblemsRequest) -> Derived {
    Ok(match request.namespace.as_str() {
        "" => Requirement::new(GET, CLUSTER, Scope::Shared),
        namespace => Requirement::new(GET, SERVICES, Scope::of(namespace)),
    })
}

pub fn resource_history(request: api::ResourceHistoryRequest) -> Derived {
    Ok(match request.node.as_str() {
        "" => Requirement::new(GET, METRICS, Scope::of(&request.namespace)).targeting(&request.service),
        node => Requirement::new(GET, METRICS, Scope::Cluster).targeting(node),
    })
}

pub fn traffic_history(request: api::TrafficHistoryRequest) -> Derived {
    Ok(Requirement::new(GET, METRICS, Scope::of(&request.namespace)).targeting(&request.service))
}

pub fn advice(request: api::AdviceRequest) -> Derived {
    let mut requirement = Requirement::new(GET, METRICS, Scope::of(&request.namespace));
    requirement.add(LIST, SERVICES, Scope::of(&request.namespace));
    Ok(requirement)
}

/// The preview names replicas of any namespace.
pub fn plan_consolidation(_: api::ConsolidateRequest) -> Derived {
    let mut requirement = Requirement::new(UPDATE, CLUSTER, Scope::Cluster);
    requirement.add(LIST, REPLICAS, Scope::Cluster);
    Ok(requirement)
}

pub fn start_upgrade(request: api::StartUpgradeRequest) -> Derived {
    let options = request.options.unwrap_or_default();
    Ok(Requirement::new(UPDATE, BINARIES, Scope::Cluster).targeting(&format!("{}@{}", options.member, options.digest)))
}

pub fn exec(request: api::ExecInput) -> Derived {
    let Some(api::exec_input::Input::Start(start)) = request.input else {
        return Err(missing_start("exec"));
    };
    let (namespace, name) = qualify(&start.namespace, &start.replica);
    Ok(Requirement::new(CREATE, REPLICAS_EXEC, Scope::of(namespace))
        .targeting(name)
        .by_reference())
}

pub fn port_forward(request: api::PortForwardInput) -> Derived {
    let Some(api::port_forward_input::Input::Start(start)) = request.input else {
        return Err(missing_start("port forward"));
    };
    let (namespace, name) = qualify(&start.namespace, &start.replica);
    Ok(Requirement::new(CREATE, REPLICAS_PORT_FORWARD, Scope::of(namespace))
        .targeting(name)
        .by_reference())
}

/// Adding an image is shared; changing what a name refers to is not.
fn add_image(changes_no_name: bool) -> Requirement {
    match changes_no_name {
        true => Requirement::new(CREATE, IMAGES, Scope::Shared),
        false => Requirement::new(UPDATE, IMAGES, Scope::Cluster),
    }
}

fn normalize(reference: &str) -> Result<String, ApiError> {
    let parsed = reference.parse::<ImageReference>();
    let parsed = parsed.map_err(|error| ApiError::invalid("image", error.to_string()))?;
    Ok(parsed.to_string())
}

pub fn import_image(request: api::ImportImageChunk) -> Derived {
    let Some(api::import_image_chunk::Chunk::Start(start)) = request.chunk else {
        return Err(missing_start("image"));
    };
    let is_archive = start.format() == api::import_image_start::Format::Archive;
    Ok(add_image(is_archive && start.untagged).targeting(&start.reference))
}

pub fn set_tags(request: api::SetTagsRequest) -> Derived {
    let mut namespaces = BTreeSet::<String>::new();
    let mut has_other = request.tags.is_empty();
    for tag in &request.tags {
        match image_namespace(&normalize(&tag.reference)?) {
            Some(namespace) => namespaces.extend([namespace.to_string()]),
            None => has_other = true,
        }
    }
    let mut requirement = match has_other {
        true => add_image(request.tags.is_empty()),
        false => Requirement::default(),
    };
    for namespace in &namespaces {
        requirement.add(UPDATE, IMAGES, Scope::of(namespace));
    }
    Ok(requirement.targeting(request.tags.first().map_or("", |tag| tag.reference.as_str())))
}

pub fn remove_image(request: api::RemoveImageRequest) -> Derived {
    let reference = normalize(&request.image).unwrap_or_default();
    let scope = Scope::of(image_namespace(&reference).unwrap_or_default());
    Ok(Requirement::new(DELETE, IMAGES, scope).targeting(&request.image))
}

pub fn pull_image(request: api::PullImageRequest) -> Derived {
    Ok(Requirement::new(UPDATE, IMAGES, Scope::Cluster).targeting(&request.reference))
}

pub fn build(request: api::BuildInput) -> Derived {
    let Some(api::build_input::Input::Start(start)) = request.input else {
        return Err(missing_start("build"));
    };
    let request = BuildRequest::from_proto(start)?;
    let spec = &request.spec;
    let mut namespaces = BTreeSet::new();
    for tag in request.tags.iter().chain(&spec.tags) {
        namespaces.insert(image_namespace(&normalize(tag)?).unwrap_or_default().to_string());
    }
    let only = namespaces.first().filter(|_| namespaces.len() == 1);
    let scope = Scope::of(only.map_or("", String::as_str));
    let mut requirement = Requirement::new(CREATE, BUILDS, scope.clone());
    if scope == Scope::Cluster {
        requirement.add(UPDATE, IMAGES, Scope::Cluster);
    }
    let is_isolated = matches!(spec.network.as_deref(), None | Some("default" | "none")) && !spec.host_network;
    let uses_remote_cache = !spec.cache_from.is_empty() || !spec.cache_to.is_empty();
    let raises_priority = spec.ulimits.contains_key("rtprio") || spec.ulimits.contains_key("nice");
    if spec.privileged || raises_priority || !is_isolated || uses_remote_cache || request.push {
        requirement.add(USE, HOST_ACCESS, Scope::Cluster);
    }
    Ok(requirement.targeting(request.tags.first().map_or("", String::as_str)))
}

pub fn review_access(request: api::ReviewAccessRequest, identity: &Identity) -> Derived {
    Ok(Requirement {
        is_self_service: request.user.is_empty() || request.user == identity.principal.name,
        ..on_resource(GET, Kind::User, "", &request.user)
    })
}

pub fn create_user_token(request: api::CreateTokenRequest, identity: &Identity) -> Derived {
    let is_own = identity.role == Some(Role::User) && request.user == identity.principal.name;
    Ok(Requirement {
        is_self_service: is_own && request.token_type() == api::TokenType::Bearer,
        ..Requirement::of(Attributes::new(CREATE, USERS_TOKEN, Scope::Cluster).named(&request.user))
    })
}

pub fn list_audit_records(request: api::ListAuditRecordsRequest) -> Derived {
    Ok(Requirement::new(LIST, AUDIT, Scope::of(&request.namespace)))
}

pub fn list_users(_: api::ListUsersRequest) -> Derived {
    let mut requirement = Requirement::new(LIST, Kind::User.plural(), Scope::Cluster);
    requirement.add(LIST, Kind::RoleBinding.plural(), Scope::Cluster);
    requirement.add(LIST, gantry_auth::resource::CLUSTER_ROLE_BINDINGS, Scope::Cluster);
    Ok(requirement)
}

pub fn bind_role(request: api::BindRoleRequest) -> Derived {
    let mut requirement = on_resource(CREATE, Kind::RoleBinding, &request.namespace, &binding_name(&request));
    requirement.is_dry_run = request.dry_run;
    Ok(requirement)
}

fn on_resource(verb: &str, kind: Kind, namespace: &str, name: &str) -> Requirement {
    let mut permission = Attributes::of_key(verb, &ResourceKey::new(kind, namespace, name));
    if kind == Kind::Namespace && verb == GET {
        permission.scope = Scope::of(name);
    }
    let mut requirement = Requirement::of(permission);
    // Without a namespace, a collection has the cluster's own objects and those of all namespaces.
    if matches!(kind, Kind::Role | Kind::RoleBinding) && namespace.is_empty() && [LIST, WATCH].contains(&verb) {
        let in_namespaces = Attributes::new(verb, kind.plural(), Scope::Cluster);
        requirement.permissions.push(in_namespaces.named(name));
    }
    requirement
}

/// A permission on generic objects, in their own API group.
fn on_generic(verb: &str, generic_type: Option<&api::GenericType>, namespace: &str, name: &str) -> Derived {
    let generic_type = api::Kind::Generic.generic_type(generic_type)?;
    let key = ResourceKey::new(Kind::Generic, namespace, name).with_type(generic_type);
    Ok(Requirement::of(Attributes::of_key(verb, &key)))
}

/// A permission on any kind, including the views of other tables. `service` is the one that a selector names.
fn on_kind(verb: &str, kind: api::Kind, namespace: &str, (name, service): (&str, &str)) -> Derived {
    Ok(match kind {
        api::Kind::Service => on_service(verb, SERVICES, (namespace, name)),
        api::Kind::Revision => on_service(verb, SERVICES, (namespace, service)),
        api::Kind::Replica => Requirement::new(verb, REPLICAS, Scope::of(namespace)).targeting(name),
        api::Kind::Node => Requirement::new(verb, NODES, Scope::Shared).targeting(name),
        _ => on_resource(verb, kind.try_into()?, namespace, name),
    })
}

pub fn get_resource(request: api::GetRequest) -> Derived {
    let (namespace, name) = match request.kind() {
        api::Kind::Service => qualify(&request.namespace, &request.name),
        api::Kind::Generic => return on_generic(GET, request.generic_type.as_ref(), &request.namespace, &request.name),
        _ => (request.namespace.as_str(), request.name.as_str()),
    };
    Ok(Requirement {
        reveals_secrets: request.kind() == api::Kind::Secret,
        ..on_kind(GET, request.kind(), namespace, (name, ""))?
    })
}

macro_rules! collection_reads {
    ($($function:ident: $request:ident, $verb:ident;)*) => {$(
        pub fn $function(request: api::$request) -> Derived {
            let kind = request.kind();
            let fields = request.field_selector.unwrap_or_default();
            if kind == api::Kind::Generic {
                return on_generic($verb, request.generic_type.as_ref(), &request.namespace, &fields.name);
            }
            let mut requirement = on_kind($verb, kind, &request.namespace, (&fields.name, &fields.service))?;
            if request.include_secret_values {
                let get = Attributes::new(GET, SECRETS, Scope::of(&request.namespace));
                requirement.permissions.push(get.named(&fields.name));
                requirement.reveals_secrets = true;
            }
            Ok(requirement)
        }
    )*};
}

collection_reads! {
    list_resources: ListRequest, LIST;
    watch_resources: WatchRequest, WATCH;
}

pub fn create_resource(request: api::WriteRequest) -> Derived {
    write_resource(CREATE, request)
}

pub fn update_resource(request: api::WriteRequest) -> Derived {
    write_resource(UPDATE, request)
}

pub fn update_data(request: api::UpdateDataRequest) -> Derived {
    on_kind(UPDATE, request.kind(), &request.namespace, (&request.name, ""))
}

fn write_resource(verb: &str, request: api::WriteRequest) -> Derived {
    let resource = request.resource.unwrap_or_default();
    let metadata = resource.metadata.unwrap_or_default();
    let namespace = &metadata.namespace;
    let name = &metadata.name;
    let on_kind = |kind| on_resource(verb, kind, namespace, name);
    let mut requirement = match resource.spec {
        Some(Spec::Namespace(_)) => on_kind(Kind::Namespace),
        Some(Spec::User(_)) => on_kind(Kind::User),
        Some(Spec::AccessToken(_)) => on_kind(Kind::AccessToken),
        Some(Spec::Role(_)) => on_kind(Kind::Role),
        Some(Spec::RoleBinding(_)) => on_kind(Kind::RoleBinding),
        Some(Spec::Config(_)) => on_kind(Kind::Config),
        Some(Spec::Secret(_)) => on_kind(Kind::Secret),
        Some(Spec::Network(_)) => on_kind(Kind::Network),
        Some(Spec::Volume(_)) => on_kind(Kind::Volume),
        Some(Spec::Frontend(_)) => on_kind(Kind::Frontend),
        Some(Spec::Service(service)) => write_service(verb, &metadata, service)?,
        Some(Spec::Route(route)) => write_route(verb, &metadata, route)?,
        Some(Spec::Gateway(gateway)) => write_gateway(verb, &metadata, gateway)?,
        Some(Spec::Generic(generic)) => on_generic(verb, generic.generic_type.as_ref(), namespace, name)?,
        Some(Spec::Replica(_)) if verb == UPDATE => {
            Requirement::new(verb, REPLICAS, Scope::of(namespace)).targeting(name)
        }
        Some(Spec::Replica(_) | Spec::Revision(_) | Spec::Node(_)) => {
            return Err(ApiError::invalid("resource", "is read-only"));
        }
        None => return Err(ApiError::invalid("resource", "has no spec")),
    };
    requirement.is_dry_run = request.dry_run;
    Ok(requirement)
}

/// A user who writes a service can read what it mounts.
fn write_service(verb: &str, metadata: &api::ObjectMeta, service: api::Service) -> Derived {
    let spec = ServiceSpec::from_proto(service.spec).map_err(|error| error.within("service.spec"))?;
    let mut requirement = on_service(verb, SERVICES, (&metadata.namespace, &metadata.name));
    // Network policies admit a one-off command as its service.
    if let Some(origin) = spec.one_off_of() {
        let on_origin = on_service(UPDATE, SERVICES, (&metadata.namespace, origin.as_str()));
        requirement.permissions.extend(on_origin.permissions);
    }
    for (kind, _, _) in data_references(&spec) {
        requirement.add(GET, Kind::from(kind).plural(), Scope::of(&metadata.namespace));
    }
    add_references(&mut requirement, &metadata.namespace, &spec.template);
    add_certificates(&mut requirement, &metadata.namespace, spec.ingress.iter());
    Ok(requirement)
}

/// The token of a service account counts as a secret.
fn add_references(requirement: &mut Requirement, namespace: &str, template: &ReplicaTemplate) {
    let token = (!template.tokens().is_empty()).then_some(DataKind::Secret);
    let kinds: BTreeSet<DataKind> = template
        .references()
        .map(|reference| reference.kind)
        .chain(token)
        .chain(template.csi_secrets().map(|_| DataKind::Secret))
        .collect();
    for kind in kinds {
        requirement.add(GET, Kind::from(kind).plural(), Scope::of(namespace));
    }
}

fn write_route(verb: &str, metadata: &api::ObjectMeta, route: api::Route) -> Derived {
    let spec = RouteSpec::from_proto(route).map_err(|error| error.within("route"))?;
    let mut requirement = on_resource(verb, Kind::Route, &metadata.namespace, &metadata.name);
    add_certificates(&mut requirement, &metadata.namespace, spec.rules.iter());
    Ok(requirement)
}

fn write_gateway(verb: &str, metadata: &api::ObjectMeta, gateway: api::Gateway) -> Derived {
    let spec = GatewaySpec::from_proto(gateway).map_err(|error| error.within("gateway"))?;
    let mut requirement = on_resource(verb, Kind::Gateway, &metadata.namespace, &metadata.name);
    if spec.secrets().next().is_some() {
        let certificates = spec.listeners.iter().flat_map(|listener| &listener.certificates);
        add_secrets(&mut requirement, &metadata.namespace, certificates);
    }
    Ok(requirement)
}

/// Adds the permissions on the secrets that rules use as certificates and passwords.
fn add_certificates<'a>(requirement: &mut Requirement, namespace: &str, rules: impl Iterator<Item = &'a IngressRule>) {
    let users: Vec<_> = rules.filter(|rule| rule.secrets().next().is_some()).collect();
    if !users.is_empty() {
        add_secrets(requirement, namespace, users.into_iter().flat_map(|rule| &rule.tls));
    }
}

/// Adds the permission to read secrets. With ACME, the cluster also writes them.
fn add_secrets<'a>(
    requirement: &mut Requirement,
    namespace: &str,
    mut certificates: impl Iterator<Item = &'a IngressTls>,
) {
    requirement.add(GET, SECRETS, Scope::of(namespace));
    if certificates.any(|tls| tls.acme.is_some()) {
        requirement.add(CREATE, SECRETS, Scope::of(namespace));
        requirement.add(UPDATE, SECRETS, Scope::of(namespace));
    }
}

pub fn delete_resource(request: api::DeleteRequest) -> Derived {
    let mut requirement = match request.kind() {
        api::Kind::Generic => on_generic(DELETE, request.generic_type.as_ref(), &request.namespace, &request.name)?,
        kind => on_kind(DELETE, kind, &request.namespace, (&request.name, ""))?,
    };
    // The name of a volume on its node is not confined to a namespace.
    if request.kind() == api::Kind::Volume {
        requirement.add(CREATE, NODES_PROXY, Scope::Cluster);
    }
    requirement.is_dry_run = request.dry_run;
    Ok(requirement)
}

#[cfg(test)]
mod tests;
