//! Reads the credentials of a repository from a secret: from its keys, or from the `KEY=value` lines of its only value.
//!
//! **Invariant:** an error contains no part of a value.
//! **Invariant:** a line gives the value that a POSIX shell would assign, or an error, so that `restic` can use the same file.

use gantry_model::resource::DataEntries;
use gantry_proto::internal::RepositoryCredentials;

const PASSWORD: &str = "RESTIC_PASSWORD";

/// Why a secret has no usable credentials.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CredentialsError {
    #[error("has no {0}")]
    Missing(&'static str),
    #[error("is not valid UTF-8")]
    NotText,
    #[error("the value of {0} has an unclosed quote, or a space or special character outside single quotes")]
    Unquoted(&'static str),
}

/// Returns the credentials for a directory, or with `is_s3` for a bucket.
pub fn read(entries: &DataEntries, is_s3: bool) -> Result<RepositoryCredentials, CredentialsError> {
    let optional = |key| Ok(lookup(entries, key)?.filter(|value: &String| !value.is_empty()));
    let required = |key| optional(key)?.ok_or(CredentialsError::Missing(key));
    let mut credentials = RepositoryCredentials {
        password: required(PASSWORD)?,
        ..RepositoryCredentials::default()
    };
    if is_s3 {
        credentials.access_key_id = required("AWS_ACCESS_KEY_ID")?;
        credentials.secret_access_key = required("AWS_SECRET_ACCESS_KEY")?;
        let region = optional("AWS_DEFAULT_REGION")?.or(optional("AWS_REGION")?);
        credentials.region = region.unwrap_or_default();
    }
    Ok(credentials)
}

fn lookup(entries: &DataEntries, key: &'static str) -> Result<Option<String>, CredentialsError> {
    let is_file = entries.len() == 1 && !entries.contains_key(PASSWORD);
    let Some(value) = (if is_file {
        entries.values().next()
    } else {
        entries.get(key)
    }) else {
        return Ok(None);
    };
    let text = str::from_utf8(&value.0).map_err(|_| CredentialsError::NotText)?;
    if !is_file {
        return Ok(Some(text.trim_end_matches(['\r', '\n']).to_string()));
    }
    let last = text.lines().rev().find_map(|line| {
        let line = line.trim_start();
        let line = line.strip_prefix("export ").map_or(line, str::trim_start);
        line.strip_prefix(key)?.strip_prefix('=')
    });
    last.map(|word| unquote(word).ok_or(CredentialsError::Unquoted(key)))
        .transpose()
}

/// Returns the value of a shell word that only a comment follows, unless a shell would expand it.
fn unquote(text: &str) -> Option<String> {
    let mut value = String::new();
    let mut quote = None;
    let mut rest = text.chars();
    while let Some(next) = rest.next() {
        match (quote, next) {
            (Some(open), _) if next == open => quote = None,
            (Some('\''), _) => value.push(next),
            (None, '\'' | '"') => quote = Some(next),
            (_, '\\') => {
                let escaped = rest.next()?;
                value.extend((quote.is_some() && !"$`\"\\".contains(escaped)).then_some('\\'));
                value.push(escaped);
            }
            (_, '$' | '`') | (None, ';' | '&' | '|' | '<' | '>' | '(' | ')') => return None,
            (None, '~') if value.is_empty() => return None,
            (None, ' ' | '\t') => {
                let rest = rest.as_str().trim_start();
                return (rest.is_empty() || rest.starts_with('#')).then_some(value);
            }
            _ => value.push(next),
        }
    }
    quote.is_none().then_some(value)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use gantry_model::Bytes64;
    use gantry_model::resource::single_entry;

    use super::*;

    fn password(file: &str) -> Result<String, CredentialsError> {
        read(&single_entry(file.into()), false).map(|found| found.password)
    }

    #[test]
    fn lines_are_read_as_by_a_shell() {
        for (file, expected) in [
            ("RESTIC_PASSWORD=a#b=", "a#b="),
            (
                "# RESTIC_PASSWORD=old\n export RESTIC_PASSWORD='a $b\\' # note\n",
                "a $b\\",
            ),
            (
                "RESTIC_PASSWORD=old\nOTHER=$x\nRESTIC_PASSWORD=\"a\\\"\\n'\"\\ b\n",
                "a\"\\n' b",
            ),
        ] {
            assert_eq!(password(file).as_deref(), Ok(expected), "{file}");
        }
    }

    #[test]
    fn a_value_that_a_shell_would_change_is_rejected() {
        for word in ["a$b", "\"$b\"", "a b", "'a", "a;b", "~", "a\\"] {
            let found = password(&format!("{PASSWORD}={word}"));
            assert_eq!(found, Err(CredentialsError::Unquoted(PASSWORD)), "{word}");
        }
        for file in ["hunter2", "RESTIC_PASSWORD=", "RESTIC_PASSWORD_FILE=a"] {
            assert_eq!(password(file), Err(CredentialsError::Missing(PASSWORD)), "{file}");
        }
    }

    #[test]
    fn a_bucket_needs_both_access_keys() {
        let keys = [(PASSWORD, "a $b\n"), ("AWS_ACCESS_KEY_ID", "id")];
        let entries = Arc::new(keys.map(|(key, value)| (key.to_string(), Bytes64(value.into()))).into());
        assert_eq!(read(&entries, false).unwrap().password, "a $b");
        let missing = CredentialsError::Missing("AWS_SECRET_ACCESS_KEY");
        assert_eq!(read(&entries, true).err(), Some(missing));
    }
}
