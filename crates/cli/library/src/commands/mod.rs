//! The list of the client commands, and one module per command group.

pub mod advise;
pub mod apply;
pub mod audit;
pub mod auth;
pub mod build;
pub mod check;
pub mod ci;
pub mod cluster;
pub mod compose;
pub mod console;
pub mod container;
pub mod context;
pub mod cron;
pub mod data;
pub mod docker_context;
pub mod doctor;
pub mod events;
mod exec;
pub mod explain;
pub mod frontend;
pub mod gateway;
pub mod image;
pub mod ingress;
pub mod kubeconfig;
pub mod login;
pub mod namespace;
pub mod network;
pub mod node;
pub mod notify;
pub mod plan;
pub mod port_forward;
pub mod preview;
pub mod ps;
pub mod registry;
pub mod role;
pub mod route;
pub mod service;
pub mod sso;
pub mod stack;
pub mod system;
pub mod user;
pub mod volume;
use clap::Subcommand;
use gantry_client::{Client, Config, Engine};
use gantry_model::spec::DataKind;
use gantry_model::{ApiError, ErrorCode};

use crate::args::Global;
use crate::failure::Outcome;
use crate::workflows::logs;

pub use cluster::run as run_cluster;

/// The client commands, apart from `gantry cluster`.
// Subcommand arguments are built lazily, here and in every command group. Building them all took a third of each
// invocation's time.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Check the cluster and print remedies for its problems
    Doctor(doctor::DoctorArgs),
    /// Recommend reservations from usage, and show how many nodes are needed
    Advise(advise::AdviseArgs),
    /// Open the web console in a browser
    Console(console::ConsoleArgs),
    /// Manage the channels that receive notifications of problems
    #[command(subcommand)]
    Notify(notify::Command),
    /// Manage nodes
    #[command(subcommand)]
    Node(node::Command),
    /// Manage sign-in with OpenID Connect providers
    #[command(subcommand)]
    Sso(sso::Command),
    /// Manage users and their tokens
    #[command(subcommand)]
    User(user::Command),
    /// Manage roles and role bindings
    #[command(subcommand)]
    Role(role::Command),
    /// Manage the access of CI jobs
    #[command(subcommand)]
    Ci(ci::Command),
    /// Sign in and out, and show your identity and permissions
    #[command(subcommand)]
    Auth(auth::Command),
    /// Show the audit log
    Audit(audit::AuditArgs),
    /// Manage this machine's contexts
    #[command(subcommand)]
    Context(context::Command),
    /// Print a kubeconfig with your credentials, for kubectl and Helm
    Kubeconfig,
    /// Point the docker CLI at this machine, or at any node with your credentials
    DockerContext(docker_context::DockerContextArgs),
    /// Validate a Compose file or Kubernetes manifests offline
    Check(check::CheckArgs),
    /// Create or update resources from a Compose file or Kubernetes manifests
    Apply(apply::ApplyArgs),
    /// Preview the changes and replica placement of an apply
    Plan(plan::PlanArgs),
    /// Delete the resources of a manifest
    Delete(apply::DeleteArgs),
    /// Define and run multi-container applications with Compose files
    Compose(Box<compose::ComposeArgs>),
    /// Create and start a project's services (alias for `gantry compose up`)
    Up(Box<compose::ShortUpArgs>),
    /// Stop and remove a project's services (alias for `gantry compose down`)
    Down(Box<compose::ShortDownArgs>),
    /// Manage previews, which are namespaces that expire
    #[command(subcommand)]
    Preview(preview::Command),
    /// Manage stacks, as in Docker Swarm
    #[command(subcommand)]
    Stack(stack::Command),
    /// Manage frontends, which select replicas by label
    #[command(subcommand)]
    Frontend(frontend::Command),
    /// Manage routes of the HTTP ingress
    #[command(subcommand)]
    Route(route::Command),
    /// Inspect the gateways of the ingress
    #[command(subcommand)]
    Gateway(gateway::Command),
    /// Inspect the HTTP ingress
    #[command(subcommand)]
    Ingress(ingress::Command),
    /// Manage namespaces
    #[command(subcommand)]
    Namespace(namespace::Command),
    /// Manage services
    #[command(subcommand)]
    Service(service::Command),
    /// Manage cron jobs
    #[command(subcommand)]
    Cron(cron::Command),
    /// List replicas and this machine's standalone containers
    Ps(ps::PsArgs),
    /// Show container logs
    Logs(logs::LogsArgs),
    /// Execute a command in a running replica or container
    Exec(exec::ExecArgs),
    /// Forward local ports to a replica or service
    PortForward(port_forward::PortForwardArgs),
    /// Show cluster events and this machine's container and image events
    Events(events::EventsArgs),
    /// Explain the status of a project, service, replica, node or URL
    Explain(explain::ExplainArgs),
    /// Build an image from a Dockerfile
    Build(Box<build::BuildArgs>),
    /// Manage images
    #[command(subcommand)]
    Image(image::Command),
    /// List images (alias for `gantry image ls`)
    Images(image::list::ListArgs),
    /// Remove one or more images (alias for `gantry image rm`)
    Rmi(image::RemoveArgs),
    /// Manage external access to the cluster's registry
    #[command(subcommand)]
    Registry(registry::Command),
    /// Log in to a registry
    Login(login::LoginArgs),
    /// Log out from a registry
    Logout(login::LogoutArgs),
    /// Manage containers and single replicas
    #[command(subcommand)]
    Container(container::Command),
    /// Docker's container commands, which need no `container` before them.
    #[command(flatten)]
    ContainerVerb(container::Verb),
    /// Manage networks
    #[command(subcommand)]
    Network(network::Command),
    /// Manage volumes and their backups
    #[command(subcommand)]
    Volume(volume::Command),
    /// Manage configs
    #[command(subcommand)]
    Config(data::Command),
    /// Manage secrets
    #[command(subcommand)]
    Secret(data::Command),
    /// Manage a node's disk usage and show system information
    #[command(subcommand)]
    System(system::Command),
}

impl Command {
    /// Returns whether `--namespace` has an effect on the command.
    pub const fn takes_namespace(&self) -> bool {
        match self {
            Self::Check(_)
            | Self::Kubeconfig
            | Self::Apply(_)
            | Self::Plan(_)
            | Self::Delete(_)
            | Self::Compose(_)
            | Self::Up(_)
            | Self::Down(_)
            | Self::Namespace(_)
            | Self::User(user::Command::Add(_))
            | Self::Ci(ci::Command::Add(_))
            | Self::Role(_)
            | Self::Auth(auth::Command::CanI(_)) => true,
            Self::Container(container::Command::Verb(verb)) | Self::ContainerVerb(verb) => verb.accepts_replicas(),
            Self::Volume(command) => command.takes_namespace(),
            _ => self.searches_namespaces(),
        }
    }

    /// Returns whether the command covers all namespaces unless `--namespace` is given.
    pub const fn searches_namespaces(&self) -> bool {
        matches!(
            self,
            Self::Ingress(_)
                | Self::Frontend(_)
                | Self::Route(_)
                | Self::Gateway(_)
                | Self::Namespace(namespace::Command::Ls)
                | Self::Stack(stack::Command::Ls)
                | Self::Config(_)
                | Self::Secret(_)
                | Self::Service(_)
                | Self::Cron(_)
                | Self::Ps(_)
                | Self::Logs(_)
                | Self::Exec(_)
                | Self::PortForward(_)
                | Self::Events(_)
                | Self::Explain(_)
                | Self::Advise(_)
                | Self::Audit(_)
        )
    }
}

/// Selects the namespace of a user who has roles in only one. Errors are left for the command to report, unless it would
/// wait for the same unavailable cluster again.
async fn with_default_namespace(global: &Global, command: &Command) -> Result<Global, ApiError> {
    let mut global = global.clone();
    if global.namespace.is_none()
        && command.searches_namespaces()
        && Config::from(&global).is_user()
        && let Ok(client) = Client::open(&global).await
    {
        match client.sole_namespace().await {
            Ok(namespace) => global.namespace = namespace,
            Err(error) => {
                // With a local agent, some commands work without a server.
                if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) && Engine::local().await.is_none()
                {
                    return Err(error);
                }
            }
        }
    }
    Ok(global)
}

/// Runs a client command.
pub async fn run(global: &Global, command: Command) -> Outcome {
    crate::workflows::report::set_context(global);
    let global = &with_default_namespace(global, &command).await?;
    match command {
        Command::Doctor(args) => doctor::run(global, &args).await,
        Command::Advise(args) => advise::run(global, &args).await,
        Command::Node(command) => node::run(global, command).await,
        Command::Sso(command) => sso::run(global, command).await,
        Command::Notify(command) => notify::run(global, command).await,
        Command::User(command) => user::run(global, command).await,
        Command::Config(command) => data::run(global, DataKind::Config, &command).await,
        Command::Secret(command) => data::run(global, DataKind::Secret, &command).await,
        Command::Frontend(command) => frontend::run(global, command).await,
        Command::Gateway(command) => gateway::run(global, command).await,
        Command::Route(command) => route::run(global, command).await,
        Command::Role(command) => role::run(global, command).await,
        Command::Auth(command) => auth::run(global, command).await,
        Command::Audit(args) => audit::run(global, &args).await,
        Command::Context(command) => context::run(global, &command).await,
        Command::Console(args) => console::run(global, args).await,
        Command::Kubeconfig => kubeconfig::run(global).await,
        Command::DockerContext(args) => docker_context::run(global, &args).await,
        Command::Check(args) => check::run(global, &args),
        Command::Apply(args) => apply::apply(global, &args).await,
        Command::Plan(args) => plan::run(global, &args).await,
        Command::Delete(args) => apply::delete(global, &args).await,
        Command::Compose(args) => compose::run(global, *args).await,
        Command::Up(args) => compose::run(global, (*args).into()).await,
        Command::Down(args) => compose::run(global, (*args).into()).await,
        Command::Ci(command) => ci::run(global, command).await,
        Command::Preview(command) => preview::run(global, command).await,
        Command::Stack(command) => stack::run(global, &command).await,
        Command::Ingress(command) => ingress::run(global, command).await,
        Command::Namespace(command) => namespace::run(global, command).await,
        Command::Service(command) => service::run(global, command).await,
        Command::Cron(command) => cron::run(global, command).await,
        Command::Ps(args) => ps::run(global, &args).await,
        Command::Logs(args) => logs::run(global, &args).await,
        Command::Exec(args) => exec::run(global, args).await,
        Command::PortForward(args) => port_forward::run(global, &args).await,
        Command::System(command) => system::run(global, &command).await,
        Command::Events(args) => events::run(global, &args).await,
        Command::Explain(args) => explain::run(global, &args).await,
        Command::Build(args) => build::run(global, *args).await,
        Command::Image(command) => image::run(global, command).await,
        Command::Images(args) => image::run(global, image::Command::Ls(args)).await,
        Command::Rmi(args) => image::run(global, image::Command::Rm(args)).await,
        Command::Registry(command) => registry::run(global, command).await,
        Command::Login(args) => login::login(&args).await,
        Command::Logout(args) => login::logout(&args).await,
        Command::Container(command) => container::run(global, command).await,
        Command::Network(command) => network::run(global, &command).await,
        Command::Volume(command) => volume::run(global, &command).await,
        Command::ContainerVerb(verb) => container::verb(global, verb).await,
    }
}
