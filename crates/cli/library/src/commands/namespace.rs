//! `gantry namespace`: lists namespaces and manages their Pod Security levels and quotas.

use clap::{Args, Subcommand, ValueEnum};
use gantry_auth::verb;
use gantry_client::Client;
use gantry_model::resource::{ANNOTATION_PRIVILEGED_FOR, Kind, NamespaceSpec, PodSecurityLevel, Resource, Spec};
use gantry_model::{ApiError, ByteSize, ErrorCode, MilliCpu, Name};
use gantry_proto::api::NamespaceSummary;

use crate::args::Global;
use crate::failure::Outcome;
use crate::operations::access::warn_of_host_access;
use crate::output::Table;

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
    Update(UpdateArgs),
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
    /// Maximum number of desired replicas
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
    /// Restore the default of a setting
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
}

impl UpdateArgs {
    fn apply(&self, spec: &mut NamespaceSpec) {
        let quota = &mut spec.quota;
        for setting in &self.unset {
            match setting {
                Setting::PodSecurity => spec.pod_security = None,
                Setting::MaxServices => quota.services = None,
                Setting::MaxReplicas => quota.replicas = None,
                Setting::MaxCpus => quota.cpu = None,
                Setting::MaxMemory => quota.memory = None,
                Setting::AllowLinkLocal => spec.allows_link_local = false,
            }
        }
        spec.pod_security = self.pod_security.or(spec.pod_security);
        quota.services = self.max_services.or(quota.services);
        quota.replicas = self.max_replicas.or(quota.replicas);
        quota.cpu = self.max_cpus.or(quota.cpu);
        quota.memory = self.max_memory.or(quota.memory);
        spec.allows_link_local |= self.allow_link_local;
    }
}

/// Runs a `gantry namespace` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    match command {
        Command::Ls => list(global).await,
        Command::Inspect { name } => {
            let client = Client::open(global).await?;
            let stored = client.get_resource(Kind::Namespace, "", name.as_str()).await?;
            show(
                global,
                &stored.map_or_else(|| defaults(&name), |(resource, _)| resource),
            )
        }
        Command::Update(args) => update(global, &args).await,
    }
}

/// Returns the settings of a namespace that has no stored resource.
fn defaults(name: &Name) -> Resource {
    Resource::new(None, name.clone(), Spec::Namespace(NamespaceSpec::default()))
}

async fn update(global: &Global, args: &UpdateArgs) -> Outcome {
    let client = Client::open(global).await?;
    let change = |resource: &mut Resource| {
        if let Spec::Namespace(spec) = &mut resource.spec {
            args.apply(spec);
        }
        if args.pod_security.is_some() || args.unset.contains(&Setting::PodSecurity) {
            resource.metadata.annotations.remove(ANNOTATION_PRIVILEGED_FOR);
        }
    };
    let resource = client.upsert_resource(&defaults(&args.name), change).await?;
    if args.pod_security == Some(PodSecurityLevel::Privileged) {
        warn_of_host_access(&args.name);
    }
    show(global, &resource)
}

fn show(global: &Global, resource: &Resource) -> Outcome {
    let Spec::Namespace(NamespaceSpec {
        pod_security,
        quota,
        allows_link_local,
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
        "quota": {
            "services": quota.services, "replicas": quota.replicas,
            "cpu_millis": quota.cpu.map(|cpu| cpu.0), "memory_bytes": quota.memory.map(|memory| memory.0),
        },
    });
    let settings = [
        ("pod-security", pod_security.map(describe_level)),
        ("max-services", quota.services.map(|count| count.to_string())),
        ("max-replicas", quota.replicas.map(|count| count.to_string())),
        ("max-cpus", quota.cpu.map(|cpu| cpu.to_string())),
        ("max-memory", quota.memory.map(|memory| memory.to_string())),
        ("link-local", allows_link_local.then(|| "allowed".to_string())),
    ];
    let lines = settings.map(|(key, value)| format!("{key:<14}{}\n", value.as_deref().unwrap_or("not set")));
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
