//! Git sources for `ADD`, fetched with the node's `git` in a [sandbox].
//!
//! **Invariant:** no path in a repository passes through this code. Git itself descends into submodules.

mod sandbox;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use gantry_dialer::{ConnectError, Dialer, Refusal, Scheme, Target};
use gantry_dockerfile::{GitSource, redact_credentials};
use url::Url;

use crate::add::{self, ENTITLEMENT_HINT};
use crate::error::{BuildError, Result};
use crate::work::BuildJob;

/// Maximum nesting of submodules. A repository can be its own submodule.
const SUBMODULE_DEPTH_MAX: usize = 16;

/// Disables password prompts and the node's Git configuration.
const VARIABLES: [&str; 4] = [
    "GIT_TERMINAL_PROMPT=0",
    "LC_ALL=C",
    "GIT_CONFIG_NOSYSTEM=1",
    "GIT_CONFIG_GLOBAL=/dev/null",
];

/// Resolves the source to its current commit.
pub(crate) fn resolve_commit(work: &BuildJob<'_>, git: &GitSource) -> Result<String> {
    if let Some(commit) = git.reference.as_deref().filter(|reference| is_commit(reference)) {
        return verify_commit(git, commit.to_string());
    }
    let wanted = git.reference.as_deref().unwrap_or("HEAD");
    let workspace = work.store.workspace();
    let dir = workspace.create_subdir("empty")?;
    let runner = Runner::new(work, &git.remote, &dir)?;
    let listed = runner.run(&["ls-remote", "--", &git.remote, wanted, &format!("{wanted}^{{}}")])?;
    let commit = find_ref(&listed, wanted).ok_or_else(|| BuildError::NotFound {
        path: wanted.to_string(),
        location: redact_credentials(&git.remote),
    })?;
    verify_commit(git, commit.to_string())
}

/// Finds the commit for a name in `git ls-remote` output, which lists all refs with that suffix: `main` also lists
/// `refs/heads/feature/main`. As in `git checkout`, a branch takes precedence over a tag.
fn find_ref<'a>(listed: &'a [u8], wanted: &str) -> Option<&'a str> {
    let lines = listed.split(|byte| *byte == b'\n');
    let references: Vec<(&str, &str)> = lines
        .filter_map(|line| str::from_utf8(line).ok()?.split_once('\t'))
        .collect();
    let prefixes = ["", "refs/", "refs/heads/", "refs/tags/"];
    // Prefer the peeled commit to the tag object.
    let names = prefixes
        .iter()
        .flat_map(|prefix| [format!("{prefix}{wanted}^{{}}"), format!("{prefix}{wanted}")]);
    let mut found = names.filter_map(|name| references.iter().find(|(_, reference)| *reference == name));
    found.next().map(|(commit, _)| *commit)
}

/// Returns the commit if it matches the source's checksum.
pub(crate) fn verify_commit(git: &GitSource, commit: String) -> Result<String> {
    match &git.checksum {
        Some(expected) if !commit.starts_with(expected.as_str()) => Err(BuildError::Tool {
            tool: "git",
            what: redact_credentials(&git.remote),
            reason: format!("resolved to commit {commit}, expected {expected}"),
        }),
        _ => Ok(commit),
    }
}

fn is_commit(reference: &str) -> bool {
    reference.len() == 40 && reference.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Checks out a commit in `dir` and returns the path of the requested subdirectory. The files belong to the sandbox's user.
pub(crate) fn check_out(work: &BuildJob<'_>, git: &GitSource, commit: &str, dir: &Path) -> Result<PathBuf> {
    let mut runner = Runner::new(work, &git.remote, dir)?;
    runner.run(&["init", "--quiet"])?;
    runner.run(&["remote", "add", "origin", &git.remote])?;
    // Some servers do not allow fetching a single commit; fall back to fetching all refs.
    if let Err(error) = runner.run(&["fetch", "--quiet", "--depth=1", "origin", commit]) {
        work.cancel.check()?;
        tracing::debug!(%error, remote = redact_credentials(&git.remote), "failed to fetch a single commit; fetching all refs");
        runner.run(&[
            "fetch",
            "--quiet",
            "--tags",
            "origin",
            "+refs/heads/*:refs/remotes/origin/*",
        ])?;
    }
    runner.run(&["-c", "advice.detachedHead=false", "checkout", "--quiet", commit])?;
    if git.submodules {
        runner.update_submodules()?;
    }
    if !git.keep_git_dir {
        let data = dir.join(".git");
        gantry_sys::tree::remove_all(&data).map_err(BuildError::io("remove", &data))?;
    }
    Ok(match &git.subdir {
        Some(part) => dir.join(part.trim_start_matches('/')),
        None => dir.to_path_buf(),
    })
}

/// Runs `git` so that it connects only where the dialer would.
struct Runner<'a> {
    work: &'a BuildJob<'a>,
    dialer: Dialer,
    /// The working directory.
    dir: &'a Path,
    /// Arguments of `git -c`.
    settings: Vec<String>,
    /// Whether a remote or its proxy is on the node's loopback interface, which no other network namespace reaches.
    needs_loopback: bool,
}

impl<'a> Runner<'a> {
    fn new(work: &'a BuildJob<'a>, remote: &str, dir: &'a Path) -> Result<Self> {
        let dialer = add::dialer(work.builder, work.request);
        let mut settings = vec!["protocol.file.allow=user".to_string()];
        if dialer.is_restricted() {
            // Git offers no way to check the target of a redirect.
            settings.push("http.followRedirects=false".to_string());
            // SSH would resolve the name again, and has no keys in the sandbox.
            settings.push("protocol.ssh.allow=never".to_string());
        }
        let mut runner = Self {
            work,
            dialer,
            dir,
            settings,
            needs_loopback: false,
        };
        runner.admit(remote)?;
        Ok(runner)
    }

    /// Checks a remote, and pins connections to the addresses that were checked.
    fn admit(&mut self, remote: &str) -> Result<()> {
        if !self.dialer.is_restricted() {
            return Ok(());
        }
        let Admitted { pin, is_on_loopback } =
            check_remote(remote, &self.dialer).map_err(|error| failed(remote, error.to_string()))?;
        self.needs_loopback |= is_on_loopback;
        self.settings.extend(pin.filter(|pin| !self.settings.contains(pin)));
        Ok(())
    }

    /// Checks out submodules one level at a time, so that every URL is admitted before it is used. An update skips the
    /// submodules that have not been initialized.
    fn update_submodules(&mut self) -> Result<()> {
        const INITIALIZE: &str = "git submodule --quiet init && git config --local --null --list";
        let mut admitted = 0;
        for _ in 0..=SUBMODULE_DEPTH_MAX {
            self.run(&["submodule", "--quiet", "init"])?;
            let mut config = self.run(&["config", "--local", "--null", "--list"])?;
            config.push(0);
            config.extend(self.run(&["submodule", "--quiet", "foreach", "--recursive", INITIALIZE])?);
            let urls = submodule_urls(&config).map_err(|_| failed("submodule", "a URL is not valid UTF-8"))?;
            if urls.len() == admitted {
                return Ok(());
            }
            admitted = urls.len();
            for url in urls {
                self.admit(url)?;
            }
            self.run(&["submodule", "--quiet", "update", "--recursive", "--depth=1"])?;
        }
        let reason = format!("submodules are nested more than {SUBMODULE_DEPTH_MAX} levels deep");
        Err(failed("submodule", reason))
    }

    /// Returns the standard output.
    fn run(&self, args: &[&str]) -> Result<Vec<u8>> {
        let settings = self.settings.iter().flat_map(|setting| ["-c", setting.as_str()]);
        let words = std::iter::once("git").chain(settings).chain(args.iter().copied());
        let what = args.join(" ");
        let program = sandbox::Program {
            command: words.map(String::from).collect(),
            variables: &VARIABLES,
            dir: self.dir,
            needs_loopback: self.needs_loopback,
        };
        let output = match sandbox::run(self.work, program) {
            Err(BuildError::Launch(error)) => {
                return Err(failed(&what, format!("failed to start on this node: {error}")));
            }
            output => output?,
        };
        if output.is_truncated {
            return Err(failed(&what, format!("printed more than {}", sandbox::OUTPUT_MAX)));
        }
        if output.is_success {
            return Ok(output.stdout);
        }
        let mut reason = String::from_utf8_lossy(&output.stderr).trim().to_string();
        if self.dialer.is_restricted() && reason.contains("returned error: 30") {
            reason.push_str("; use the URL that it redirects to, or build with --allow network.host");
        }
        if reason.contains("transport 'ssh' not allowed") {
            reason.push_str("; use an HTTPS URL, or build with --allow network.host to use the node's SSH keys");
        }
        Err(failed(&what, reason))
    }
}

fn failed(what: &str, reason: impl Into<String>) -> BuildError {
    BuildError::Tool {
        tool: "git",
        what: redact_credentials(what),
        reason: reason.into(),
    }
}

/// Returns the URLs of submodules in the output of `git config --null --list`. Their names may be any bytes.
fn submodule_urls(config: &[u8]) -> std::result::Result<Vec<&str>, std::str::Utf8Error> {
    let mut urls = Vec::new();
    for setting in config.split(|byte| *byte == 0) {
        let mut parts = setting.trim_ascii_start().splitn(2, |byte| *byte == b'\n');
        if let (Some(key), Some(value)) = (parts.next(), parts.next())
            && key.starts_with(b"submodule.")
            && key.ends_with(b".url")
        {
            urls.push(str::from_utf8(value)?);
        }
    }
    Ok(urls)
}

/// A remote that Git may connect to.
#[derive(Debug)]
struct Admitted {
    /// The setting that keeps Git from resolving its name again, if it has one.
    pin: Option<String>,
    /// Whether Git connects to a loopback address for it.
    is_on_loopback: bool,
}

/// Why a build may not fetch from a remote.
#[derive(Debug, thiserror::Error)]
enum RemoteError {
    #[error("cannot determine its host; build with --allow network.host if you trust the Dockerfile")]
    UnknownHost,
    #[error("{refusal}; {ENTITLEMENT_HINT}")]
    Refused { refusal: Refusal },
    #[error(transparent)]
    Resolve(ConnectError),
}

/// Checks the host of a remote.
fn check_remote(remote: &str, dialer: &Dialer) -> std::result::Result<Admitted, RemoteError> {
    let url = parse_remote(remote).ok_or(RemoteError::UnknownHost)?;
    let host = url.host_str().ok_or(RemoteError::UnknownHost)?;
    let (scheme, default_port) = match url.scheme() {
        "http" => (Scheme::Http, 80),
        "https" => (Scheme::Https, 443),
        "git" => (Scheme::Other, 9418),
        _ => (Scheme::Other, 22),
    };
    let port = url.port().unwrap_or(default_port);
    let target = Target::new(scheme, host, port);
    let resolved = dialer.resolve(&target);
    let mut addresses = resolved.map_err(|error| match error {
        ConnectError::Refused(refusal) => RemoteError::Refused { refusal },
        other => RemoteError::Resolve(other),
    })?;
    // Only the proxy can resolve the name. If Git bypasses the proxy, it must reach nothing.
    if addresses.is_empty() {
        addresses.push(SocketAddr::from((Ipv4Addr::BROADCAST, port)));
    }
    let is_on_loopback =
        addresses.iter().any(|address| address.ip().is_loopback()) || dialer.proxies().is_on_loopback(&target);
    let pin = match url.scheme() {
        "http" | "https" if url.domain().is_some() => {
            let literal = |address: &SocketAddr| match address.ip() {
                IpAddr::V4(address) => address.to_string(),
                IpAddr::V6(address) => format!("[{address}]"),
            };
            let addresses: Vec<String> = addresses.iter().map(literal).collect();
            Some(format!("http.curloptResolve={host}:{port}:{}", addresses.join(",")))
        }
        "git" => {
            let authority = remote.split('/').nth(2).unwrap_or_default();
            Some(format!("url.git://{}/.insteadOf=git://{authority}/", addresses[0]))
        }
        _ => None,
    };
    Ok(Admitted { pin, is_on_loopback })
}

/// Parses a URL or `user@host:path`. Returns `None` for anything in which Git, curl or ssh could see another host.
fn parse_remote(remote: &str) -> Option<Url> {
    let (scheme, authority) = match remote.split_once("://") {
        Some((scheme, rest)) => (scheme, rest.split('/').next()?),
        None => ("ssh", remote.split_once(':')?.0),
    };
    let is_ambiguous = match scheme {
        "http" | "https" => authority.contains(['\\', '?', '#']),
        "git" | "ssh" => authority.contains(['\\', '?', '#', '/', '%']) || remote.contains("@["),
        _ => true,
    };
    Url::parse(&format!("{scheme}://{authority}/"))
        .ok()
        .filter(|_| !is_ambiguous)
}

#[cfg(test)]
mod tests {
    use gantry_dialer::{AddressPolicy, Proxies};

    use super::*;

    fn restricted() -> Dialer {
        let policy = AddressPolicy {
            allowed: vec!["127.0.0.9:9418".parse().unwrap()],
            ..AddressPolicy::default()
        };
        Dialer::restricted(move || Some(policy.clone())).with_proxies(Proxies::new(Some("proxy.invalid"), None, None))
    }

    #[test]
    fn git_is_pinned_to_the_checked_address() {
        for (remote, setting) in [
            ("git://127.9/a", "url.git://127.0.0.9:9418/.insteadOf=git://127.9/"),
            (
                "http://git.invalid/a",
                "http.curloptResolve=git.invalid:80:255.255.255.255",
            ),
        ] {
            assert_eq!(
                check_remote(remote, &restricted()).expect(remote).pin.as_deref(),
                Some(setting)
            );
        }
    }

    #[test]
    fn rejects_remotes_on_the_node() {
        for remote in [
            "http://127.0.0.1:8080/a.git",
            "git://localhost/a",
            "ssh://git@[::1]/a",
            "git@127.1:a",
            "/srv/a.git",
            "file:///srv/a.git",
        ] {
            let error = check_remote(remote, &restricted()).expect_err(remote).to_string();
            assert!(error.contains("network.host"), "{remote}: {error}");
        }
        for remote in ["https://user:secret@203.0.113.1/a.git", "git@203.0.113.1:a/b.git"] {
            assert_eq!(check_remote(remote, &restricted()).expect(remote).pin, None);
        }
    }

    #[test]
    fn the_name_of_a_submodule_may_be_any_bytes_but_not_its_url() {
        let config = b"core.bare\nfalse\0submodule.caf\xe9.url\ngit://a/b\0\n\0submodule.c.url\ngit://c/d\0";
        assert_eq!(submodule_urls(config), Ok(vec!["git://a/b", "git://c/d"]));
        assert!(submodule_urls(b"submodule.a.url\ngit://caf\xe9/b\0").is_err());
    }

    #[test]
    fn ref_lookup_ignores_suffix_matches() {
        let listed = "aa\tHEAD\nbb\trefs/heads/feature/main\ncc\trefs/heads/main\ndd\trefs/tags/main\n\
                      ee\trefs/tags/v1\nff\trefs/tags/v1^{}\n";
        for (wanted, commit) in [
            ("HEAD", Some("aa")),
            ("main", Some("cc")),
            ("feature/main", Some("bb")),
            ("heads/main", Some("cc")),
            ("refs/tags/main", Some("dd")),
            ("v1", Some("ff")),
            ("ain", None),
        ] {
            assert_eq!(find_ref(listed.as_bytes(), wanted), commit, "{wanted}");
        }
    }
}
