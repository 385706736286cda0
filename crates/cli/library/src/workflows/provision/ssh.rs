//! Runs the functions of `remote.sh` as root on another machine, with the system's `ssh`.
//!
//! **Invariant:** arguments travel on stdin, so tokens appear on no command line and in no `sudo` log.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::str::FromStr;

use gantry_model::ApiError;
use tokio::io::{AsyncRead, AsyncWriteExt, BufReader};
use tokio::process::Command;

use crate::value_error::ValueError;

const SCRIPT: &str = include_str!("remote.sh");

/// Becomes root and evaluates stdin up to the first NUL. The rest of stdin is the function's input.
const REMOTE_COMMAND: &str = r#"sh -c 's=; [ "$(id -u)" = 0 ] || s="sudo -n -H"; exec $s bash -c "IFS= read -r -d \"\" s; eval \"\$s\"" gantry "$SSH_CONNECTION"'"#;

/// `ssh` uses the first value of an option, so `--ssh-option` overrides these. Parallel connections cannot share a prompt.
const DEFAULT_OPTIONS: [&str; 3] = ["BatchMode=yes", "ConnectTimeout=15", "ServerAliveInterval=15"];

/// The exit code of `ssh` for its own errors.
const EXIT_SSH: i32 = 255;

const COPY_BUFFER_BYTES: usize = 1 << 20;

/// A destination of `ssh`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination(String);

impl FromStr for Destination {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let has_port = !text.starts_with("ssh://") && text.matches(':').count() == 1;
        if text.is_empty() || text.starts_with('-') || has_port {
            return Err(ValueError::SshDestination);
        }
        Ok(Self(text.to_string()))
    }
}

/// The `KEY=VALUE` lines that a function printed.
#[derive(Debug, Default)]
pub struct Reply(BTreeMap<String, String>);

impl Reply {
    /// Parses the output. Other lines come from the user's shell startup files.
    pub fn parse(text: &str) -> Self {
        let pairs = text.lines().filter_map(|line| line.split_once('='));
        Self(
            pairs
                .map(|(key, value)| (key.to_string(), value.trim().to_string()))
                .collect(),
        )
    }

    /// Returns a value, or an empty string.
    pub fn get(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }

    /// Returns whether the key was printed.
    pub fn has(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }
}

/// A machine that is reached over SSH.
pub struct Ssh<'a> {
    pub destination: &'a Destination,
    pub options: &'a [String],
}

impl Ssh<'_> {
    /// Returns the destination as the user wrote it.
    pub fn name(&self) -> &str {
        &self.destination.0
    }

    /// Calls a function. `action` completes "failed to" in an error.
    pub async fn call(&self, action: &str, words: &[&str]) -> Result<Reply, ApiError> {
        Ok(Reply::parse(&self.run(action, words, tokio::io::empty()).await?))
    }

    /// Calls a function with `input` as its stdin, and returns its output.
    pub async fn run(&self, action: &str, words: &[&str], input: impl AsyncRead + Unpin) -> Result<String, ApiError> {
        let failed = |reason: &str| ApiError::unavailable(self.name(), format!("failed to {action}: {reason}"));
        let mut command = Command::new("ssh");
        for option in self.options.iter().map(String::as_str).chain(DEFAULT_OPTIONS) {
            command.args(["-o", option]);
        }
        command
            .args(["-T", "--", self.name(), REMOTE_COMMAND])
            .kill_on_drop(true);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command
            .spawn()
            .map_err(|error| failed(&format!("ssh: {error}")).hint("install the OpenSSH client on this machine"))?;
        let mut stdin = child.stdin.take().expect("stdin is a pipe");
        let call: Vec<String> = words.iter().map(|word| quote(word)).collect();
        let script = format!("{SCRIPT}\n{}\0", call.join(" "));
        let send = async move {
            stdin.write_all(script.as_bytes()).await?;
            tokio::io::copy_buf(&mut BufReader::with_capacity(COPY_BUFFER_BYTES, input), &mut stdin).await
        };
        // If sending fails, so does the function, and its error explains more.
        let (_, output) = tokio::join!(send, child.wait_with_output());
        let output = output.map_err(|error| failed(&error.to_string()))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<&str> = stderr
            .lines()
            .map(str::trim_end)
            .filter(|line| !line.is_empty())
            .collect();
        let error = match lines.as_slice() {
            [] => failed(&format!("ssh ended with {}", output.status)),
            [line] => failed(line),
            lines => failed(&format!("\n  {}", lines.join("\n  "))),
        };
        Err(if output.status.code() == Some(EXIT_SSH) {
            error.hint(format!(
                "`ssh {}` must work without a prompt; to trust a new host key, add --ssh-option StrictHostKeyChecking=accept-new",
                self.name()
            ))
        } else if stderr.contains("sudo:") {
            error.hint("log in as root, or as a user who may run sudo without a password")
        } else {
            error
        })
    }
}

/// Quotes a word for a POSIX shell.
pub fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_cannot_be_an_option_or_a_server_address() {
        for valid in ["alpha", "root@10.0.0.1", "root@fe80::1", "ssh://root@alpha:2222"] {
            assert!(valid.parse::<Destination>().is_ok(), "{valid}");
        }
        for invalid in ["", "-oProxyCommand=x", "10.0.0.1:7600"] {
            assert!(invalid.parse::<Destination>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn quoted_word_survives_the_shell() {
        let word = "it's $(a) \"b\"\n\\";
        assert_eq!(shlex::split(&quote(word)), Some(vec![word.to_string()]));
    }
}
