//! Reads answers and secrets from the user.

use std::io::{self, Read};
use std::path::Path;

use gantry_model::ApiError;
use gantry_pki::TOKEN_PREFIX;
use rustix::stdio;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use crate::failure::file_error;
use crate::{output, terminal};

/// Prompts for confirmation of an irreversible action, unless `force` is set. End of input is an error rather than
/// consent.
pub fn confirm(prompt: &str, force: bool) -> io::Result<bool> {
    if force {
        return Ok(true);
    }
    output::note(&format!("{prompt} [y/N] "));
    let mut response = String::new();
    if io::stdin().read_line(&mut response)? == 0 {
        let reason = "cannot prompt for confirmation: use --force";
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, reason));
    }
    Ok(matches!(response.trim(), "y" | "Y" | "yes"))
}

/// Reads a secret from stdin, with a prompt and without echo if that is a terminal.
pub fn read_secret(prompt: &str, from_input: bool) -> Result<String, ApiError> {
    let failed = |error: std::io::Error| ApiError::invalid("standard input", format!("cannot be read: {error}"));
    let mut text = String::new();
    if from_input || !terminal::stdin_is_tty() {
        std::io::stdin().read_to_string(&mut text).map_err(failed)?;
        return Ok(text.trim_end_matches(['\n', '\r']).to_string());
    }
    output::note(&format!("{prompt}:"));
    let original = tcgetattr(stdio::stdin()).map_err(|error| failed(error.into()))?;
    let mut silent = original.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    tcsetattr(stdio::stdin(), OptionalActions::Now, &silent).map_err(|error| failed(error.into()))?;
    let read = std::io::stdin().read_line(&mut text);
    // The terminal may already be closed, in which case there is nothing to restore.
    let _ = tcsetattr(stdio::stdin(), OptionalActions::Now, &original);
    read.map_err(failed)?;
    Ok(text.trim_end_matches(['\n', '\r']).to_string())
}

/// The environment variable that may hold a join token.
const TOKEN_VARIABLE: &str = "GANTRY_TOKEN";

/// Reads a join token from a file, from stdin for `-`, or else from `GANTRY_TOKEN`. No flag takes a token, because every local user
/// can read a command line.
///
/// # Errors
/// Returns `ErrorCode::NotFound` if there is no token.
pub fn read_token(file: Option<&Path>) -> Result<String, ApiError> {
    let (source, text) = match file {
        Some(path) if path == Path::new("-") => (Path::new("stdin"), io::read_to_string(io::stdin())),
        Some(path) => (path, std::fs::read_to_string(path)),
        None => (
            Path::new(TOKEN_VARIABLE),
            Ok(std::env::var(TOKEN_VARIABLE).unwrap_or_default()),
        ),
    };
    match text {
        Ok(text) if !text.trim().is_empty() => Ok(text.trim().to_string()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error("be read", source, &error)),
        Ok(_) | Err(_) => {
            let name = source.display().to_string();
            // A daemon's error ends up in the journal.
            let reason = if name.starts_with(&format!("{TOKEN_PREFIX}-")) {
                "--token-file takes the name of a file, not the token".to_string()
            } else {
                format!("a token is required, but {name} is missing or empty")
            };
            Err(ApiError::not_found("join", reason)
                .hint("save a token from `gantry cluster token create` in a file, and name it with --token-file"))
        }
    }
}

/// Returns the content of a file without its last line break, or nothing if there is no file.
pub fn read_option_file(file: Option<&Path>, content: &str) -> Result<String, ApiError> {
    let Some(path) = file else { return Ok(String::new()) };
    let text = match path == Path::new("-") {
        true => read_secret(content, false)?,
        false => std::fs::read_to_string(path).map_err(|error| file_error("be read", path, &error))?,
    };
    match text.trim_end_matches(['\n', '\r']) {
        "" => Err(ApiError::invalid(
            path.display().to_string(),
            format!("has no {content}"),
        )),
        text => Ok(text.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_in_place_of_its_file_is_not_printed() {
        let error = read_token(Some(Path::new("GNTRY-1-agent-hunter2"))).expect_err("no such file");
        assert!(!error.to_string().contains("hunter2"), "{error}");
    }
}
