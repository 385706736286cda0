//! The docker CLI on a lab host, and a private Docker Engine with its own state directories.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::{CommandOutput, Lab, until};

/// The distribution's client, which matches its daemon and builds without a plugin, regardless of `PATH`.
const CLIENT: &str = "/usr/bin/docker";

/// Timeout for Docker commands.
const COMMAND_SECONDS_MAX: &str = "240";

/// The current docker CLI with the plugins `compose` and `buildx`, as `deploy/setup` installs them. It works with any daemon.
#[derive(Debug)]
pub struct DockerCli<'a> {
    lab: &'a Lab,
    host: &'a str,
    socket: Option<&'a str>,
    prefix: PathBuf,
    config: TempDir,
}

impl<'a> DockerCli<'a> {
    /// Returns a client on `host` for the socket at the path `socket` of that host. Prints a skip message and returns `None` if the CLI is
    /// not installed.
    #[must_use]
    pub fn new(lab: &'a Lab, host: &'a str, socket: &'a str) -> Option<Self> {
        Self::with_contexts(lab, host).map(|client| Self {
            socket: Some(socket),
            ..client
        })
    }

    /// Like [`new`](Self::new), for a client that finds its daemon through the contexts in [`config`](Self::config).
    ///
    /// # Panics
    /// Panics if the configuration directory cannot be created.
    #[must_use]
    pub fn with_contexts(lab: &'a Lab, host: &'a str) -> Option<Self> {
        let prefix = Path::new(&std::env::var_os("GANTRY_CACHE").unwrap_or_default()).join("docker");
        if !prefix.join("bin/docker").exists() {
            eprintln!("SKIP: the docker CLI is not installed: deploy/setup test");
            return None;
        }
        let config = TempDir::new().expect("temporary directory");
        std::os::unix::fs::symlink(prefix.join("cli-plugins"), config.path().join("cli-plugins"))
            .expect("link the plugins");
        Some(Self {
            lab,
            host,
            socket: None,
            prefix,
            config,
        })
    }

    /// Returns the client's own configuration directory, its `DOCKER_CONFIG`.
    #[must_use]
    pub fn config(&self) -> &Path {
        self.config.path()
    }

    /// Runs `docker ARGUMENTS` without input.
    ///
    /// # Panics
    /// Panics if the client cannot be run.
    #[must_use]
    pub fn run(&self, arguments: &[&str]) -> CommandOutput {
        let output = self.command(arguments).stdin(Stdio::null()).output();
        CommandOutput::of(&output.expect("docker can be run"))
    }

    /// Returns the command `docker ARGUMENTS` for further configuration.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.with_environment();
        command.arg(self.prefix.join("bin/docker")).args(arguments);
        command
    }

    /// Runs a shell script without input, in which `docker` is this client.
    ///
    /// # Panics
    /// Panics if the shell cannot be run.
    #[must_use]
    pub fn shell(&self, script: &str) -> CommandOutput {
        let script = format!("PATH={}/bin:$PATH\n{script}", self.prefix.display());
        let output = self
            .with_environment()
            .args(["sh", "-c", &script])
            .stdin(Stdio::null())
            .output();
        CommandOutput::of(&output.expect("sh can be run"))
    }

    fn with_environment(&self) -> Command {
        let mut command = self.lab.command(self.host);
        command.args(["timeout", COMMAND_SECONDS_MAX]);
        command.env("DOCKER_CONFIG", self.config());
        command.env_remove("DOCKER_CONTEXT").env_remove("DOCKER_HOST");
        command.envs(self.socket.map(|socket| ("DOCKER_HOST", format!("unix://{socket}"))));
        command
    }
}

/// A Docker daemon. Stopped on drop.
#[derive(Debug)]
pub struct Docker<'a> {
    lab: &'a Lab,
    host: &'static str,
    dir: TempDir,
    process: Child,
}

impl<'a> Docker<'a> {
    /// Starts a daemon without a bridge network. Prints a skip message and returns `None` if Docker is not installed. `registry_ca` is a registry
    /// and its CA certificate.
    ///
    /// # Panics
    /// Panics if the daemon does not respond.
    #[must_use]
    pub fn start(lab: &'a Lab, host: &'static str, registry_ca: Option<(&str, &str)>) -> Option<Self> {
        Self::launch(lab, host, registry_ca, "--bridge=none --iptables=false --ip-masq=false")
    }

    /// Like [`start`](Self::start), with Docker's networks and firewall rules, which affect only the host.
    ///
    /// # Panics
    /// Panics if the daemon does not respond.
    #[must_use]
    pub fn with_bridge(lab: &'a Lab, host: &'static str) -> Option<Self> {
        Self::launch(lab, host, None, "")
    }

    fn launch(lab: &'a Lab, host: &'static str, registry_ca: Option<(&str, &str)>, options: &str) -> Option<Self> {
        if !Path::new(CLIENT).exists() || Command::new("dockerd").arg("--version").output().is_err() {
            eprintln!("SKIP: Docker Engine is not installed: apt-get install docker.io");
            return None;
        }
        let directory = TempDir::new().expect("temporary directory");
        let dir = directory.path();
        fs::create_dir(dir.join("certs.d")).expect("create directory");
        if let Some((registry, certificate)) = registry_ca {
            let certificates = dir.join("certs.d").join(registry);
            fs::create_dir(&certificates).expect("create directory");
            fs::write(certificates.join("ca.crt"), certificate).expect("write certificate");
        }
        let script = format!(
            "mkdir -p /etc/docker && mount -t tmpfs none /etc/docker && cp -r {dir}/certs.d /etc/docker/ && exec dockerd \
             {options} --exec-opt=native.cgroupdriver=cgroupfs --cgroup-parent=/{groups} \
             --data-root={dir}/data --exec-root={dir}/exec --pidfile={dir}/pid --host=unix://{dir}/sock",
            groups = cgroup_parent(lab),
            dir = dir.display()
        );
        let log = fs::File::create(dir.join("log")).expect("create log file");
        let mut command = lab.command(host);
        command
            .args(["unshare", "-m", "sh", "-c", &script])
            .stdin(Stdio::null());
        command
            .stdout(log.try_clone().expect("duplicate log file descriptor"))
            .stderr(log);
        let process = command.spawn().expect("dockerd starts");
        let docker = Self {
            lab,
            host,
            dir: directory,
            process,
        };
        until("dockerd responds", || {
            let output = docker.run(&["version"]);
            let log = fs::read_to_string(docker.dir.path().join("log")).unwrap_or_default();
            if output.code == 0 { Ok(()) } else { Err(log) }
        });
        Some(docker)
    }

    /// Runs the client, with BuildKit enabled.
    ///
    /// # Panics
    /// Panics if the client cannot be run.
    #[must_use]
    pub fn run(&self, arguments: &[&str]) -> CommandOutput {
        let output = self.command(arguments).stdin(Stdio::null()).output();
        CommandOutput::of(&output.expect("docker can be run"))
    }

    /// Returns a client command for further configuration.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        let dir = self.dir.path().display();
        let mut command = self.lab.command(self.host);
        command.args(["timeout", COMMAND_SECONDS_MAX, "env", "DOCKER_BUILDKIT=1", CLIENT]);
        command.args([
            "--config",
            &format!("{dir}/config"),
            "--host",
            &format!("unix://{dir}/sock"),
        ]);
        command.args(arguments);
        command
    }

    /// Returns a command of the `docker-compose` in `PATH`, which builds with the daemon's own builder.
    #[must_use]
    pub fn compose(&self, arguments: &[&str]) -> Command {
        let dir = self.dir.path().display();
        let mut command = self.lab.command(self.host);
        command
            .args(["timeout", COMMAND_SECONDS_MAX, "docker-compose"])
            .args(arguments);
        command.env("DOCKER_HOST", format!("unix://{dir}/sock"));
        command.env("DOCKER_CONFIG", format!("{dir}/config"));
        command.env("DOCKER_BUILDKIT", "0");
        command
    }
}

impl Drop for Docker<'_> {
    fn drop(&mut self) {
        let pid = fs::read_to_string(self.dir.path().join("pid")).unwrap_or_default();
        let end = format!("kill {pid}; while kill -0 {pid} 2>/dev/null; do sleep 0.1; done");
        let _ = self.lab.exec(self.host, &["sh", "-c", &end]);
        let _ = self.process.wait();
        let hierarchies = fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten();
        let hierarchies = hierarchies
            .map(|entry| entry.path())
            .chain([PathBuf::from("/sys/fs/cgroup")]);
        hierarchies.for_each(|hierarchy| remove_cgroups(&hierarchy.join(cgroup_parent(self.lab))));
    }
}

/// Returns the parent of the cgroups that the engine creates and leaves behind.
fn cgroup_parent(lab: &Lab) -> String {
    format!("gantry-docker-{}", lab.name())
}

fn remove_cgroups(group: &Path) {
    let Ok(entries) = fs::read_dir(group) else { return };
    for entry in entries.flatten().filter(|entry| entry.path().is_dir()) {
        remove_cgroups(&entry.path());
    }
    // A cgroup that is still in use is later reported as a leak.
    let _ = fs::remove_dir(group);
}
