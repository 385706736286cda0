//! Servers and agents on the hosts of a lab.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde_json::Value;
use tempfile::TempDir;

use crate::{CommandOutput, FileSystem, Lab, Process, busybox_rootfs, until};

/// Timeout for test commands, so that a hung command fails its test instead of blocking the suite.
pub(crate) const COMMAND_SECONDS_MAX: &str = "120";

/// The size and lease of a test cluster.
#[derive(Debug, Clone, Copy)]
pub struct ClusterSpec {
    /// Servers, on `h1`…
    pub servers: usize,
    /// Agents, on the hosts after those of the servers.
    pub agents: usize,
    /// Seconds without heartbeat after which a node is down.
    pub lease_s: u32,
}

/// A running cluster. Several threads may use it at once.
#[derive(Debug)]
pub struct Cluster {
    /// Its hosts.
    pub lab: Lab,
    /// Its size and lease.
    pub shape: ClusterSpec,
    dir: TempDir,
    /// The binary that commands and new servers and agents run.
    binary: Mutex<String>,
    processes: Mutex<BTreeMap<String, Process>>,
    /// The additional options with which the agent of each host was last started.
    agent_options: Mutex<BTreeMap<String, Vec<String>>>,
    tokens: Mutex<BTreeMap<&'static str, String>>,
    commands_use_host_clock: AtomicBool,
}

/// Returns the path of the binary under test.
///
/// # Panics
/// Panics if `GANTRY_BIN` is not set.
#[must_use]
pub fn binary() -> String {
    std::env::var("GANTRY_BIN").expect("GANTRY_BIN must be set to the gantry binary; run the tests with tests/run")
}

/// Returns the path of another program of the workspace, which `tests/run` builds with the tests.
///
/// # Panics
/// Panics if the program has not been built.
#[must_use]
pub fn workspace_program(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("the test has a path");
    // How far below the programs Cargo puts a test depends on its version.
    let mut candidates = test.ancestors().skip(1).map(|dir| dir.join(name));
    let found = candidates.find(|path| path.is_file());
    found.unwrap_or_else(|| panic!("{name} is not built; run the tests with tests/run"))
}

impl Cluster {
    /// Starts a cluster and waits until it is ready.
    ///
    /// # Panics
    /// Panics if it does not become ready.
    #[must_use]
    pub fn start(shape: ClusterSpec) -> Self {
        Self::start_on(Lab::up(shape.servers + shape.agents), shape)
    }

    /// Starts a cluster whose hosts have disks of their own; see [`Lab::up_with_disks`].
    ///
    /// # Panics
    /// Panics if it does not become ready.
    #[must_use]
    pub fn start_on_disks(shape: ClusterSpec, file_system: FileSystem) -> Self {
        Self::start_on(Lab::up_with_disks(shape.servers + shape.agents, file_system), shape)
    }

    /// Starts a cluster on an existing lab.
    ///
    /// # Panics
    /// Panics if it does not become ready.
    #[must_use]
    pub fn start_on(lab: Lab, shape: ClusterSpec) -> Self {
        Self::start_with(lab, shape, &[])
    }

    /// Starts a cluster on an existing lab, with extra options for `cluster init`.
    ///
    /// # Panics
    /// Panics if it does not become ready.
    #[must_use]
    pub fn start_with(lab: Lab, shape: ClusterSpec, options: &[&str]) -> Self {
        Self::launch(lab, shape, options, binary())
    }

    /// Selects the binary for later commands, servers and agents.
    pub fn use_binary(&self, binary: &str) {
        *lock(&self.binary) = binary.to_string();
    }

    fn program(&self) -> String {
        lock(&self.binary).clone()
    }

    /// Starts a cluster on an existing lab, with extra options for `cluster init` and the path of the binary on its hosts.
    ///
    /// # Panics
    /// Panics if it does not become ready.
    #[must_use]
    pub fn launch(lab: Lab, shape: ClusterSpec, options: &[&str], binary: String) -> Self {
        let cluster = Self::new(lab, shape, binary);
        cluster.initialise(options);
        for index in 1..=shape.servers {
            cluster.start_server(&format!("h{index}"));
            cluster.until_servers(index);
        }
        for host in cluster.agents() {
            cluster.start_agent(&host);
        }
        cluster.until_nodes_ready(shape.agents);
        cluster
    }

    fn new(lab: Lab, shape: ClusterSpec, binary: String) -> Self {
        Self {
            binary: Mutex::new(binary),
            lab,
            shape,
            dir: TempDir::new().expect("temporary directory"),
            processes: Mutex::default(),
            agent_options: Mutex::default(),
            tokens: Mutex::default(),
            commands_use_host_clock: AtomicBool::new(false),
        }
    }

    /// Leaves the cluster running, and moves its admin identity to `context`, in the temporary directory's file system.
    pub(crate) fn detach(self, context: &Path) {
        std::fs::rename(self.context(), context).expect("the context can be moved");
        std::mem::forget(self.lab);
    }

    /// Takes over a cluster after [`Self::detach`], without its processes and tokens.
    pub(crate) fn attach(lab: Lab, shape: ClusterSpec, context: &Path) -> Self {
        let cluster = Self::new(lab, shape, binary());
        std::fs::rename(context, cluster.context()).expect("the context can be moved");
        cluster
    }

    /// The hosts of the servers.
    #[must_use]
    pub fn servers(&self) -> Vec<String> {
        (1..=self.shape.servers).map(|index| format!("h{index}")).collect()
    }

    /// The hosts of the agents.
    #[must_use]
    pub fn agents(&self) -> Vec<String> {
        (1..=self.shape.agents)
            .map(|index| format!("h{}", self.shape.servers + index))
            .collect()
    }

    /// Returns a temporary directory that is deleted with the cluster. All hosts share it; use [`Lab::write`] for
    /// per-host files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn initialise(&self, options: &[&str]) {
        let lease = format!("{}s", self.shape.lease_s);
        let advertise = self.advertise_option("h1", 7600);
        let init = [
            "cluster",
            "init",
            "--heartbeat",
            "500ms",
            "--lease",
            &lease,
            "-o",
            "json",
        ];
        let report = self.gantry(&[&init, &strings(&advertise)[..], options].concat());
        let report: Value = serde_json::from_str(&report.ok()).expect("cluster init prints JSON");
        for (role, field) in [("server", "server_token"), ("agent", "agent_token")] {
            let token = report[field]
                .as_str()
                .expect("cluster init prints its tokens")
                .to_string();
            lock(&self.tokens).insert(role, token);
        }
        let servers: Vec<String> = self
            .servers()
            .iter()
            .map(|host| self.lab.endpoint(host, 7600))
            .collect();
        lock(&self.tokens).insert("servers", servers.join(","));
    }

    /// Returns `--advertise` with its value. The hosts of an IPv6-only lab have a default route, and so find their own address.
    fn advertise_option(&self, host: &str, port: u16) -> Vec<String> {
        match self.lab.is_ipv6_only() {
            true => Vec::new(),
            false => vec!["--advertise".to_string(), self.lab.endpoint(host, port)],
        }
    }

    /// Returns the join token for a role.
    #[must_use]
    pub fn token(&self, role: &'static str) -> String {
        lock(&self.tokens)[role].clone()
    }

    /// Creates a new join token for a role, which later servers or agents use.
    pub fn renew_token(&self, role: &'static str) {
        let token = self.gantry(&["cluster", "token", "create", role]).ok();
        self.use_token(role, &token);
    }

    /// Selects the join token for later servers or agents.
    pub fn use_token(&self, role: &'static str, token: &str) {
        lock(&self.tokens).insert(role, token.trim().to_string());
    }

    /// Saves a token in a new file that every host can read, and returns its path for `--token-file`.
    ///
    /// # Panics
    /// Panics if the file cannot be written.
    #[must_use]
    pub fn token_file(&self, token: &str) -> String {
        let file = tempfile::NamedTempFile::new_in(self.dir()).expect("the file can be created");
        let path = file.into_temp_path().keep().expect("the file can be kept");
        std::fs::write(&path, token).expect("the token can be written");
        path.to_string_lossy().into_owned()
    }

    /// Starts or restarts the server on a host.
    pub fn start_server(&self, host: &str) {
        self.start_server_with(host, &[]);
    }

    /// Starts the server on a host with extra `NAME=VALUE` environment variables.
    pub fn start_server_with(&self, host: &str, variables: &[&str]) {
        let advertise = self.advertise_option(host, 7600);
        let first = self.lab.endpoint("h1", 7600);
        let token = self.token_file(&self.token("server"));
        let binary = self.program();
        let mut command = [&["env"], variables].concat();
        command.extend([binary.as_str(), "server"]);
        command.extend(strings(&advertise));
        if host != "h1" {
            command.extend(["--join", &first, "--token-file", &token]);
        }
        let process = self.lab.spawn(host, "server.log", &command);
        lock(&self.processes).insert(format!("server {host}"), process);
    }

    /// Starts or restarts the agent on a host.
    pub fn start_agent(&self, host: &str) {
        self.start_agent_from(host, &self.program());
    }

    /// Starts the agent on a host from a different binary.
    pub fn start_agent_from(&self, host: &str, binary: &str) {
        self.spawn_agent(host, &[binary], &[]);
    }

    /// Starts or restarts the agent on a host with additional options.
    pub fn start_agent_with(&self, host: &str, options: &[&str]) {
        self.spawn_agent(host, &[&self.program()], options);
    }

    /// Starts or restarts the agent on a host, so that it takes SIGTERM for a shutdown of its machine. A stub stands in for `systemctl`.
    pub fn start_agent_for_shutdown(&self, host: &str) {
        let stub = self.lab.write(host, "stubs/systemctl", "#!/bin/sh\necho stopping\n");
        let _ = self.lab.exec(host, &["chmod", "+x", &stub]).ok();
        let search_path = std::env::var("PATH").unwrap_or_default();
        let path = format!("PATH={}:{search_path}", stub.trim_end_matches("/systemctl"));
        let binary = self.program();
        self.spawn_agent(host, &["env", "NOTIFY_SOCKET=@none", &path, binary.as_str()], &[]);
    }

    /// `program` is the binary, after any wrapper.
    fn spawn_agent(&self, host: &str, program: &[&str], options: &[&str]) {
        let advertise = self.advertise_option(host, 7601);
        let token = self.token_file(&self.token("agent"));
        let parent = format!("gantry-{}-{host}", self.lab.name());
        let servers = self.token("servers");
        let command = [
            "agent",
            "--join",
            &servers,
            "--token-file",
            &token,
            "--name",
            host,
            "--cgroup-parent",
            &parent,
        ];
        let process = self.lab.spawn(
            host,
            "agent.log",
            &[program, &command[..], &strings(&advertise), options].concat(),
        );
        lock(&self.processes).insert(format!("agent {host}"), process);
        let options = options.iter().map(ToString::to_string).collect();
        lock(&self.agent_options).insert(host.to_string(), options);
    }

    /// Boots a host after [`Lab::cut_power`], and starts the daemons that it has run, an agent with its last options.
    pub fn power_on(&self, host: &str) {
        self.lab.power_on(host);
        self.start_daemons(host);
    }

    /// Restarts the daemons of a host with a wall clock that [`Lab::set_clock_offset`] can step. It keeps an offset that is already set.
    pub fn fake_clock(&self, host: &str) {
        if self.lab.clock_wrapper(host).is_none() {
            self.lab.set_clock_offset(host, 0);
        }
        for role in ["server", "agent"] {
            if let Some(process) = lock(&self.processes).get(&format!("{role} {host}")) {
                process.kill();
            }
        }
        self.start_daemons(host);
    }

    /// Gives later `gantry` commands the wall clock of their host too, instead of the real one.
    pub fn fake_clock_of_commands(&self) {
        self.commands_use_host_clock.store(true, Ordering::Relaxed);
    }

    fn start_daemons(&self, host: &str) {
        let has_server = lock(&self.processes).contains_key(&format!("server {host}"));
        if has_server {
            self.start_server(host);
        }
        let agent_options = lock(&self.agent_options).get(host).cloned();
        if let Some(options) = agent_options {
            self.start_agent_with(host, &strings(&options));
        }
    }

    /// Returns the `server` or `agent` process on a host.
    ///
    /// # Panics
    /// Panics if it was never started.
    #[must_use]
    pub fn process(&self, what: &str, host: &str) -> Process {
        lock(&self.processes)[&format!("{what} {host}")]
    }

    /// Runs `gantry` on the first host.
    #[must_use]
    pub fn gantry(&self, arguments: &[&str]) -> CommandOutput {
        self.gantry_on("h1", arguments)
    }

    /// Runs `gantry` on a host.
    #[must_use]
    pub fn gantry_on(&self, host: &str, arguments: &[&str]) -> CommandOutput {
        let output = self
            .command(host, arguments)
            .stdin(Stdio::null())
            .output()
            .expect("gantry can be run");
        CommandOutput::of(&output)
    }

    /// Returns a `gantry` command for a host, using the test's admin identity.
    #[must_use]
    pub fn command(&self, host: &str, arguments: &[&str]) -> std::process::Command {
        let mut command = self.lab.command(host);
        let clock = self
            .lab
            .clock_wrapper(host)
            .filter(|_| self.commands_use_host_clock.load(Ordering::Relaxed));
        command
            .env_remove("GANTRY_SERVER")
            .env("GANTRY_CONTEXT", self.context())
            .args(["timeout", "--foreground", "-k", "1", COMMAND_SECONDS_MAX])
            .args(clock)
            .arg(self.program())
            .args(arguments);
        command
    }

    /// Returns the directory containing the admin identity.
    #[must_use]
    pub fn context(&self) -> PathBuf {
        self.dir.path().join("context")
    }

    /// Runs a command and parses its JSON output.
    ///
    /// # Errors
    /// Returns the command's standard error if it fails.
    pub fn json(&self, arguments: &[&str]) -> Result<Value, String> {
        let output = self.gantry(&[arguments, &["-o", "json"]].concat());
        if output.code != 0 {
            return Err(output.err);
        }
        serde_json::from_str(&output.out).map_err(|error| format!("{error}: {}", output.out))
    }

    /// Waits until `count` servers are voters.
    pub fn until_servers(&self, count: usize) {
        until(&format!("{count} servers are voters"), || {
            let status = self.json(&["cluster", "status"])?;
            let voters = status["servers"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|server| server["voter"] == true)
                .count();
            if voters == count && status["leader"].as_str().is_some_and(|leader| !leader.is_empty()) {
                Ok(())
            } else {
                Err(status.to_string())
            }
        });
    }

    /// Waits until `count` nodes are ready.
    pub fn until_nodes_ready(&self, count: usize) {
        until(&format!("{count} nodes are ready"), || {
            let nodes = self.json(&["node", "ls"])?;
            let ready = nodes
                .as_array()
                .into_iter()
                .flatten()
                .filter(|node| node["status"] == "ready")
                .count();
            if ready == count { Ok(()) } else { Err(nodes.to_string()) }
        });
    }

    /// Returns the leader's host.
    #[must_use]
    pub fn leader(&self) -> String {
        until("there is a leader", || {
            let seen = self.servers().into_iter().map(|host| self.leader_via(&host));
            let (known, unknown): (Vec<_>, Vec<_>) = seen.partition(|leader| matches!(leader, Ok(Some(_))));
            known
                .into_iter()
                .flatten()
                .flatten()
                .next()
                .ok_or_else(|| format!("{unknown:?}"))
        })
    }

    /// Imports the BusyBox image under the given names.
    pub fn import_busybox(&self, references: &[&str]) {
        let tar = busybox_rootfs(self.dir.path());
        for reference in references {
            let _ = self
                .gantry(&[
                    "image",
                    "import",
                    &tar.to_string_lossy(),
                    reference,
                    "--change",
                    "CMD [\"sh\"]",
                ])
                .ok();
        }
    }

    /// Imports `busybox:v1` and waits for its second copy, so that the test may lose any one node.
    pub fn import_replicated_busybox(&self) {
        self.import_busybox(&["busybox:v1"]);
        until("the image has its copies", || {
            let images = self.json(&["image", "ls"])?;
            let holders = images[0]["nodes"].as_array().map_or(0, Vec::len);
            let is_replicated = holders >= self.shape.agents.min(2);
            is_replicated.then_some(()).ok_or_else(|| images.to_string())
        });
    }

    /// Writes a manifest and returns its path.
    #[must_use]
    pub fn manifest(&self, name: &str, text: &str) -> String {
        let path = self.dir.path().join(name);
        std::fs::write(&path, text).expect("the manifest can be written");
        path.to_string_lossy().into_owned()
    }

    /// Returns a service's desired, non-terminal replicas.
    ///
    /// # Errors
    /// Returns an error if the cluster does not respond.
    pub fn replicas(&self, service: &str) -> Result<Vec<Value>, String> {
        let all = self.json(&["ps", "-a"])?;
        let wanted = all.as_array().into_iter().flatten().filter(|replica| {
            replica["service_name"] == service && replica["desired"] == "run" && !is_terminal(replica)
        });
        Ok(wanted.cloned().collect())
    }

    /// Waits until a service has exactly `count` replicas, all ready, and returns them.
    #[must_use]
    pub fn until_ready(&self, service: &str, count: usize) -> Vec<Value> {
        until(&format!("{service} has {count} ready replicas"), || {
            let replicas = self.replicas(service)?;
            let ready = replicas
                .iter()
                .filter(|replica| replica["observed"]["ready"] == true)
                .count();
            if ready == count && replicas.len() == count {
                Ok(replicas)
            } else {
                let shown: Vec<String> = replicas
                    .iter()
                    .map(|replica| format!("{} {} {}", replica["slot"], replica["observed"], replica["explanation"]))
                    .collect();
                Err(format!("{ready} of {} ready: {}", replicas.len(), shown.join("; ")))
            }
        })
    }

    /// Returns the host on which a replica runs.
    ///
    /// # Panics
    /// Panics if its node is unknown.
    #[must_use]
    pub fn host_of(&self, replica: &Value) -> String {
        let nodes = self.json(&["node", "ls"]).expect("nodes can be listed");
        let node = nodes
            .as_array()
            .into_iter()
            .flatten()
            .find(|node| node["id"] == replica["node"]);
        node.and_then(|node| node["name"].as_str())
            .expect("the replica is on a known node")
            .to_string()
    }
}

fn strings(owned: &[String]) -> Vec<&str> {
    owned.iter().map(String::as_str).collect()
}

/// Ignores poisoning, so that a failed test can still print the cluster's state.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn is_terminal(replica: &Value) -> bool {
    let phase = replica["observed"]["phase"].as_str().unwrap_or_default();
    ["completed", "stopped", "failed", "rejected", "lost"].contains(&phase)
}
