//! Classifies the source of a bind mount by its syntax. The CLI and the node check whether it exists.

use std::path::Path;

/// Separates the directory of an included manifest from a source that is relative to it.
const RELATIVE_MARK: &str = "/./";

/// Follows the value of `$PWD`. It contains [`RELATIVE_MARK`].
const WORKING_DIRECTORY_MARK: &str = "//./";

/// Common file names that have no extension.
const FILE_NAMES: &[&str] = &[
    ".env",
    ".gitconfig",
    ".htaccess",
    ".htpasswd",
    "authorized_keys",
    "crontab",
    "hosts",
    "htpasswd",
    "id_ed25519",
    "id_rsa",
    "known_hosts",
    "localtime",
    "machine-id",
    "passwd",
    "timezone",
];

/// Makes a relative source of an included manifest absolute, such that [`is_project_relative`] still recognizes it.
pub(crate) fn rebased(source: &str, directory: &Path) -> Option<String> {
    let is_relative = !source.is_empty() && !source.starts_with(['/', '~']);
    is_relative.then(|| format!("{}{RELATIVE_MARK}{source}", directory.display()))
}

/// Returns whether a source is a path of the project rather than of a node. A template is expanded on the node.
pub(crate) fn is_project_relative(source: &str) -> bool {
    (!source.starts_with(['/', '~']) || source.contains(RELATIVE_MARK)) && !source.contains("{{")
}

/// Rewrites an uninterpolated source that starts with `$PWD`, such that [`is_project_relative`] recognizes its value.
/// The rest of a volume in the short syntax may follow.
pub(crate) fn mark_working_directory(text: &str) -> Option<String> {
    let rest = text.strip_prefix("${PWD}").or_else(|| text.strip_prefix("$PWD"))?;
    let is_whole = rest.is_empty() || rest.starts_with(['/', ':']);
    is_whole.then(|| format!("$PWD{WORKING_DIRECTORY_MARK}{rest}"))
}

/// Returns a source as the manifest has it, if it is absolute there.
pub(crate) fn written_absolute(source: &str) -> Option<String> {
    let written = source.replacen(WORKING_DIRECTORY_MARK, "", 1);
    (written.starts_with('/') && !is_project_relative(&written)).then_some(written)
}

/// Returns whether the short syntax may create a missing source as a directory, which requires a writable mount whose
/// name does not look like a file. A wrong guess yields an error with a hint, never an empty directory in place of such
/// a file.
pub(crate) fn may_create(source: &str, target: &str, read_only: bool) -> bool {
    let names_directory = source.ends_with('/') || target.ends_with('/');
    !read_only && (names_directory || !(names_file(source) || names_file(target)))
}

fn names_file(path: &str) -> bool {
    let path = Path::new(path);
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let extension = path.extension().and_then(|extension| extension.to_str());
    // `conf.d` and `mysql-5.7` are directories.
    let is_file_type = |extension: &str| {
        extension != "d"
            && extension.starts_with(|first: char| first.is_ascii_alphabetic())
            && extension.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };
    extension.is_some_and(is_file_type)
        || FILE_NAMES.contains(&name)
        || (name.starts_with('.') && name.ends_with("rc"))
        || (name.starts_with(|first: char| first.is_ascii_uppercase()) && name.ends_with("file"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_writable_source_that_names_no_file_may_be_created() {
        for (source, target, expected) in [
            ("./data", "/var/lib/mysql", true),
            ("/opt/mysql-5.7", "/etc/mysql/conf.d", true),
            ("~/.m2", "/root/.m2", true),
            ("/data/{{.Task.Slot}}", "/data", true),
            ("./example.com/", "/www", true),
            ("./app.conf", "/config", false),
            ("/etc/app", "/etc/app.conf", false),
            ("./Caddyfile", "/etc/caddy/Caddyfile", false),
            ("./.env", "/app/.env", false),
            ("/var/run/docker.sock", "/var/run/docker.sock", false),
        ] {
            assert_eq!(may_create(source, target, false), expected, "{source}:{target}");
            assert!(!may_create(source, target, true), "{source}:{target}:ro");
        }
    }

    #[test]
    fn only_a_leading_working_directory_is_marked() {
        for (text, expected) in [
            ("${PWD}/site:/site:ro", Some("$PWD//.//site:/site:ro")),
            ("$PWD:/app", Some("$PWD//./:/app")),
            ("$PWD", Some("$PWD//./")),
            ("$PWD_DATA/db:/db", None),
            ("${PWD}-old/db:/db", None),
            ("/srv/shop/site:$PWD", None),
        ] {
            assert_eq!(mark_working_directory(text).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn a_source_of_an_included_manifest_stays_project_relative() {
        let source = rebased("../site", Path::new("/srv/shop/web")).expect("it is relative");
        assert!(is_project_relative(&source));
        assert_eq!(written_absolute(&source), None);
        assert_eq!(rebased(&source, Path::new("/srv/shop")), None);
        assert!(!is_project_relative("/srv/shop/site") && !is_project_relative("~/site"));
    }
}
