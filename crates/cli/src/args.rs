//! Global options and the top-level command list. Each command's arguments are defined in its own module.
//!
//! **Invariant:** argument structs have no doc comment. They are built lazily when their command runs, and a doc
//! comment would replace the description from the command list.

use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Parser, Subcommand};
use clap_complete::engine::ArgValueCompleter;
use gantry_client::Config;
use gantry_model::container::PullPolicy;

use crate::commands;
use crate::complete;
use crate::manual;
use crate::output::Format;
use crate::output::template::FormatTemplate;

/// Run containers on one machine or hundreds, using your existing Compose file.
#[derive(Debug, Parser)]
// As in Docker, the last occurrence of a flag wins, because aliases and scripts append to a command line.
#[command(
    name = "gantry",
    version,
    propagate_version = true,
    max_term_width = 100,
    args_override_self = true
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

// Global options.
#[derive(Debug, Clone, Default, Args)]
pub struct Global {
    /// Namespace to use [default: all namespaces, or the only one that matches the name]
    #[arg(short, long, global = true, value_name = "NAME", help_heading = "Common options",
          add = ArgValueCompleter::new(complete::namespaces))]
    pub namespace: Option<String>,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table, help_heading = "Common options")]
    pub output: Format,
    /// Format output using a Go template, such as '{{.ID}} {{.Name}}'; prefix with `table` for columns
    #[arg(
        long,
        global = true,
        value_name = "TEMPLATE",
        conflicts_with = "output",
        help_heading = "Common options"
    )]
    pub format: Option<String>,
    /// Server to connect to (overrides the servers of the context)
    #[arg(
        long,
        global = true,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        env = "GANTRY_SERVER",
        help_heading = "Common options"
    )]
    pub server: Vec<String>,
    /// Context to use: a name, or a directory with the client identity and server list [default: set by `gantry context use`, else
    /// ~/.config/gantry, else /etc/gantry]
    #[arg(
        long,
        global = true,
        value_name = "NAME|DIR",
        env = "GANTRY_CONTEXT",
        help_heading = "Common options"
    )]
    pub context: Option<PathBuf>,
}

// Docker's `-f` shorthand for `--format`. Not global, because list commands use `-f` for filters.
#[derive(Debug, Clone, Default, Args)]
pub struct ShortFormat {
    /// Shorthand for --format
    #[arg(short = 'f', value_name = "TEMPLATE", conflicts_with_all = ["format", "output"])]
    template: Option<String>,
}

impl ShortFormat {
    /// Returns the output format from `-f`, or else the global one.
    pub fn or(&self, global: &Global) -> Format {
        self.template.as_deref().map_or(global.output, format_of)
    }
}

fn format_of(text: &str) -> Format {
    match text {
        "table" => Format::Table,
        _ => Format::Template(FormatTemplate::new(text.to_string())),
    }
}

impl Global {
    /// Resolves `--format` into `output`, which is the field that commands read.
    pub fn resolve_format(&mut self) {
        if let Some(text) = self.format.take() {
            self.output = format_of(&text);
        }
    }

    /// Returns the requested namespace, or an empty string for all namespaces.
    pub fn namespace(&self) -> String {
        self.namespace.clone().unwrap_or_default()
    }

    /// Splits `name` or `namespace/name` into a namespace and a name.
    pub fn qualified(&self, text: &str) -> (String, String) {
        match text.split_once('/') {
            Some((namespace, name)) => (namespace.to_string(), name.to_string()),
            None => (self.namespace(), text.to_string()),
        }
    }
}

impl From<&Global> for Config {
    fn from(global: &Global) -> Self {
        Self {
            context: global.context.clone(),
            servers: global.server.clone(),
        }
    }
}

// Subcommand arguments are built lazily, here and in every command group. Building them all took a third of each
// invocation's time.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Create or join a cluster and manage its servers
    #[command(subcommand)]
    Cluster(commands::cluster::Command),
    /// Check the cluster and print remedies for its problems
    Doctor(commands::doctor::DoctorArgs),
    /// Open the web console in a browser
    Console(commands::console::ConsoleArgs),
    /// Manage nodes
    #[command(subcommand)]
    Node(commands::node::Command),
    /// Manage users and their tokens
    #[command(subcommand)]
    User(commands::user::Command),
    /// Manage roles and role bindings
    #[command(subcommand)]
    Role(commands::role::Command),
    /// Show your identity and permissions
    #[command(subcommand)]
    Auth(commands::auth::Command),
    /// Show the audit log
    Audit(commands::audit::AuditArgs),
    /// Manage this machine's contexts
    #[command(subcommand)]
    Context(commands::context::Command),
    /// Print a kubeconfig with your credentials, for kubectl and Helm
    Kubeconfig,
    /// Validate a Compose file or Kubernetes manifests offline
    Check(commands::check::CheckArgs),
    /// Create or update resources from a Compose file or Kubernetes manifests
    Apply(commands::apply::ApplyArgs),
    /// Preview the changes and replica placement of an apply
    Plan(commands::plan::PlanArgs),
    /// Delete the resources of a manifest
    Delete(commands::apply::DeleteArgs),
    /// Define and run multi-container applications with Compose files
    Compose(Box<commands::compose::ComposeArgs>),
    /// Create and start a project's services (alias for `gantry compose up`)
    Up(Box<commands::compose::ShortUpArgs>),
    /// Stop and remove a project's services (alias for `gantry compose down`)
    Down(Box<commands::compose::ShortDownArgs>),
    /// Manage stacks, as in Docker Swarm
    #[command(subcommand)]
    Stack(commands::stack::Command),
    /// Manage frontends, which select replicas by label
    #[command(subcommand)]
    Frontend(commands::frontend::Command),
    /// Manage routes of the HTTP ingress
    #[command(subcommand)]
    Route(commands::route::Command),
    /// Inspect the HTTP ingress
    #[command(subcommand)]
    Ingress(commands::ingress::Command),
    /// Manage namespaces
    #[command(subcommand)]
    Namespace(commands::namespace::Command),
    /// Manage services
    #[command(subcommand)]
    Service(commands::service::Command),
    /// Manage cron jobs
    #[command(subcommand)]
    Cron(commands::cron::Command),
    /// List replicas and this machine's standalone containers
    Ps(commands::ps::PsArgs),
    /// Show container logs
    Logs(commands::logs::LogsArgs),
    /// Execute a command in a running replica or container
    Exec(commands::exec::ExecArgs),
    /// Forward local ports to a replica or service
    PortForward(commands::port_forward::PortForwardArgs),
    /// Show cluster events and this machine's container and image events
    Events(commands::events::EventsArgs),
    /// Explain the status or placement of a service or replica
    Explain(commands::explain::ExplainArgs),
    /// Build an image from a Dockerfile
    Build(Box<commands::build::BuildArgs>),
    /// Manage images
    #[command(subcommand)]
    Image(commands::image::Command),
    /// List images (alias for `gantry image ls`)
    Images(commands::image::ListArgs),
    /// Remove one or more images (alias for `gantry image rm`)
    Rmi(commands::image::RemoveArgs),
    /// Manage external access to the cluster's registry
    #[command(subcommand)]
    Registry(commands::registry::Command),
    /// Log in to a registry
    Login(commands::login::LoginArgs),
    /// Log out from a registry
    Logout(commands::login::LogoutArgs),
    /// Manage standalone containers
    #[command(subcommand)]
    Container(commands::container::Command),
    #[command(flatten)]
    ContainerVerb(commands::container::Verb),
    /// Manage networks
    #[command(subcommand)]
    Network(commands::network::Command),
    /// Manage volumes on a node
    #[command(subcommand)]
    Volume(commands::volume::Command),
    /// Manage configs
    #[command(subcommand)]
    Config(commands::data::Command),
    /// Manage secrets
    #[command(subcommand)]
    Secret(commands::data::Command),
    /// Manage a node's disk usage and show system information
    #[command(subcommand)]
    System(commands::system::Command),
    /// Run a control plane server
    Server(commands::server::ServerArgs),
    /// Run a node agent
    Agent(commands::agent::AgentArgs),
    /// Run a single-node cluster (server and agent in one process)
    Dev(commands::dev::DevArgs),
    /// Run containers using the runc-compatible OCI runtime
    Oci(commands::oci::OciArgs),
    /// Generate a shell completion script
    Completion(complete::CompletionArgs),
    /// Generate man pages
    Man(manual::ManArgs),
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
            | Self::User(commands::user::Command::Add(_))
            | Self::Role(_)
            | Self::Auth(commands::auth::Command::CanI(_)) => true,
            Self::Container(commands::container::Command::Verb(verb)) | Self::ContainerVerb(verb) => {
                verb.accepts_replicas()
            }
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
                | Self::Namespace(commands::namespace::Command::Ls)
                | Self::Stack(commands::stack::Command::Ls)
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
                | Self::Audit(_)
        )
    }

    /// Returns whether the command runs until it is stopped.
    pub const fn is_daemon(&self) -> bool {
        matches!(self, Self::Server(_) | Self::Agent(_) | Self::Dev(_))
    }
}

/// Returns the parser of `--pull`.
pub fn pull_policy() -> impl TypedValueParser<Value = PullPolicy> {
    PossibleValuesParser::new(["missing", "always", "never"]).map(|word| match word.as_str() {
        "always" => PullPolicy::Always,
        "never" => PullPolicy::Never,
        _ => PullPolicy::Missing,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn command_definition_is_valid() {
        Cli::command().debug_assert();
    }

    /// Arguments that share an id are read as each other, which only shows at run time.
    #[test]
    fn subcommands_do_not_reuse_global_argument_ids() {
        fn walk(command: &clap::Command, shared: &[String]) {
            for argument in command.get_arguments().filter(|argument| !argument.is_global_set()) {
                let id = argument.get_id().to_string();
                assert!(!shared.contains(&id), "{} of {}", id, command.get_name());
            }
            command.get_subcommands().for_each(|inner| walk(inner, shared));
        }
        let mut cli = Cli::command();
        let shared: Vec<String> = cli
            .get_arguments()
            .map(|argument| argument.get_id().to_string())
            .collect();
        cli.build();
        assert!(shared.contains(&"context".to_string()));
        cli.get_subcommands().for_each(|command| walk(command, &shared));
    }

    #[test]
    fn subcommand_descriptions_match_the_command_list() {
        fn walk(listed: &clap::Command, called: &clap::Command) {
            for inner in listed.get_subcommands() {
                let name = inner.get_name();
                let own = called
                    .find_subcommand(name)
                    .expect("both commands come from the same definition");
                let text = |command: &clap::Command| command.get_about().map(ToString::to_string);
                assert_eq!(text(inner), text(own), "{name}");
                assert!(text(own).is_some(), "{name}");
                walk(inner, own);
            }
        }
        let mut called = Cli::command();
        called.build();
        walk(&Cli::command(), &called);
    }

    #[test]
    fn names_may_include_a_namespace() {
        let global = Global {
            namespace: Some("shop".to_string()),
            ..Global::default()
        };
        let pair = |namespace: &str, name: &str| (namespace.to_string(), name.to_string());
        assert_eq!(global.qualified("web"), pair("shop", "web"));
        assert_eq!(global.qualified("blog/web"), pair("blog", "web"));
        assert_eq!(Global::default().qualified("web"), pair("", "web"));
    }

    #[test]
    fn global_options_may_follow_the_subcommand() {
        let cli = Cli::try_parse_from(["gantry", "ps", "web", "-n", "shop", "-o", "json"]).expect("valid");
        assert_eq!(cli.global.namespace(), "shop");
        assert_eq!(cli.global.output, Format::Json);
    }
}
