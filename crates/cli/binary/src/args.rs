//! The whole command line: the client commands, and those that only this binary has.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use gantry_cli_library::Global;

use crate::cluster;
use crate::completion::CompletionArgs;
#[cfg(target_os = "linux")]
use crate::daemon::agent::AgentArgs;
#[cfg(target_os = "linux")]
use crate::daemon::server::ServerArgs;
#[cfg(target_os = "linux")]
use crate::dev::DevArgs;

/// Run containers on a cluster of machines, using your existing Compose file.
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

// Arguments of `gantry man`.
#[derive(Debug, Args)]
pub struct ManArgs {
    /// Directory to write one page per command to, such as /usr/local/share/man/man1
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Create or join a cluster and manage its servers
    #[command(subcommand)]
    Cluster(cluster::Command),
    #[command(flatten)]
    Client(Box<gantry_cli_library::Command>),
    /// Run a control plane server
    #[cfg(target_os = "linux")]
    Server(Box<ServerArgs>),
    /// Run a node agent
    #[cfg(target_os = "linux")]
    Agent(Box<AgentArgs>),
    /// Run a single-node cluster (server and agent in one process)
    #[cfg(target_os = "linux")]
    Dev(Box<DevArgs>),
    /// Generate a shell completion script
    Completion(CompletionArgs),
    /// Generate man pages
    Man(ManArgs),
}

impl Command {
    /// Returns whether `--namespace` has an effect on the command.
    pub fn takes_namespace(&self) -> bool {
        matches!(self, Self::Client(command) if command.takes_namespace())
    }

    /// Returns whether the command runs until it is stopped.
    pub const fn is_daemon(&self) -> bool {
        match self {
            #[cfg(target_os = "linux")]
            Self::Server(_) | Self::Agent(_) | Self::Dev(_) => true,
            Self::Cluster(_) | Self::Client(_) | Self::Completion(_) | Self::Man(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use gantry_cli_library::output::Format;
    use gantry_model::{Remedy, RemedyTarget};

    use super::*;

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
    fn global_options_may_follow_the_subcommand() {
        let cli = Cli::try_parse_from(["gantry", "ps", "web", "-n", "shop", "-o", "json"]).expect("valid");
        assert_eq!(cli.global.namespace(), "shop");
        assert_eq!(cli.global.output, Format::Json);
    }

    /// Returns a sample of the next kind of remedy. A new kind does not compile until it has a place in this chain.
    fn next_remedy(previous: &Remedy, has_options: bool) -> Option<Remedy> {
        let service = RemedyTarget::new("shop", "web");
        let volume = RemedyTarget::new("shop", "shop_data");
        let replica = has_options.then(|| "web.1".to_string());
        let container = has_options.then(|| "proxy".to_string());
        let node = "alpha".to_string();
        Some(match previous {
            Remedy::Doctor => Remedy::Events,
            Remedy::Events => Remedy::Logs {
                service,
                replica,
                container,
            },
            Remedy::Logs { .. } => Remedy::ProjectLogs(service.namespace),
            Remedy::ProjectLogs(_) => Remedy::Explain { service, replica },
            Remedy::Explain { .. } => Remedy::ExplainNode(node),
            Remedy::ExplainNode(_) => Remedy::StartService(service),
            Remedy::StartService(_) => Remedy::StopService(service),
            Remedy::StopService(_) => Remedy::AbortRollout(service),
            Remedy::AbortRollout(_) => Remedy::ResumeRollout(service),
            Remedy::ResumeRollout(_) => Remedy::PromoteRollout(service),
            Remedy::PromoteRollout(_) => Remedy::BackUpVolume {
                volume,
                is_new: has_options,
            },
            Remedy::BackUpVolume { .. } => Remedy::RestoreVolume {
                volume,
                force: has_options,
            },
            Remedy::RestoreVolume { .. } => Remedy::PromoteVolume {
                volume,
                force: has_options,
            },
            Remedy::PromoteVolume { .. } => Remedy::UndeleteVolume,
            Remedy::UndeleteVolume => Remedy::ActivateNode(node),
            Remedy::ActivateNode(_) => Remedy::RemoveNode {
                node,
                abandon_volumes: has_options,
            },
            Remedy::RemoveNode { .. } => Remedy::RemoveServer(gantry_model::ServerId(1).to_string()),
            Remedy::RemoveServer(_) => return None,
        })
    }

    #[test]
    fn the_command_of_every_remedy_parses() {
        for has_options in [false, true] {
            for remedy in std::iter::successors(Some(Remedy::Doctor), |previous| next_remedy(previous, has_options)) {
                let command = remedy.command();
                Cli::try_parse_from(command.split(' ')).expect(&command);
            }
        }
    }
}
