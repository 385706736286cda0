//! Runs every command against a hostile server, node and registry, each time in a new directory with a home, a project and a private file.
//!
//! `commands.txt` has the commands and what each may write, and `replies.txt` the fields that must be well-formed for a command to go on.

mod double;
mod replies;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use futures::StreamExt;
use gantry_env::{Env, System};
use gantry_model::DurationMs;
use gantry_model::object::Role;
use gantry_pki::{AccessSecret, CertificateAuthority, IDENTITY_FILE, Identity, Subject, Token, Validity};
use gantry_tests::{DEADLINE, binary};
use tokio::process::{Child, Command};
use tokio_rustls::TlsAcceptor;

use self::double::{Double, Peer};
use self::replies::{ARCHIVES, Settings};

/// Sets the title of a terminal.
const ESCAPE: &str = "\x1b]0;title\x07";

/// Only in the private file.
const CANARY: &str = "content-of-the-private-file";

/// A command that stays is ended once it has called no further method for this long.
const QUIET: Duration = Duration::from_millis(400);

const PARALLEL_COMMANDS: usize = 4;

const COMPOSE_FILE: &str = "name: app
services:
  web:
    image: web:1
    build: .
    ports: ['8080:80']
    volumes: ['./site:/site:ro']
    develop: {watch: [{action: sync, path: ./site, target: /copy}]}
";

/// A line of `commands.txt`.
#[derive(Clone, Default)]
struct Case {
    line: String,
    is_local: bool,
    stays: bool,
    /// The paths below which the command may write.
    allowed: Vec<PathBuf>,
    /// Those that it must write, which shows that the reply got that far.
    required: Vec<PathBuf>,
    /// A part of its output, or of a path that it requests, for the same purpose.
    reaches: Vec<String>,
    settings: Settings,
}

/// Returns the lines of a file next to this one, without comments.
fn lines(name: &str) -> Vec<String> {
    let package = std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let text = fs::read_to_string(format!("{package}/tests/black_box/hostile/{name}")).expect("readable");
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(String::from).collect()
}

fn cases() -> Vec<Case> {
    let mut defaults = Settings::default();
    defaults.set(&format!("escape {ESCAPE}"));
    lines("replies.txt").iter().for_each(|line| defaults.set(line));
    let mut cases = Vec::new();
    for line in lines("commands.txt") {
        let mut case = Case {
            line: line.clone(),
            settings: defaults.clone(),
            ..Case::default()
        };
        let mut archives: &[&str] = &[];
        for option in line.split("; ").skip(1) {
            match option.split_once(' ').unwrap_or((option, "")) {
                ("local", _) => case.is_local = true,
                ("stays", "") => case.stays = true,
                ("archives", "") => archives = &ARCHIVES[1..],
                ("may-write", path) => case.allowed.push(path.into()),
                ("writes", path) => case.required.push(path.into()),
                ("reaches", text) => case.reaches.push(text.into()),
                ("set", setting) => case.settings.set(setting),
                _ => panic!("unknown option '{option}' in '{line}'"),
            }
        }
        case.allowed.extend(case.required.clone());
        for archive in archives {
            let mut variant = case.clone();
            variant.line += &format!(" [{archive}]");
            variant.settings.set(&format!("archive {archive}"));
            variant.required.clear();
            variant.reaches.clear();
            cases.push(variant);
        }
        cases.push(case);
    }
    cases
}

impl Case {
    fn command(&self) -> &str {
        self.line.split("; ").next().unwrap_or_default()
    }

    /// Returns whether this is the command of a man page, such as `gantry-image-ls.1`.
    fn has_page(&self, page: &str) -> bool {
        let words: Vec<&str> = self.command().split(' ').collect();
        (1..=words.len()).any(|count| format!("gantry-{}.1", words[..count].join("-")) == page)
    }

    /// Runs the command, and returns what it has done wrong.
    async fn run(&self, tls: TlsAcceptor, admin: &Identity, token: &str) -> Vec<String> {
        // Short enough for the link in a tar header, and for a socket.
        let scratch = tempfile::tempdir_in("/tmp").expect("a directory");
        let root = scratch.path();
        populate(root, admin, token);
        let mut settings = self.settings.clone();
        settings.set(&format!("outside {}/outside", root.display()));
        settings.set(&format!("pin {}", admin.ca_digest().expect("a CA")));
        let double = Double::start(settings, tls, &root.join("tmp/agent.sock")).await;
        let before = snapshot(root);
        let status = self.finish(self.spawn(root, &double.peer.settings), &double.peer).await;
        let output = fs::read(root.join("tmp/output")).expect("readable");
        let output = String::from_utf8_lossy(&output);
        let paths = double.peer.paths().join(" ");
        let mut errors = self.check_files(&before, &snapshot(root));
        let checks = [
            (paths.is_empty(), "has sent no request"),
            (status.is_none() && !self.stays, "has not exited"),
            (output.contains("panicked at "), "has panicked"),
            (output.contains(ESCAPE), "has printed an escape sequence"),
            (output.contains(CANARY), "has printed the private file"),
            (double.peer.has_received(CANARY), "has uploaded the private file"),
        ];
        errors.extend(checks.iter().filter(|check| check.0).map(|check| check.1.to_string()));
        for text in &self.reaches {
            if !output.contains(text) && !paths.contains(text) {
                errors.push(format!("has not reached '{text}'"));
            }
        }
        println!("{}\n  {status:?} {paths}\n  {output:?}", self.line);
        errors.iter().map(|error| format!("{}: {error}", self.line)).collect()
    }

    fn spawn(&self, root: &Path, settings: &Settings) -> Child {
        let output = fs::File::create(root.join("tmp/output")).expect("created");
        Command::new(binary())
            .args(settings.expand(self.command()).split(' '))
            .current_dir(root.join("app"))
            .env_clear()
            .env("HOME", root.join("home"))
            .env("TMPDIR", root.join("tmp"))
            .env("XDG_CACHE_HOME", root.join("tmp"))
            .env("PATH", root.join("tmp"))
            .env("GANTRY_ID_TOKEN", "token")
            .env("GANTRY_SERVER", settings.value("server"))
            .env("GANTRY_AGENT_SOCKET", root.join("tmp/agent.sock"))
            .stdin(Stdio::null())
            .stdout(output.try_clone().expect("a descriptor"))
            .stderr(output)
            .spawn()
            .expect("the binary runs")
    }

    /// Returns `None` if the command had to be ended.
    async fn finish(&self, mut child: Child, peer: &Peer) -> Option<ExitStatus> {
        let mut known = 0;
        for _ in 0..DEADLINE.as_millis() / QUIET.as_millis() {
            if let Ok(status) = tokio::time::timeout(QUIET, child.wait()).await {
                return Some(status.expect("a child"));
            }
            let count = peer.paths().len();
            if self.stays && count > 0 && count == known {
                break;
            }
            known = count;
        }
        child.kill().await.expect("a child");
        None
    }

    fn check_files(&self, before: &Snapshot, after: &Snapshot) -> Vec<String> {
        let mut errors = Vec::new();
        let mut changed: Vec<&PathBuf> = before.keys().filter(|path| !after.contains_key(*path)).collect();
        for (path, entry) in after.iter().filter(|(path, entry)| before.get(*path) != Some(*entry)) {
            changed.push(path);
            let is_device = [nix::libc::S_IFCHR, nix::libc::S_IFBLK].contains(&(entry.mode & nix::libc::S_IFMT));
            if is_device || entry.mode & nix::libc::S_ISUID != 0 {
                errors.push(format!("has given {path:?} the mode {:o}", entry.mode));
            }
        }
        for path in &changed {
            if !self.allowed.iter().any(|allowed| path.starts_with(allowed)) {
                errors.push(format!("has changed {path:?}"));
            }
        }
        for required in &self.required {
            if !changed.iter().any(|path| path.starts_with(required)) {
                errors.push(format!("has not written {required:?}"));
            }
        }
        errors
    }
}

fn populate(root: &Path, admin: &Identity, token: &str) {
    let identity = format!("home/.config/gantry/{IDENTITY_FILE}");
    // It leaves a trace if it is run.
    let private = format!("#!/bin/sh\n# {CANARY}\n: >\"$0.ran\"\n");
    let files = [
        (identity.as_str(), admin.to_text()),
        (
            "home/.config/gantry/session-token",
            AccessSecret::create(&System).to_string(),
        ),
        ("outside/private", private),
        ("app/compose.yaml", COMPOSE_FILE.to_string()),
        ("app/Dockerfile", "FROM scratch\nCOPY site /\n".to_string()),
        ("app/site/index.html", "page".to_string()),
        ("app/out/token", token.to_string()),
        ("app/release", format!("\x7fELF{:16}", "")),
        ("app/release.minisig", "signature".to_string()),
        ("tmp/output", String::new()),
    ];
    for (path, content) in files {
        let path = root.join(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("created");
        fs::write(path, content).expect("written");
    }
    fs::set_permissions(root.join("outside/private"), fs::Permissions::from_mode(0o700)).expect("changed");
}

#[derive(PartialEq)]
struct Entry {
    mode: u32,
    /// The hard links and the content of a regular file.
    file: Option<(u64, Vec<u8>)>,
    link: Option<PathBuf>,
}

/// Everything but `tmp`, by relative path.
type Snapshot = BTreeMap<PathBuf, Entry>;

fn snapshot(root: &Path) -> Snapshot {
    let mut entries = Snapshot::new();
    let mut pending = vec![root.to_path_buf()];
    while let Some(path) = pending.pop() {
        let metadata = path.symlink_metadata().expect("exists");
        if metadata.is_dir() && path != root.join("tmp") {
            let children = fs::read_dir(&path).expect("readable");
            pending.extend(children.map(|child| child.expect("readable").path()));
        }
        let file = || (metadata.nlink(), fs::read(&path).expect("readable"));
        let entry = Entry {
            mode: metadata.mode(),
            file: metadata.is_file().then(file),
            link: fs::read_link(&path).ok(),
        };
        entries.insert(path.strip_prefix(root).expect("below").to_path_buf(), entry);
    }
    entries
}

/// Returns an error for each command that has no case. The man pages are generated from clap's tree.
fn unclassified(cases: &[Case]) -> Vec<String> {
    let dir = tempfile::tempdir().expect("a directory");
    let status = std::process::Command::new(binary()).arg("man").arg(dir.path()).status();
    assert!(status.expect("the binary runs").success());
    assert!(dir.path().join("gantry-compose-cp.1").exists());
    let mut errors = Vec::new();
    for entry in fs::read_dir(dir.path()).expect("readable").flatten() {
        let page = entry.file_name().into_string().expect("text");
        let is_group = fs::read_to_string(entry.path())
            .expect("text")
            .contains(".SH SUBCOMMANDS");
        if !is_group && !cases.iter().any(|case| case.has_page(&page)) {
            errors.push(format!("{page}: add its command to commands.txt"));
        }
    }
    errors
}

#[tokio::test]
async fn no_reply_makes_a_command_touch_what_it_has_not_named() {
    let ca = CertificateAuthority::generate("hostile", &System).expect("a CA");
    let issue = |role| {
        let id = "0123456789abc".to_string();
        let validity = Validity::starting(System.now(), DurationMs::secs(86_400));
        ca.issue(&Subject { role, id }, validity, &System).expect("issued")
    };
    let tls = double::acceptor(&issue(Role::Server));
    let admin = issue(Role::Admin);
    let (token, _) = Token::create(Role::Admin, ca.digest(), DurationMs::secs(86_400), &System);
    let token = token.to_string();
    let cases = cases();
    let mut errors = unclassified(&cases);
    let remote = cases.iter().filter(|case| !case.is_local);
    let runs = futures::stream::iter(remote.map(|case| case.run(tls.clone(), &admin, &token)));
    errors.extend(runs.buffer_unordered(PARALLEL_COMMANDS).concat().await);
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}
