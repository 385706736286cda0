//! A cluster, and one more host with the provider of `tests/oidc` and the home directories of its users.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Stdio};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Kubernetes, Lab, binary, until};

pub const SERVER: &str = "10.77.0.1:7600";

/// Makes the leader ask the provider every few seconds.
pub const QUICK_RECHECK: &str = "--client-id gantry --recheck 10s";

/// The provider is `corp`. Its group `ops` administers the cluster, and `dev` edits the namespace `shop`.
pub struct Office {
    pub cluster: Kubernetes,
    host: String,
}

impl Office {
    /// Starts everything, with further options for `gantry sso add`. Prints `SKIP` and returns `None` if a tool is missing.
    pub fn start(servers: usize, agents: usize, options: &str) -> Option<Self> {
        Self::start_on(Lab::up(servers + agents + 1), servers, agents, options)
    }

    pub fn start_on(lab: Lab, servers: usize, agents: usize, options: &str) -> Option<Self> {
        if !Path::new(&cached("oidc-provider/installed.json")).exists() {
            eprintln!("SKIP: oidc-provider is not installed: deploy/setup test");
            return None;
        }
        let shape = ClusterSpec {
            servers,
            agents,
            lease_s: 60,
        };
        let office = Self {
            cluster: Kubernetes::start_with(|| Cluster::start_on(lab, shape))?,
            host: format!("h{}", servers + agents + 1),
        };
        let dir = office.path("provider");
        let issuer = office.issuer();
        let script = format!(
            "GANTRY_CACHE={} exec node {} {dir} {issuer} https://{SERVER}/ui/sign-in/callback",
            cached(""),
            fixture("provider.mjs")
        );
        let _ = office
            .cluster
            .lab
            .spawn(&office.host, "provider.log", &["sh", "-c", &script]);
        fs::write(office.path("ca.pem"), office.admin("context ca")).expect("written");
        let _ = office.cluster.kubectl(&["create", "namespace", "shop"]).ok();
        until("the provider listens", || {
            fs::read(format!("{dir}/ready")).map_err(|error| error.to_string())
        });
        let groups = "--group ops=cluster-admin --group dev=edit:shop";
        office.admin(&format!(
            "sso add corp --issuer {issuer} --ca-file {dir}/ca.pem {groups} {options}"
        ));
        Some(office)
    }

    /// Runs a command with the certificate of `cluster init`, and returns its output.
    pub fn admin(&self, line: &str) -> String {
        self.cluster.gantry(&line.split_whitespace().collect::<Vec<_>>()).ok()
    }

    fn issuer(&self) -> String {
        format!("https://{}:9443", Lab::address(&self.host))
    }

    fn path(&self, name: &str) -> String {
        self.cluster.dir().join(name).display().to_string()
    }

    /// Writes one of the files that control the provider.
    pub fn set(&self, file: &str, content: &str) {
        fs::write(self.path("staged"), content).expect("written");
        fs::rename(self.path("staged"), self.path(&format!("provider/{file}"))).expect("renamed");
    }

    pub fn unset(&self, file: &str) {
        fs::remove_file(self.path(&format!("provider/{file}"))).expect("removed");
    }

    /// Returns the number of times that the provider has logged this text.
    pub fn logged(&self, text: &str) -> usize {
        let log = fs::read_to_string(self.cluster.lab.dir(&self.host).join("provider.log"));
        log.expect("the provider has a log").matches(text).count()
    }

    /// Creates an account at the provider.
    pub fn add_user(&self, name: &'static str, groups: &str) -> User<'_> {
        self.set(&format!("users/{name}"), groups);
        let home = self.cluster.dir().join(name);
        fs::create_dir_all(home.join("bin")).expect("created");
        std::os::unix::fs::symlink(binary(), home.join("bin/gantry")).expect("linked");
        User {
            office: self,
            name,
            home,
        }
    }
}

fn cached(path: &str) -> String {
    format!("{}/{path}", std::env::var("GANTRY_CACHE").unwrap_or_default())
}

fn fixture(name: &str) -> String {
    let package = std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    format!("{package}/oidc/{name}")
}

/// A user of the provider, who starts with an empty home directory.
pub struct User<'a> {
    office: &'a Office,
    name: &'static str,
    home: PathBuf,
}

impl User<'_> {
    /// Returns the command of a shell script, in which `$CA` is the path of the cluster's CA certificate.
    pub fn command(&self, script: &str) -> Command {
        let inherited = std::env::var("PATH").unwrap_or_default();
        let path = format!("{}/bin:{}:{inherited}", self.home.display(), cached("docker/bin"));
        let mut command = self.office.cluster.lab.command(&self.office.host);
        command.env_clear().env("PATH", path).env("HOME", &self.home);
        command.env("CA", self.office.path("ca.pem")).stdin(Stdio::null());
        command.args(["timeout", "-k", "1", "300", "sh", "-ec", &format!("cd; {script}")]);
        command
    }

    pub fn run(&self, script: &str) -> CommandOutput {
        CommandOutput::of(&self.command(script).output().expect("sh can be run"))
    }

    /// Runs a script that must succeed, and returns its trimmed output.
    pub fn ok(&self, script: &str) -> String {
        self.run(script).ok().trim().to_string()
    }

    /// Repeats a script until it succeeds.
    pub fn until(&self, script: &str) {
        until(script, || match self.run(script) {
            output if output.code == 0 => Ok(()),
            output => Err(format!("{output:?}")),
        });
    }

    /// Returns the arguments of a first sign-in.
    pub fn invitation(&self) -> String {
        format!(
            "{SERVER} --ca-digest {}",
            self.office.admin("cluster ca status -o name").trim()
        )
    }

    /// Runs `gantry auth login` until it has printed its link.
    pub fn start_login(&self, arguments: &str) -> Login {
        let mut command = self.command(&format!("exec gantry auth login {arguments}"));
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("sh can be run");
        let mut notes = BufReader::new(child.stderr.take().expect("a pipe"));
        let mut text = String::new();
        while !text.contains("\n  https://") {
            assert!(notes.read_line(&mut text).expect("text") > 0, "no link in: {text}");
        }
        let link = text.split_whitespace().next_back().expect("a link").to_string();
        Login { child, notes, link }
    }

    /// Signs in at the provider's page, and returns the address to which that redirects.
    pub fn approve(&self, link: &str) -> String {
        self.browse("approve", &format!("'{link}'"))
    }

    pub fn id_token(&self, client: &str) -> String {
        self.browse("id-token", &format!("{} {client}", self.office.issuer()))
    }

    fn browse(&self, action: &str, arguments: &str) -> String {
        let dir = self.office.path("provider");
        self.ok(&format!(
            "{} {dir} {action} {} {arguments}",
            fixture("browse"),
            self.name
        ))
    }

    /// Runs `gantry auth login`, and plays its browser.
    pub fn login(&self, arguments: &str) -> CommandOutput {
        let login = self.start_login(&format!("--no-browser {arguments}"));
        self.ok(&format!("curl -fsS '{}'", self.approve(&login.link)));
        login.finish()
    }

    pub fn signed_in(self) -> Self {
        let _ = self.login(&self.invitation()).ok();
        self
    }

    /// Waits until the provider has confirmed the session three more times, which takes longer than one confirmation lasts.
    pub fn until_reconfirmed(&self) {
        let count = || self.office.logged(&format!("granted refresh_token {}", self.name));
        let wanted = count() + 3;
        until("the session is confirmed again", || match count() {
            seen if seen >= wanted => Ok(()),
            seen => Err(format!("{seen} of {wanted} confirmations")),
        });
    }
}

/// A `gantry auth login` that waits for the browser.
pub struct Login {
    child: Child,
    notes: BufReader<ChildStderr>,
    pub link: String,
}

impl Login {
    pub fn finish(mut self) -> CommandOutput {
        let mut output = CommandOutput::of(&self.child.wait_with_output().expect("gantry exits"));
        self.notes.read_to_string(&mut output.err).expect("text");
        output
    }
}
