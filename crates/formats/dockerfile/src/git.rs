//! Git URLs for `ADD` and build contexts: `https://host/repo.git#ref:dir`.

use crate::operation::GitSource;

/// The error for an invalid query string of a Git URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GitUrlError {
    /// There is no parameter with this name.
    #[error("unknown Git URL parameter '{0}': expected ref, tag, branch, subdir or checksum")]
    UnknownParameter(String),
    /// A boolean parameter has another value.
    #[error("invalid value {key}={value}: expected true or false")]
    NotABoolean {
        /// The name of the parameter.
        key: String,
        /// The value as written.
        value: String,
    },
}

impl GitSource {
    /// Parses a Git URL, or returns `None` if `text` is not one. Ambiguous names such as `github.com/owner/repo`, which
    /// could be paths, are accepted only by [`GitSource::parse_context`].
    ///
    /// # Errors
    /// Returns an error if the URL's query string is invalid.
    pub fn parse(text: &str) -> Option<Result<Self, GitUrlError>> {
        let (before, fragment) = split_fragment(text);
        let (remote, query) = split_query(before);
        is_remote(remote).then(|| build(remote, query, fragment))
    }

    /// Parses a Git URL given as a build context.
    ///
    /// # Errors
    /// See [`GitSource::parse`].
    pub fn parse_context(text: &str) -> Option<Result<Self, GitUrlError>> {
        if let Some(rest) = text.strip_prefix("github.com/") {
            let (before, fragment) = split_fragment(rest);
            let (path, query) = split_query(before);
            return Some(build(&format!("https://github.com/{path}"), query, fragment));
        }
        Self::parse(text)
    }
}

fn split_fragment(text: &str) -> (&str, Option<&str>) {
    text.split_once('#')
        .map_or((text, None), |(before, fragment)| (before, Some(fragment)))
}

fn split_query(text: &str) -> (&str, Option<&str>) {
    if !text.contains("://") {
        return (text, None);
    }
    text.split_once('?')
        .map_or((text, None), |(before, query)| (before, Some(query)))
}

fn is_remote(remote: &str) -> bool {
    if let Some((scheme, rest)) = remote.split_once("://") {
        return match scheme {
            "git" | "ssh" => !rest.is_empty(),
            "http" | "https" => rest.trim_end_matches('/').ends_with(".git"),
            _ => false,
        };
    }
    // user@host:path
    let Some((user, rest)) = remote.split_once('@') else {
        return false;
    };
    let is_word = |text: &str| !text.is_empty() && !text.contains(['/', ' ']);
    is_word(user)
        && rest
            .split_once(':')
            .is_some_and(|(host, path)| is_word(host) && !path.is_empty())
}

fn build(remote: &str, query: Option<&str>, fragment: Option<&str>) -> Result<GitSource, GitUrlError> {
    let mut source = GitSource {
        remote: remote.to_string(),
        reference: None,
        subdir: None,
        keep_git_dir: false,
        checksum: None,
        submodules: true,
    };
    if let Some(fragment) = fragment {
        let (reference, dir) = fragment.split_once(':').unwrap_or((fragment, ""));
        source.reference = non_empty(reference);
        source.subdir = non_empty(dir);
    }
    for pair in query
        .into_iter()
        .flat_map(|query| query.split('&'))
        .filter(|pair| !pair.is_empty())
    {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        let boolean = || match value {
            "" | "1" | "true" => Ok(true),
            "0" | "false" => Ok(false),
            _ => Err(GitUrlError::NotABoolean {
                key: key.to_string(),
                value: value.to_string(),
            }),
        };
        match key {
            "ref" | "tag" | "branch" => source.reference = non_empty(value),
            "subdir" => source.subdir = non_empty(value),
            "checksum" | "commit" => source.checksum = non_empty(value),
            "keep-git-dir" => source.keep_git_dir = boolean()?,
            "submodules" => source.submodules = boolean()?,
            _ => return Err(GitUrlError::UnknownParameter(key.to_string())),
        }
    }
    Ok(source)
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Option<(String, Option<String>, Option<String>)> {
        let source = GitSource::parse(text)?.expect("valid");
        Some((source.remote, source.reference, source.subdir))
    }

    #[test]
    fn distinguishes_git_urls_from_downloads() {
        let non_empty = |text: &str| Some(text.to_string());
        assert_eq!(
            parsed("https://example.com/a.git#v1:sub"),
            Some(("https://example.com/a.git".into(), non_empty("v1"), non_empty("sub")))
        );
        assert_eq!(
            parsed("git@host:a/b#main"),
            Some(("git@host:a/b".into(), non_empty("main"), None))
        );
        assert_eq!(
            parsed("ssh://git@host/a?tag=v2&subdir=x"),
            Some(("ssh://git@host/a".into(), non_empty("v2"), non_empty("x")))
        );
        for text in [
            "https://example.com/a.tar.gz",
            "github.com/a/b",
            "a/b",
            "a@b",
            "file.git",
            "a b@c:d",
        ] {
            assert_eq!(parsed(text), None, "{text}");
        }
        let context = GitSource::parse_context("github.com/a/b#x")
            .expect("a repository")
            .expect("valid");
        assert_eq!(context.remote, "https://github.com/a/b");
        assert!(
            GitSource::parse("https://h/a.git?color=red")
                .expect("a repository")
                .is_err()
        );
    }
}
