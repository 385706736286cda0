//! A cluster together with the Kubernetes clients that `deploy/setup` installs.

use std::io::Write as _;
use std::ops::Deref;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::cluster::COMMAND_SECONDS_MAX;
use crate::{Cluster, ClusterSpec, CommandOutput, until};

/// The programs without which the tests are skipped.
const CLIENTS: [&str; 4] = ["kubectl", "kustomize", "helm", "k9s"];

/// A [`Cluster`] whose Kubernetes clients run on `h1` as its admin.
#[derive(Debug)]
pub struct Kubernetes(Cluster);

impl Deref for Kubernetes {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

impl Kubernetes {
    /// Starts one server and the nodes `h2`…, with the images `busybox:1` and `busybox:2` if there is a node. Prints `SKIP` and
    /// returns `None` if a client is not installed.
    #[must_use]
    pub fn start(agents: usize) -> Option<Self> {
        let kubernetes = Self::start_as(ClusterSpec {
            servers: 1,
            agents,
            lease_s: 60,
        })?;
        if agents > 0 {
            kubernetes.import_busybox(&["busybox:1", "busybox:2"]);
        }
        Some(kubernetes)
    }

    /// Like [`Self::start`], with any shape and no images.
    ///
    /// # Panics
    /// Panics if the cluster does not become ready.
    #[must_use]
    pub fn start_as(shape: ClusterSpec) -> Option<Self> {
        Self::start_with(|| Cluster::start(shape))
    }

    /// Like [`Self::start_as`], with the cluster that `start` returns.
    ///
    /// # Panics
    /// Panics if the cluster issues no kubeconfig.
    #[must_use]
    pub fn start_with(start: impl FnOnce() -> Cluster) -> Option<Self> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let is_missing = |name: &&str| !std::env::split_paths(&path).any(|dir| dir.join(name).is_file());
        if let Some(name) = CLIENTS.into_iter().find(is_missing) {
            eprintln!("SKIP: {name} is not installed");
            return None;
        }
        let kubernetes = Self(start());
        let kubeconfig = kubernetes.gantry(&["kubeconfig"]).ok();
        std::fs::write(kubernetes.kubeconfig(), kubeconfig).expect("the kubeconfig can be written");
        Some(kubernetes)
    }

    /// Returns the path of the admin's kubeconfig.
    #[must_use]
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir().join("kubeconfig")
    }

    /// Returns a command that runs a program with the admin's kubeconfig, and [`Cluster::dir`] as its home and working directory.
    #[must_use]
    pub fn client(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = self.lab.command("h1");
        command.args(["timeout", "--foreground", "-k", "1", COMMAND_SECONDS_MAX, "env", "-C"]);
        command.arg(self.dir()).arg(program).args(arguments);
        command.env("HOME", self.dir()).env("KUBECONFIG", self.kubeconfig());
        command.env("NO_PROXY", "*").env("no_proxy", "*");
        command
    }

    /// Runs a [`Self::client`] with the given standard input.
    ///
    /// # Panics
    /// Panics if it cannot be started.
    #[must_use]
    pub fn run(&self, program: &str, arguments: &[&str], input: &str) -> CommandOutput {
        let mut command = self.client(program, arguments);
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(Stdio::piped()).spawn().expect("the client starts");
        let mut stdin = child.stdin.take().expect("stdin is a pipe");
        std::thread::scope(|scope| {
            // A client that fails may not read its input.
            scope.spawn(move || stdin.write_all(input.as_bytes()));
            CommandOutput::of(&child.wait_with_output().expect("the client exits"))
        })
    }

    /// Runs kubectl.
    #[must_use]
    pub fn kubectl(&self, arguments: &[&str]) -> CommandOutput {
        self.run("kubectl", arguments, "")
    }

    /// Runs Helm.
    #[must_use]
    pub fn helm(&self, arguments: &[&str]) -> CommandOutput {
        self.run("helm", arguments, "")
    }

    /// Runs `kubectl apply` on a manifest.
    #[must_use]
    pub fn apply(&self, manifest: &str) -> CommandOutput {
        self.run("kubectl", &["apply", "-f", "-"], manifest)
    }

    /// Runs `kubectl get` and parses its JSON output.
    ///
    /// # Errors
    /// Returns the standard error of kubectl if it fails.
    pub fn get(&self, arguments: &[&str]) -> Result<Value, String> {
        let output = self.kubectl(&[&["get", "-o", "json"], arguments].concat());
        if output.code != 0 {
            return Err(output.err);
        }
        serde_json::from_str(&output.out).map_err(|error| format!("{error}: {}", output.out))
    }

    /// Waits until the output of [`Self::get`] satisfies a condition, and returns it.
    pub fn until_get(&self, what: &str, arguments: &[&str], holds: impl Fn(&Value) -> bool) -> Value {
        until(what, || match self.get(arguments)? {
            found if holds(&found) => Ok(found),
            found => Err(found.to_string()),
        })
    }

    /// Takes a backup of the cluster, and returns its path.
    #[must_use]
    pub fn back_up(&self) -> String {
        let backup = self.dir().join("backup").to_string_lossy().into_owned();
        let _ = self.gantry(&["cluster", "backup", &backup]).ok();
        backup
    }

    /// Replaces the only server with one that is restored from a backup.
    ///
    /// # Panics
    /// Panics if the restore fails.
    pub fn restore(&self, backup: &str) {
        self.process("server", "h1").kill();
        let _ = self.lab.exec("h1", &["rm", "-r", "/var/lib/gantry/server"]).ok();
        let restore = ["cluster", "restore", backup, "--advertise", "10.77.0.1:7600"];
        let _ = self.gantry(&restore).ok();
        self.start_server("h1");
        self.until_servers(1);
        std::fs::write(self.kubeconfig(), self.gantry(&["kubeconfig"]).ok()).expect("the kubeconfig can be written");
    }

    /// Waits for the rollout of a workload such as `deployment/web`.
    ///
    /// # Panics
    /// Panics with the description of the pods if it does not complete within a minute.
    pub fn until_rolled_out(&self, workload: &str) {
        let status = self.kubectl(&["rollout", "status", "--timeout=60s", workload]);
        let pods = || self.kubectl(&["describe", "pods"]).out;
        assert_eq!(status.code, 0, "{}{}{}", status.out, status.err, pods());
    }
}
