//! `gantry namespace`: lists namespaces and manages their Pod Security levels, quotas and isolation.

use clap::{Args, Subcommand, ValueEnum};
use gantry_auth::verb;
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::net::AddressRange;
use gantry_model::resource::{
    ANNOTATION_PRIVILEGED_FOR, Isolation, Kind, Measure, NamespaceSpec, PodSecurityLevel, Quota, Resource, Spec,
};
use gantry_model::spec::{Constraint, ConstraintKey, ConstraintOp, HostPattern, PolicyPorts, ServiceSpec};
use gantry_model::{ApiError, ByteSize, ErrorCode, MilliCpu, Name};
use gantry_proto::api::{self, NamespaceSummary};

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::Table;
use crate::output::age::until;
use crate::value_error::ValueError;
use crate::workflows::access::warn_of_host_access;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// List namespaces that contain resources
    Ls,
    /// Show the settings of a namespace
    Inspect {
        /// Namespace name
        name: Name,
    },
    /// Update the settings of a namespace
    Update(Box<UpdateArgs>),
}

#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// Namespace name
    name: Name,
    /// Pod Security level: privileged, baseline or restricted
    #[arg(long, value_name = "LEVEL")]
    pod_security: Option<PodSecurityLevel>,
    /// Maximum number of services
    #[arg(long, value_name = "COUNT")]
    max_services: Option<u64>,
    /// Maximum number of replicas
    #[arg(long, value_name = "COUNT")]
    max_replicas: Option<u64>,
    /// Maximum total CPUs of all replicas
    #[arg(long, value_name = "CPUS")]
    max_cpus: Option<MilliCpu>,
    /// Maximum total memory of all replicas
    #[arg(long, value_name = "BYTES")]
    max_memory: Option<ByteSize>,
    /// Allow replicas to connect to link-local addresses, such as a cloud's metadata service
    #[arg(long)]
    allow_link_local: bool,
    /// Isolate the namespace: run it in user namespaces, with only the nodes, hosts, ports and private addresses that you give it
    #[arg(long)]
    isolated: bool,
    /// Let an isolated namespace run on a node: a name, a constraint such as node.labels.team==shop, or * for all
    #[arg(long, value_name = "NODE", value_parser = parse_node)]
    add_node: Vec<Constraint>,
    /// Let an isolated namespace use an ingress host, such as shop.example.com or *.shop.example.com
    #[arg(long, value_name = "HOST")]
    add_host: Vec<HostPattern>,
    /// Let an isolated namespace publish ports, such as 8080, 8000-8099 or 53/udp
    #[arg(long, value_name = "PORTS")]
    add_port: Vec<PolicyPorts>,
    /// Let an isolated namespace connect to a node or a private network: IP, IP:PORT or a CIDR
    #[arg(long, value_name = "ADDRESS")]
    allow_address: Vec<AddressRange>,
    /// Allow connections between an isolated namespace and the pods of another one
    #[arg(long, value_name = "NAME")]
    allow_namespace: Vec<Name>,
    /// Restore the default of a setting, before the other options are applied
    #[arg(long, value_enum, value_name = "SETTING", value_delimiter = ',')]
    unset: Vec<Setting>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Setting {
    PodSecurity,
    MaxServices,
    MaxReplicas,
    MaxCpus,
    MaxMemory,
    AllowLinkLocal,
    Isolated,
    Nodes,
    Hosts,
    Ports,
    AllowedAddresses,
    AllowedNamespaces,
    Expiry,
}

/// Parses a node's name, a constraint, or `*`.
fn parse_node(text: &str) -> Result<Constraint, ValueError> {
    let constraint = match text {
        "*" => "node.id exists".to_string(),
        _ if text.contains(['=', ' ', '<', '>']) => text.to_string(),
        _ if text.contains(',') => return Err(ValueError::NodeList),
        name => format!("node.hostname=={name}"),
    };
    Ok(constraint.parse()?)
}

/// Appends the entries that a list does not have yet.
fn add_missing<T: Clone + PartialEq>(list: &mut Vec<T>, entries: &[T]) {
    for entry in entries {
        if !list.contains(entry) {
            list.push(entry.clone());
        }
    }
}

/// Returns the entries of a list for `inspect`.
fn listed<T: ToString>(entries: &[T]) -> String {
    match entries {
        [] => "none".to_string(),
        _ => entries.iter().map(T::to_string).collect::<Vec<_>>().join(", "),
    }
}

impl UpdateArgs {
    fn apply(&self, spec: &mut NamespaceSpec, quota: &mut Quota) {
        for setting in &self.unset {
            match setting {
                Setting::PodSecurity => spec.pod_security = None,
                Setting::MaxServices => quota.services = None,
                Setting::MaxReplicas => quota.replicas = None,
                Setting::MaxCpus => quota.cpu = None,
                Setting::MaxMemory => quota.memory = None,
                Setting::AllowLinkLocal => spec.allows_link_local = false,
                Setting::Isolated => spec.isolation = None,
                Setting::Expiry => spec.expiry = None,
                Setting::Nodes => spec.isolation.iter_mut().for_each(|given| given.nodes.clear()),
                Setting::Hosts => spec.isolation.iter_mut().for_each(|given| given.hosts.clear()),
                Setting::Ports => spec.isolation.iter_mut().for_each(|given| given.ports.clear()),
                Setting::AllowedAddresses => spec
                    .isolation
                    .iter_mut()
                    .for_each(|given| given.allowed_addresses.clear()),
                Setting::AllowedNamespaces => spec
                    .isolation
                    .iter_mut()
                    .for_each(|given| given.allowed_namespaces.clear()),
            }
        }
        spec.pod_security = self.pod_security.or(spec.pod_security);
        quota.services = self.max_services.or(quota.services);
        quota.replicas = self.max_replicas.or(quota.replicas);
        quota.cpu = self.max_cpus.or(quota.cpu);
        quota.memory = self.max_memory.or(quota.memory);
        spec.allows_link_local |= self.allow_link_local;
        if self.isolated {
            spec.isolation.get_or_insert_default();
        }
        if let Some(isolation) = &mut spec.isolation {
            self.give(isolation);
        }
    }

    fn give(&self, isolation: &mut Isolation) {
        add_missing(&mut isolation.nodes, &self.add_node);
        add_missing(&mut isolation.hosts, &self.add_host);
        add_missing(&mut isolation.ports, &self.add_port);
        add_missing(&mut isolation.allowed_addresses, &self.allow_address);
        add_missing(&mut isolation.allowed_namespaces, &self.allow_namespace);
    }

    /// Refuses the options that only an isolated namespace has, unless the namespace is one after the update.
    async fn check_isolated(&self, client: &Client) -> Result<(), ApiError> {
        let mut given = Isolation::default();
        self.give(&mut given);
        if self.isolated || given == Isolation::default() {
            return Ok(());
        }
        let stored = client.get_resource(Kind::Namespace, "", self.name.as_str()).await?;
        if stored.is_some_and(|(resource, _)| resource.isolation().is_some())
            && !self.unset.contains(&Setting::Isolated)
        {
            return Ok(());
        }
        let reason = "is not isolated, so it is not limited to given nodes, hosts, ports, addresses or namespaces";
        Err(ApiError::invalid(format!("namespace {}", self.name), reason).hint("add --isolated"))
    }

    /// Returns a warning for each name that nothing has. It is no error, because a node may join and a namespace be used later.
    async fn unknown_names(&self, client: &Client) -> Result<Vec<String>, ApiError> {
        let mut warnings = Vec::new();
        let nodes = match self.add_node.is_empty() {
            true => Vec::new(),
            false => client.nodes().await?,
        };
        for constraint in &self.add_node {
            let name = &constraint.value;
            let is_name = constraint.key == ConstraintKey::Hostname && constraint.op == ConstraintOp::Equal;
            if is_name && !nodes.iter().any(|node| node.name.eq_ignore_ascii_case(name)) {
                warnings.push(format!("no node is named {name}; see `gantry node ls`"));
            }
        }
        for name in &self.allow_namespace {
            if !exists(client, name).await? {
                warnings.push(format!(
                    "namespace {name} does not exist; it will be allowed once any user creates it"
                ));
            }
        }
        Ok(warnings)
    }
}

/// Returns a warning if a service lacks the limit that a quota counts. `key` is the Compose key of that limit.
fn unlimited_warning(object: &str, spec: &ServiceSpec, measure: &Measure, key: &str) -> Option<String> {
    let is_unlimited = !measure.unspecified(spec).is_empty();
    is_unlimited
        .then(|| format!("{object} lacks {measure}, so the quota cannot count it and it cannot scale up; set {key}"))
}

/// Warns of the existing services that the quotas of an update cannot count.
async fn warn_of_unlimited_services(client: &Client, args: &UpdateArgs) {
    let quotas = [
        args.max_cpus.map(|_| (Measure::cpu_limits(), "cpus")),
        args.max_memory.map(|_| (Measure::memory_limits(), "mem_limit")),
    ];
    for (measure, key) in quotas.into_iter().flatten() {
        // The update has succeeded, and a custom role need not allow listing services.
        let services = client.services(args.name.as_str()).await.unwrap_or_default();
        for service in services
            .iter()
            .filter(|service| !service.deleting && service.job.ended.is_none())
        {
            if let Some(warning) = unlimited_warning(&service.object(), &service.spec, &measure, key) {
                crate::output::warn(&warning);
            }
        }
    }
}

/// Runs a `gantry namespace` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    match command {
        Command::Ls => list(global).await,
        Command::Inspect { name } => {
            let client = Client::open(global).await?;
            let stored = client.find_message(Kind::Namespace, "", name.as_str()).await?;
            show(
                global,
                &stored.unwrap_or_else(|| api::Resource::new(&defaults(&name), 0)),
            )
        }
        Command::Update(args) => update(global, &args).await,
    }
}

/// Returns the settings of a namespace that has no stored resource.
fn defaults(name: &Name) -> Resource {
    Resource::new(None, name.clone(), Spec::Namespace(NamespaceSpec::default()))
}

/// Returns whether a namespace has settings or contents.
async fn exists(client: &Client, name: &Name) -> Result<bool, ApiError> {
    if client.get_resource(Kind::Namespace, "", name.as_str()).await?.is_some() {
        return Ok(true);
    }
    let summaries = client.namespaces(name.as_str()).await?;
    Ok(summaries.iter().any(|summary| summary.name == name.as_str()))
}

async fn update(global: &Global, args: &UpdateArgs) -> Outcome {
    let client = Client::open(global).await?;
    args.check_isolated(&client).await?;
    let is_new = args.isolated && !exists(&client, &args.name).await?;
    let change = |resource: &mut Resource, quota: &mut Quota| {
        if let Spec::Namespace(spec) = &mut resource.spec {
            args.apply(spec, quota);
        }
        if args.pod_security.is_some() || args.unset.contains(&Setting::PodSecurity) {
            resource.metadata.annotations.remove(ANNOTATION_PRIVILEGED_FOR);
        }
    };
    let message = client.upsert_namespace(&defaults(&args.name), change).await?;
    let resource = Resource::try_from(message.clone())?;
    if args.pod_security == Some(PodSecurityLevel::Privileged) {
        warn_of_host_access(&args.name);
    }
    // A misspelled name would otherwise leave the intended namespace open.
    if is_new {
        crate::output::note(&format!("namespace {} did not exist, and has been created", args.name));
    }
    for warning in args.unknown_names(&client).await? {
        crate::output::warn(&warning);
    }
    warn_of_unlimited_services(&client, args).await;
    if resource.isolation().is_some_and(|isolation| isolation.nodes.is_empty()) {
        crate::output::note(&format!(
            "warning: namespace {} has no node, so nothing of it can run; give it one with --add-node",
            args.name
        ));
    }
    if args.unset.contains(&Setting::Isolated) && !args.isolated {
        crate::output::note(&format!(
            "warning: namespace {} is not isolated, and its nodes, hosts, ports and peers are no longer listed; to isolate it again, stop its workloads",
            args.name
        ));
    }
    show(global, &message)
}

/// Describes a limit of a ResourceQuota for `inspect`.
fn describe_limit(limit: &api::QuotaLimit) -> String {
    let scopes = if limit.is_scoped { ", within its scopes" } else { "" };
    format!("{}={} (ResourceQuota {}{scopes})", limit.key, limit.hard, limit.quota)
}

fn limit_json(limit: &api::QuotaLimit) -> serde_json::Value {
    serde_json::json!({"quota": limit.quota, "key": limit.key, "hard": limit.hard, "is_scoped": limit.is_scoped})
}

fn show(global: &Global, message: &api::Resource) -> Outcome {
    let resource = Resource::try_from(message.clone())?;
    let quota = message.quota().unwrap_or_default();
    let limits = message.other_limits();
    let Spec::Namespace(NamespaceSpec {
        pod_security,
        allows_link_local,
        isolation,
        expiry,
    }) = &resource.spec
    else {
        return Err(ApiError::internal(resource.key().to_string(), "is not a namespace").into());
    };
    let name = resource.metadata.name.as_str();
    let cause = resource.metadata.annotations.get(ANNOTATION_PRIVILEGED_FOR);
    let describe_level = |level: PodSecurityLevel| match cause {
        Some(cause) => format!("{level}, because of {cause}"),
        None => level.to_string(),
    };
    let json = serde_json::json!({
        "name": name,
        "pod_security": pod_security,
        "privileged_for": cause,
        "allows_link_local": allows_link_local,
        "isolation": isolation,
        "expiry": expiry,
        "quota": {
            "services": quota.services, "replicas": quota.replicas,
            "cpu_millis": quota.cpu.map(|cpu| cpu.0), "memory_bytes": quota.memory.map(|memory| memory.0),
        },
        "other_limits": Vec::from_iter(limits.iter().map(limit_json)),
    });
    let mut settings = vec![
        ("pod-security", pod_security.map(describe_level)),
        ("max-services", quota.services.map(|count| count.to_string())),
        ("max-replicas", quota.replicas.map(|count| count.to_string())),
        ("max-cpus", quota.cpu.map(|cpu| cpu.to_string())),
        ("max-memory", quota.memory.map(|memory| memory.to_string())),
        ("link-local", allows_link_local.then(|| "allowed".to_string())),
        ("isolated", isolation.as_ref().map(|_| "yes".to_string())),
    ];
    if let Some(isolation) = isolation {
        settings.extend([
            ("  nodes", Some(listed(&isolation.nodes))),
            ("  hosts", Some(listed(&isolation.hosts))),
            ("  ports", Some(listed(&isolation.ports))),
            ("  addresses", Some(listed(&isolation.allowed_addresses))),
            ("  namespaces", Some(listed(&isolation.allowed_namespaces))),
        ]);
    }
    if let Some(expiry) = expiry {
        let end = resource
            .metadata
            .deleted_at
            .unwrap_or(expiry.renewed_at.after(expiry.lifetime));
        settings.push(("expires", Some(until(System.now(), end))));
    }
    settings.extend(limits.iter().map(|limit| ("limit", Some(describe_limit(limit)))));
    let line = |(key, value): (&str, Option<String>)| format!("{key:<14}{}\n", value.as_deref().unwrap_or("not set"));
    let lines: Vec<String> = settings.into_iter().map(line).collect();
    global.print(name, &json, || lines.concat())
}

/// Returns the summaries of all namespaces, or else of those in which the user has a role, even if they are empty.
async fn summaries(client: &Client) -> Result<Vec<NamespaceSummary>, ApiError> {
    if client.is_allowed(verb::LIST, Kind::Namespace.plural()).await? {
        return client.namespaces("").await;
    }
    let mut summaries = Vec::new();
    for name in client.who_am_i().await?.namespaces {
        match client.namespaces(&name).await {
            Ok(mut found) => summaries.push(found.pop().unwrap_or(NamespaceSummary {
                name,
                ..NamespaceSummary::default()
            })),
            // A custom role need not allow listing its namespace.
            Err(error) if error.code == ErrorCode::Denied => {}
            Err(error) => return Err(error),
        }
    }
    Ok(summaries)
}

async fn list(global: &Global) -> Outcome {
    let client = Client::open(global).await?;
    let mut table = Table::new(&["NAME", "SERVICES", "REPLICAS"]);
    for NamespaceSummary {
        name,
        services,
        replicas,
        ready,
    } in summaries(&client).await?
    {
        let json = serde_json::json!({ "name": name, "services": services, "replicas": replicas, "ready": ready });
        let cells = [name.clone(), services.to_string(), format!("{ready}/{replicas}")];
        table.push(name, cells, json);
    }
    global.print_list(&table, "no namespaces found; create one with `gantry apply`")
}

#[cfg(test)]
mod tests {
    use gantry_model::spec::ContainerSpec;

    use super::*;

    #[test]
    fn memory_quota_warns_only_of_a_service_without_a_limit() {
        for limit in [None, Some(ByteSize::mib(64))] {
            let mut spec = ServiceSpec {
                template: ContainerSpec::default().into(),
                ..ServiceSpec::default()
            };
            spec.template.first_mut().resources.memory_limit = limit;
            let warning = unlimited_warning("service shop/web", &spec, &Measure::memory_limits(), "mem_limit");
            assert_eq!(warning.is_some(), limit.is_none());
        }
    }
}
