//! Git sources for `ADD`, fetched with the node's `git`.

use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::JoinHandle;

use gantry_dialer::{ConnectError, Dialer, Scheme, Target};
use gantry_dockerfile::{GitSource, redact_credentials};
use url::Url;

use super::ENTITLEMENT_HINT;
use crate::cancel::Cancel;
use crate::error::{BuildError, Result};

/// Interval for polling a running `git`, which has no descriptor that could be waited on together with [`Cancel`].
const POLL: std::time::Duration = std::time::Duration::from_millis(20);

/// Maximum size of each output stream of `git`, whose content the remote chooses.
const OUTPUT_BYTES_MAX: u64 = 16 << 20;

/// Resolves the source to its current commit.
pub(crate) fn resolve_commit(git: &GitSource, dialer: &Dialer, cancel: &Cancel) -> Result<String> {
    if let Some(commit) = git.reference.as_deref().filter(|reference| is_commit(reference)) {
        return verify_commit(git, commit.to_string());
    }
    let wanted = git.reference.as_deref().unwrap_or("HEAD");
    let listed = Runner::new(&git.remote, dialer, cancel)?.run(
        None,
        &["ls-remote", "--", &git.remote, wanted, &format!("{wanted}^{{}}")],
    )?;
    let commit = find_ref(&listed, wanted).ok_or_else(|| BuildError::NotFound {
        path: wanted.to_string(),
        location: redact_credentials(&git.remote),
    })?;
    verify_commit(git, commit.to_string())
}

/// Finds the commit for a name in `git ls-remote` output, which lists all refs with that suffix: `main` also lists
/// `refs/heads/feature/main`. As in `git checkout`, a branch takes precedence over a tag.
fn find_ref<'a>(listed: &'a str, wanted: &str) -> Option<&'a str> {
    let references: Vec<(&str, &str)> = listed.lines().filter_map(|line| line.split_once('\t')).collect();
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

/// Checks out a commit in `dir` and returns the path of the requested subdirectory.
pub(crate) fn check_out(
    git: &GitSource,
    commit: &str,
    dir: &Path,
    dialer: &Dialer,
    cancel: &Cancel,
) -> Result<PathBuf> {
    let mut runner = Runner::new(&git.remote, dialer, cancel)?;
    runner.run(Some(dir), &["init", "--quiet"])?;
    runner.run(Some(dir), &["remote", "add", "origin", &git.remote])?;
    // Some servers do not allow fetching a single commit; fall back to fetching all refs.
    let shallow = runner.run(Some(dir), &["fetch", "--quiet", "--depth=1", "origin", commit]);
    if let Err(error) = shallow {
        cancel.check()?;
        tracing::debug!(%error, remote = redact_credentials(&git.remote), "failed to fetch a single commit; fetching all refs");
        runner.run(
            Some(dir),
            &[
                "fetch",
                "--quiet",
                "--tags",
                "origin",
                "+refs/heads/*:refs/remotes/origin/*",
            ],
        )?;
    }
    runner.run(
        Some(dir),
        &["-c", "advice.detachedHead=false", "checkout", "--quiet", commit],
    )?;
    if git.submodules {
        runner.update_submodules(dir)?;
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
    dialer: &'a Dialer,
    /// Arguments of `git -c`.
    settings: Vec<String>,
    cancel: &'a Cancel,
}

impl<'a> Runner<'a> {
    fn new(remote: &str, dialer: &'a Dialer, cancel: &'a Cancel) -> Result<Self> {
        let mut settings = vec!["protocol.file.allow=user".to_string()];
        if dialer.is_restricted() {
            // Git offers no way to check the target of a redirect.
            settings.push("http.followRedirects=false".to_string());
            // SSH would authenticate with the keys of the agent's user.
            settings.push("protocol.ssh.allow=never".to_string());
        }
        let mut runner = Self {
            dialer,
            settings,
            cancel,
        };
        runner.admit(remote)?;
        Ok(runner)
    }

    /// Checks a remote, and pins connections to the addresses that were checked.
    fn admit(&mut self, remote: &str) -> Result<()> {
        if !self.dialer.is_restricted() {
            return Ok(());
        }
        let pin = check_remote(remote, self.dialer).map_err(|reason| BuildError::Tool {
            tool: "git",
            what: redact_credentials(remote),
            reason,
        })?;
        self.settings.extend(pin);
        Ok(())
    }

    /// Checks out submodules one level at a time, so that every URL is admitted before it is used.
    fn update_submodules(&mut self, top: &Path) -> Result<()> {
        let mut pending = vec![top.to_path_buf()];
        while let Some(directory) = pending.pop() {
            let directory = Some(directory.as_path());
            self.run(directory, &["submodule", "--quiet", "init"])?;
            let config = self.run(directory, &["config", "--local", "--null", "--list"])?;
            for (key, value) in config.split('\0').filter_map(|setting| setting.split_once('\n')) {
                if key.starts_with("submodule.") && key.ends_with(".url") {
                    self.admit(value)?;
                }
            }
            self.run(directory, &["submodule", "--quiet", "update", "--depth=1"])?;
            let nested = self.run(
                directory,
                &["submodule", "--quiet", "foreach", r#"printf '%s\0' "$PWD""#],
            )?;
            pending.extend(nested.split_terminator('\0').map(PathBuf::from));
        }
        Ok(())
    }

    fn run(&self, dir: Option<&Path>, args: &[&str]) -> Result<String> {
        let failed = |reason: String| BuildError::Tool {
            tool: "git",
            what: redact_credentials(&args.join(" ")),
            reason,
        };
        let mut command = Command::new("git");
        // Disable password prompts and ignore the node's Git configuration.
        command
            .env("GIT_TERMINAL_PROMPT", "0")
            .env("LC_ALL", "C")
            .env("GIT_CONFIG_NOSYSTEM", "1")
            .env("GIT_CONFIG_GLOBAL", "/dev/null");
        if self.dialer.is_restricted() {
            // Hides the `.netrc` of the agent's user.
            command.env("HOME", "/dev/null").env_remove("NETRC");
        }
        command
            .args(self.settings.iter().flat_map(|setting| ["-c", setting.as_str()]))
            .args(args);
        if let Some(dir) = dir {
            command.current_dir(dir);
        }
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| failed(format!("failed to start on this node: {error}")))?;
        // Git blocks while a pipe is full.
        let stdout = read_in_background(child.stdout.take());
        let stderr = read_in_background(child.stderr.take());
        let status = loop {
            if let Some(status) = child.try_wait().map_err(|error| failed(error.to_string()))? {
                break status;
            }
            if self.cancel.is_set() {
                // The process may have already exited.
                let _ = child.kill();
                let _ = child.wait();
                return Err(BuildError::Cancelled);
            }
            std::thread::sleep(POLL);
        };
        let text = |reader: JoinHandle<io::Result<String>>| match reader.join() {
            Ok(read) => read.map_err(|error| failed(error.to_string())),
            Err(panic) => std::panic::resume_unwind(panic),
        };
        let output = text(stdout)?;
        if status.success() {
            return Ok(output);
        }
        let mut reason = text(stderr)?.trim().to_string();
        if self.dialer.is_restricted() && reason.contains("returned error: 30") {
            reason.push_str("; use the URL that it redirects to, or build with --allow network.host");
        }
        if reason.contains("transport 'ssh' not allowed") {
            reason.push_str("; use an HTTPS URL, or build with --allow network.host to use the node's SSH keys");
        }
        Err(failed(reason))
    }
}

/// Reads a pipe to its end. The thread is not scoped, because a helper of a cancelled `git` may keep the pipe open.
fn read_in_background(pipe: Option<impl Read + Send + 'static>) -> JoinHandle<io::Result<String>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(pipe) = pipe {
            pipe.take(OUTPUT_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        }
        if bytes.len() as u64 > OUTPUT_BYTES_MAX {
            return Err(io::Error::other(format!("printed more than {OUTPUT_BYTES_MAX} bytes")));
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    })
}

/// Checks the host of a remote. Returns the setting that keeps Git from resolving its name again, if it has one.
fn check_remote(remote: &str, dialer: &Dialer) -> std::result::Result<Option<String>, String> {
    let unsupported =
        || "cannot determine its host; build with --allow network.host if you trust the Dockerfile".to_string();
    let url = parse_remote(remote).ok_or_else(unsupported)?;
    let host = url.host_str().ok_or_else(unsupported)?;
    let (scheme, default_port) = match url.scheme() {
        "http" => (Scheme::Http, 80),
        "https" => (Scheme::Https, 443),
        "git" => (Scheme::Other, 9418),
        _ => (Scheme::Other, 22),
    };
    let port = url.port().unwrap_or(default_port);
    let resolved = dialer.resolve(&Target::new(scheme, host, port));
    let mut addresses = resolved.map_err(|error| match error {
        ConnectError::Refused(refusal) => format!("{refusal}; {ENTITLEMENT_HINT}"),
        other => other.to_string(),
    })?;
    // Only the proxy can resolve the name. If Git bypasses the proxy, it must reach nothing.
    if addresses.is_empty() {
        addresses.push(SocketAddr::from((Ipv4Addr::BROADCAST, port)));
    }
    Ok(match url.scheme() {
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
    })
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
            assert_eq!(check_remote(remote, &restricted()), Ok(Some(setting.to_string())));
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
            let error = check_remote(remote, &restricted()).expect_err(remote);
            assert!(error.contains("network.host"), "{remote}: {error}");
        }
        for remote in ["https://user:secret@203.0.113.1/a.git", "git@203.0.113.1:a/b.git"] {
            assert_eq!(check_remote(remote, &restricted()).expect(remote), None);
        }
    }

    #[test]
    fn ssh_keys_of_the_node_are_not_used() {
        let cancel = Cancel::new().expect("a cancellation token");
        let dialer = restricted();
        let runner = Runner::new("https://203.0.113.1/a.git", &dialer, &cancel).expect("a remote address");
        let refused = runner.run(None, &["ls-remote", "--", "ssh://git@127.0.0.1:1/a.git"]);
        let error = refused.expect_err("SSH is disabled").to_string();
        assert!(error.contains("to use the node's SSH keys"), "{error}");
    }

    #[test]
    fn output_may_exceed_the_capacity_of_a_pipe_but_not_the_limit() {
        let cancel = Cancel::new().expect("a cancellation token");
        let dialer = restricted();
        let runner = Runner::new("https://203.0.113.1/a.git", &dialer, &cancel).expect("a remote address");
        let print = |bytes: u64| {
            let alias = format!("alias.print=!head -c 200000 /dev/zero >&2; head -c {bytes} /dev/zero");
            runner.run(None, &["-c", alias.as_str(), "print"])
        };
        assert_eq!(print(200_000).expect("it is within the limit").len(), 200_000);
        let error = print(OUTPUT_BYTES_MAX + 1).expect_err("it is too large").to_string();
        assert!(error.contains("printed more than"), "{error}");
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
            assert_eq!(find_ref(listed, wanted), commit, "{wanted}");
        }
    }
}
