//! The configuration files of `gantry server` and `gantry agent`: a YAML mapping whose keys are the command's flags.
//!
//! **Invariant:** an option is defined once, as a flag. The file is translated into arguments, which clap then parses.
//!
//! A flag on the command line or its environment variable replaces the file's value, also if that is a list.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::{ArgAction, Args, Command};
use gantry_cli_library::file_error;
use gantry_model::ApiError;
use granit_parser::{Event, Parser};

use crate::daemon::agent::AgentArgs;
use crate::daemon::server::ServerArgs;
use crate::docker_aliases;

/// Flags that are not keys. A recovery flag in the file would take effect on every restart.
const COMMAND_LINE_ONLY: [&str; 3] = ["config", "force-new-cluster", "install-upgrade"];

/// A key of the file, with its value or list of values.
struct Setting {
    key: String,
    line: usize,
    values: Vec<String>,
}

/// Returns the command line with the settings of the daemon's configuration file. Other commands are unchanged.
///
/// # Errors
/// Fails if the file is invalid or unreadable. Only the default file may be missing.
pub fn expand(mut words: Vec<OsString>) -> Result<Vec<OsString>, ApiError> {
    let at = docker_aliases::command_at(&words);
    let command = match words.get(at).and_then(|word| word.to_str()) {
        Some("server") => ServerArgs::augment_args(Command::new("server")),
        Some("agent") => AgentArgs::augment_args(Command::new("agent")),
        _ => return Ok(words),
    };
    let given: Vec<String> = words[at + 1..]
        .iter()
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    if given
        .iter()
        .any(|word| matches!(word.as_str(), "-h" | "--help" | "-V" | "--version"))
    {
        return Ok(words);
    }
    let explicit = value_of(&given, "config").map(PathBuf::from);
    let default = || PathBuf::from(format!("/etc/gantry/{}.yaml", command.get_name()));
    let path = explicit.clone().unwrap_or_else(default);
    let text = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && explicit.is_none() => return Ok(words),
        read => read.map_err(|error| file_error("be read", &path, &error))?,
    };
    let mut arguments = Vec::new();
    for setting in parse(&path, &text)? {
        arguments.extend(setting.arguments(&command, &given).map_err(|reason| {
            let hint = format!("the keys are the flags of `gantry {} --help`", command.get_name());
            invalid(&path, setting.line, reason).hint(hint)
        })?);
    }
    drop(words.splice(at + 1..at + 1, arguments.into_iter().map(OsString::from)));
    Ok(words)
}

/// Returns the last value of a flag on the command line. It is meaningless for a flag that takes none.
fn value_of<'a>(given: &'a [String], flag: &str) -> Option<&'a str> {
    given
        .iter()
        .enumerate()
        .rev()
        .find_map(|(index, word)| match word.strip_prefix("--")?.strip_prefix(flag)? {
            "" => Some(given.get(index + 1).map_or("", String::as_str)),
            rest => rest.strip_prefix('='),
        })
}

fn invalid(path: &Path, line: usize, reason: impl Into<String>) -> ApiError {
    ApiError::invalid(format!("{}:{line}", path.display()), reason)
}

/// Reads every value as text, so that `off` and `0700` reach the flag's parser as written.
fn parse(path: &Path, text: &str) -> Result<Vec<Setting>, ApiError> {
    #[derive(Clone, Copy)]
    enum Expect {
        Mapping,
        Key,
        Value,
        Item,
        End,
    }
    let mut settings = Vec::<Setting>::new();
    let mut expect = Expect::Mapping;
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|error| invalid(path, error.marker().line(), error.info()))?;
        let line = span.start.line();
        expect = match (expect, event) {
            (
                _,
                Event::StreamStart { .. }
                | Event::DocumentStart { .. }
                | Event::DocumentEnd { .. }
                | Event::StreamEnd { .. },
            ) => expect,
            (Expect::Mapping, Event::MappingStart { .. }) => Expect::Key,
            (Expect::Mapping, Event::Scalar { value: text, .. }) if is_null(&text) => Expect::End,
            (Expect::Key, Event::MappingEnd { .. }) => Expect::End,
            (Expect::Key, Event::Scalar { value: key, .. }) => {
                let key = key.to_string();
                let values = Vec::new();
                if settings.iter().any(|setting| setting.key == key) {
                    return Err(invalid(path, line, format!("duplicate key '{key}'")));
                }
                settings.push(Setting { key, line, values });
                Expect::Value
            }
            (Expect::Value | Expect::Item, Event::Scalar { value, .. }) => {
                let setting = settings.last_mut().expect("a value follows its key");
                if is_null(&value) {
                    return Err(invalid(
                        path,
                        setting.line,
                        format!("key '{}' has no value", setting.key),
                    ));
                }
                setting.values.push(value.to_string());
                if matches!(expect, Expect::Item) {
                    Expect::Item
                } else {
                    Expect::Key
                }
            }
            (Expect::Value, Event::SequenceStart { .. }) => Expect::Item,
            (Expect::Item, Event::SequenceEnd { .. }) => Expect::Key,
            _ => return Err(invalid(path, line, "expected `KEY: VALUE` or `KEY: [VALUE, ...]`")),
        };
    }
    Ok(settings)
}

fn is_null(text: &str) -> bool {
    matches!(text, "" | "~" | "null")
}

impl Setting {
    /// Validates the setting and returns it as arguments, or none if it is overridden.
    fn arguments(&self, command: &Command, given: &[String]) -> Result<Vec<String>, String> {
        let key = self.key.as_str();
        if COMMAND_LINE_ONLY.contains(&key) {
            return Err(format!("--{key} is only accepted on the command line"));
        }
        let flag = command.get_arguments().find(|flag| flag.get_long() == Some(key));
        let flag = flag.ok_or_else(|| format!("unknown key '{key}'"))?;
        let arguments = match (flag.get_action(), self.values.as_slice()) {
            (ArgAction::SetTrue, [value]) if value == "true" => vec![format!("--{key}")],
            (ArgAction::SetTrue, [value]) if value == "false" => Vec::new(),
            (ArgAction::SetTrue, _) => return Err(format!("invalid value for '{key}': expected true or false")),
            (ArgAction::Append, values) | (_, values @ [_]) => {
                values.iter().map(|value| format!("--{key}={value}")).collect()
            }
            _ => return Err(format!("key '{key}' takes one value, not a list")),
        };
        // Other errors concern combinations of flags, which are checked on the whole command line.
        if let Err(error) = command.clone().no_binary_name(true).try_get_matches_from(&arguments)
            && matches!(error.kind(), ErrorKind::InvalidValue | ErrorKind::ValueValidation)
        {
            let message = error.to_string();
            let lines = message.trim_start_matches("error: ").lines().map(str::trim);
            return Err(lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join(" "));
        }
        let is_overridden = value_of(given, key).is_some() || flag.get_env().and_then(std::env::var_os).is_some();
        Ok(if is_overridden { Vec::new() } else { arguments })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the arguments that a file adds to `gantry agent ARGUMENTS`.
    fn added(text: &str, arguments: &[&str]) -> Result<String, ApiError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.yaml");
        std::fs::write(&path, text).unwrap();
        let words = [&["gantry", "agent", "--config", path.to_str().unwrap()], arguments].concat();
        let expanded = expand(words.iter().map(OsString::from).collect())?;
        docker_aliases::parse(expanded.clone()).unwrap();
        let added = &expanded[2..2 + expanded.len() - words.len()];
        Ok(added
            .iter()
            .map(|word| word.to_str().unwrap())
            .collect::<Vec<_>>()
            .join(" "))
    }

    #[test]
    fn keys_become_flags_unless_the_command_line_has_them() {
        let text = "name: 0700\ningress-http: off\nlabel:\n  - a=1\n  - b=2\njoin: []\n";
        assert_eq!(
            added(text, &[]).unwrap(),
            "--name=0700 --ingress-http=off --label=a=1 --label=b=2"
        );
        assert_eq!(
            added(text, &["--label=c=3", "--name", "x"]).unwrap(),
            "--ingress-http=off"
        );
        for empty in ["", "# comment\n", "---\n", "{}"] {
            assert_eq!(added(empty, &[]).unwrap(), "", "{empty:?}");
        }
    }

    #[test]
    fn errors_name_the_line_and_the_reason() {
        for (second, reason) in [
            ("nmae: b", "unknown key 'nmae'"),
            ("token: secret", "unknown key 'token'"),
            ("name: b", "duplicate key 'name'"),
            ("listen: 80", "invalid value '80'"),
            ("listen:", "has no value"),
            ("bridge: [a, b]", "takes one value"),
            ("label: {a: b}", "expected `KEY: VALUE`"),
            ("config: other.yaml", "only accepted on the command line"),
        ] {
            let error = added(&format!("name: a\n{second}\n"), &[]).unwrap_err();
            assert!(
                error.object.ends_with("agent.yaml:2") && error.reason.contains(reason),
                "{error}"
            );
        }
    }

    #[test]
    fn explicit_file_must_exist() {
        let words = ["gantry", "server", "--config=/nonexistent/server.yaml"];
        assert!(expand(words.map(OsString::from).into()).is_err());
    }
}
