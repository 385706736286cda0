//! The top-level help, which lists the commands in groups, as Docker's does.

use clap::{Command, CommandFactory};

use crate::args::Cli;

/// The title and the commands of each group.
const GROUPS: [(&str, &str); 7] = [
    (
        "Common Commands",
        "up down ps logs exec explain run build images port-forward",
    ),
    ("Project Commands", "compose stack check plan apply delete preview"),
    (
        "Management Commands",
        "config container context cron frontend gateway image ingress namespace network registry route secret service system volume",
    ),
    (
        "Cluster Commands",
        "advise agent cluster console dev doctor events node notify server",
    ),
    (
        "Access Commands",
        "audit auth ci docker-context kubeconfig login logout role sso user",
    ),
    (
        "Container Commands",
        "attach commit cp create diff export inspect kill pause port rename restart rm start stats stop top unpause update wait",
    ),
    ("Other Commands", "completion man rmi"),
];

/// Returns the command line definition with the grouped help.
pub fn command() -> Command {
    let command = Cli::command();
    let styles = command.get_styles();
    let header = *styles.get_header();
    let literal = *styles.get_literal();
    let lengths = command.get_subcommands().map(|inner| inner.get_name().len());
    let width = lengths.max().unwrap_or_default();
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (title, names) in GROUPS {
        template += &format!("\n{header}{title}:{header:#}\n");
        for inner in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            let about = inner.get_about().map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{:width$}{literal:#}  {about}\n", inner.get_name());
        }
    }
    template += &format!("\n{header}Global Options:{header:#}\n{{options}}\n\n");
    template += "Run 'gantry COMMAND --help' for more information on a command.";
    command.help_template(template)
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
    fn help_lists_groups_before_options() {
        let help = command().render_help().to_string();
        let parts = [
            "Usage: gantry",
            "Common Commands:",
            "  stack ",
            "Global Options:",
            "--namespace",
        ];
        let positions = parts.map(|part| help.find(part));
        assert!(positions[0].is_some() && positions.is_sorted(), "{help}");
    }
}
