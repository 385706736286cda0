//! The global options, and the options that many commands have.
//!
//! **Invariant:** argument structs have no doc comment. They are built lazily when their command runs, and a doc
//! comment would replace the description from the command list.

use std::path::PathBuf;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap_complete::engine::ArgValueCompleter;
use gantry_client::Config;
use gantry_model::container::PullPolicy;
use serde_json::Value;

use crate::complete;
use crate::failure::Outcome;
use crate::output::template::FormatTemplate;
use crate::output::{self, Format, Table};

// Global options.
#[derive(Debug, Clone, Default, Args)]
#[expect(missing_docs, reason = "a doc comment would replace the description of the command")]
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
    /// ~/.config/gantry, else /etc/gantry, else that of a running `gantry dev`]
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

    /// Prints a list in the selected format. `if_empty` is printed to stderr instead of an empty table.
    pub fn print_list(&self, table: &Table, if_empty: &str) -> Outcome {
        Ok(output::list(self.output, table, if_empty)?)
    }

    /// Prints one object in the selected format. `human` produces the human-readable form.
    pub fn print(&self, name: &str, json: &Value, human: impl FnOnce() -> String) -> Outcome {
        Ok(output::object(self.output, name, json, human)?)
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

/// Returns the parser of `--pull`.
pub fn pull_policy() -> impl TypedValueParser<Value = PullPolicy> {
    PossibleValuesParser::new(["missing", "always", "never"]).map(|word| match word.as_str() {
        "always" => PullPolicy::Always,
        "never" => PullPolicy::Never,
        _ => PullPolicy::Missing,
    })
}

// Node selection.
#[derive(Debug, Clone, Default, Args)]
pub struct NodeArgs {
    /// Node to operate on [default: this machine]
    #[arg(long, value_name = "NODE", add = ArgValueCompleter::new(complete::nodes))]
    node: Option<String>,
}

impl NodeArgs {
    /// Returns the selected node, if any.
    pub fn name(&self) -> Option<&str> {
        self.node.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
