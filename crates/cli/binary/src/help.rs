//! The top-level help. `gantry --help` fits on one screen, and `gantry help --all` lists every command in groups, as Docker's help does.
//!
//! Only the text differs: no command is hidden, so completion, the man pages and the reference have them all.

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory, Error};

use crate::args::Cli;

/// The commands of `gantry --help`, in the order in which a new user needs them.
const COMMON: &str = "cluster node up compose secret ps logs exec explain stats ingress volume user console doctor";

/// Commands of kubectl and Swarm that have another name and syntax here, with what to use instead.
const EQUIVALENTS: [(&str, &str); 5] = [
    ("get", "use `gantry ps`, `gantry service ls` or `gantry node ls`"),
    ("describe", "use `gantry explain NAME` or `gantry service inspect NAME`"),
    ("scale", "use `gantry service scale SERVICE=REPLICAS`"),
    (
        "rollout",
        "use `gantry compose history`, `gantry compose rollback` or `gantry service`",
    ),
    ("swarm", "use `gantry cluster init` and `gantry node add`"),
];

/// The title and the commands of each group.
const GROUPS: [(&str, &str); 7] = [
    (
        "Project Commands",
        "up down compose stack check plan apply delete preview",
    ),
    (
        "Troubleshooting Commands",
        "ps logs exec explain stats events port-forward",
    ),
    (
        "Management Commands",
        "config container context cron frontend gateway image ingress namespace network registry route secret service system volume",
    ),
    (
        "Cluster Commands",
        "advise agent cluster console dev doctor node notify server",
    ),
    (
        "Access Commands",
        "audit auth ci docker-context kubeconfig login logout role sso user",
    ),
    (
        "Container Commands",
        "attach commit cp create diff export inspect kill pause port rename restart rm run start stop top unpause update wait",
    ),
    ("Other Commands", "build images rmi completion man"),
];

/// Returns the command line definition with the help that fits on one screen.
pub fn command() -> Command {
    let command = Cli::command();
    let template = list(&command, &[("Common Commands", COMMON)])
        + "\nRun 'gantry COMMAND --help' for more information on a command.\n\
           Run 'gantry help --all' for all commands and the global options.";
    command.help_template(template)
}

/// Returns the command line definition with the help of `gantry help --all`.
pub fn complete_command() -> Command {
    let command = Cli::command();
    let header = *command.get_styles().get_header();
    let template = list(&command, &GROUPS)
        + &format!("\n{header}Global Options:{header:#}\n{{options}}\n\n")
        + "Run 'gantry COMMAND --help' for more information on a command.";
    command.help_template(template)
}

/// Returns the start of a help template, which lists these groups of commands.
fn list(command: &Command, groups: &[(&str, &str)]) -> String {
    let styles = command.get_styles();
    let header = *styles.get_header();
    let literal = *styles.get_literal();
    let listed = groups.iter().flat_map(|(_, names)| names.split(' '));
    let width = listed.map(str::len).max().unwrap_or_default();
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (title, names) in groups {
        template += &format!("\n{header}{title}:{header:#}\n");
        for inner in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            let about = inner.get_about().map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{:width$}{literal:#}  {about}\n", inner.get_name());
        }
    }
    template
}

/// Replaces the similar spellings that the error for an unknown `command` suggests with its equivalent, if it has one.
pub fn suggest_equivalent(mut error: Error, command: &str) -> Error {
    if error.kind() == ErrorKind::InvalidSubcommand
        && let Some((_, tip)) = EQUIVALENTS.iter().find(|(name, _)| *name == command)
    {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![StyledStr::from(*tip)]),
        );
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let cli = Cli::command();
        let visible = cli.get_subcommands().filter(|inner| !inner.is_hide_set());
        let mut defined: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        defined.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, defined);
    }

    #[test]
    fn help_fits_on_a_terminal_of_80_by_24_with_the_prompt() {
        let help = command().render_long_help().to_string();
        assert!(help.lines().count() < 24, "{help}");
        assert!(help.lines().all(|line| line.len() <= 80), "{help}");
        for name in COMMON.split(' ') {
            assert!(help.contains(&format!("\n  {name} ")), "{name}");
        }
    }

    #[test]
    fn complete_help_lists_groups_before_options() {
        let help = complete_command().render_help().to_string();
        let parts = [
            "Usage: gantry",
            "Project Commands:",
            "  stack ",
            "Global Options:",
            "--namespace",
        ];
        let positions = parts.map(|part| help.find(part));
        assert!(positions[0].is_some() && positions.is_sorted(), "{help}");
    }
}
