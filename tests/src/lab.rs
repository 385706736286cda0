//! Simulated hosts in Linux namespaces.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

/// Hosts `h1`, `h2`… at `10.77.0.1`, `10.77.0.2`… on a private network.
#[derive(Debug)]
pub struct Lab {
    name: String,
}

/// The exit status and output of a command.
#[derive(Debug, Clone)]
pub struct CommandOutput {
    /// Exit status; −1 if it was killed.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

/// A process on a host, identified by its PID on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process(pub u32);

impl CommandOutput {
    /// Converts the output of a finished process.
    #[must_use]
    pub fn of(output: &Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Returns standard output, asserting success.
    ///
    /// # Panics
    /// Panics if the command failed.
    #[must_use]
    pub fn ok(self) -> String {
        assert_eq!(self.code, 0, "the command failed:\n{}{}", self.out, self.err);
        self.out
    }

    /// Returns standard error, asserting that the command failed with `code`.
    ///
    /// # Panics
    /// Panics on any other exit status.
    #[must_use]
    pub fn fails_with(self, code: i32) -> String {
        assert_eq!(
            self.code, code,
            "the command should fail with {code}:\n{}{}",
            self.out, self.err
        );
        self.err
    }
}

/// Locates `deploy/lab` at run time rather than build time, since checkouts may share a target directory.
fn script() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    Path::new(&package).join("../deploy/lab")
}

impl Lab {
    /// Starts `count` hosts.
    ///
    /// # Panics
    /// Panics if the namespaces cannot be created; the tests need root.
    #[must_use]
    pub fn up(count: usize) -> Self {
        Self::up_with(count, &[])
    }

    /// Starts `count` hosts with extra options for `deploy/lab`.
    ///
    /// # Panics
    /// See [`up`](Self::up).
    #[must_use]
    pub fn up_with(count: usize, options: &[&str]) -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let lab = Self {
            name: format!("t{}x{number}", std::process::id()),
        };
        let _ = lab.run(&[&["up", &count.to_string()], options].concat()).ok();
        lab
    }

    /// Starts `count` hosts that `tests/run` removes only when it ends. It recognizes them by its own PID in their name.
    pub(crate) fn up_for_the_run(count: usize) -> Self {
        let Ok(runner) = std::env::var("GANTRY_RUNNER_PID") else {
            return Self::up(count);
        };
        let lab = Self::existing(&format!("t{runner}x{}", std::process::id()));
        let _ = lab.run(&["up", &count.to_string()]).ok();
        lab
    }

    /// Takes over the hosts that another process has started.
    pub(crate) fn existing(name: &str) -> Self {
        Self { name: name.to_string() }
    }

    /// Returns the lab's name, which is part of the name of every resource that it creates.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the path on this machine of a host's persistent directory.
    #[must_use]
    pub fn dir(&self, host: &str) -> PathBuf {
        Path::new("/run/gantry-lab").join(&self.name).join(host)
    }

    /// Returns the path on this machine of `/srv/PATH` on a host. No other host sees that file.
    #[must_use]
    pub fn srv(&self, host: &str, path: &str) -> PathBuf {
        self.dir(host).join("srv").join(path)
    }

    /// Writes `/srv/PATH` on one host, creating its parent directories, and returns the path as that host sees it.
    ///
    /// # Panics
    /// When the file cannot be written.
    pub fn write(&self, host: &str, path: &str, content: &str) -> String {
        let file = self.srv(host, path);
        std::fs::create_dir_all(file.parent().expect("a file has a parent")).expect("the directory can be created");
        std::fs::write(file, content).expect("the file can be written");
        format!("/srv/{path}")
    }

    /// The address of a host.
    #[must_use]
    pub fn address(host: &str) -> String {
        format!("10.77.0.{}", host.trim_start_matches('h'))
    }

    /// Returns whether the lab was created with `--ipv6-only`.
    #[must_use]
    pub fn is_ipv6_only(&self) -> bool {
        self.dir("ipv6-only").exists()
    }

    /// Returns `ADDRESS:PORT` of a host, in the lab's address family.
    #[must_use]
    pub fn endpoint(&self, host: &str, port: u16) -> String {
        match self.is_ipv6_only() {
            true => format!("[fd77::{}]:{port}", host.trim_start_matches('h')),
            false => format!("{}:{port}", Self::address(host)),
        }
    }

    /// Runs a command of `deploy/lab` on this lab.
    ///
    /// # Panics
    /// Panics if the script cannot be started.
    #[must_use]
    pub fn run(&self, arguments: &[&str]) -> CommandOutput {
        let output = Command::new(script())
            .arg(&self.name)
            .args(arguments)
            .stdin(Stdio::null())
            .output();
        CommandOutput::of(&output.expect("deploy/lab can be run"))
    }

    /// Runs a command on a host.
    #[must_use]
    pub fn exec(&self, host: &str, command: &[&str]) -> CommandOutput {
        let output = self.command(host).args(command).stdin(Stdio::null()).output();
        CommandOutput::of(&output.expect("nsenter can be run"))
    }

    /// Returns a command that runs on a host, for further configuration. This is `deploy/lab exec` without the cost of a shell.
    /// The command fails if the host's power has been cut.
    ///
    /// # Panics
    /// Panics if the lab has no such host.
    #[must_use]
    pub fn command(&self, host: &str) -> Command {
        assert!(self.dir(host).exists(), "the lab has no host {host}");
        let Ok(init) = std::fs::read_to_string(self.dir(host).join("pid")) else {
            let mut command = Command::new("sh");
            command.args(["-c", "echo \"lab: host $0 is off\" >&2; exit 255", host]);
            return command;
        };
        let mut command = Command::new("nsenter");
        command.args(["-t", init.trim(), "-m", "-u", "-p", "-i", "-n"]);
        if self.dir(host).join("booted").exists() {
            command.arg("--cgroup");
        }
        command.arg("--");
        command
    }

    /// Starts a process on a host, with its output in the file `log` in the host's directory.
    ///
    /// # Panics
    /// Panics if it does not start.
    #[must_use]
    pub fn spawn(&self, host: &str, log: &str, command: &[&str]) -> Process {
        let log = self.dir(host).join(log);
        let log = log.to_string_lossy();
        let pid = self.run(&[&["spawn", host, &log], command].concat()).ok();
        Process(pid.trim().parse().expect("deploy/lab prints a process id"))
    }

    /// Returns whether this machine has the programs of a booted host. If not, prints the reason for skipping the test.
    #[must_use]
    pub fn can_boot() -> bool {
        let mut programs = ["/lib/systemd/systemd", "/usr/sbin/sshd", "/usr/bin/sudo"].into_iter();
        let missing = programs.find(|program| !Path::new(program).exists());
        missing
            .inspect(|program| eprintln!("SKIP: {program} is not installed"))
            .is_none()
    }

    /// Powers a host off and boots it with systemd and sshd. It then has a root file system of its own, which persists between boots.
    pub fn boot(&self, host: &str) {
        let _ = self.run(&["boot", host]).ok();
    }

    /// Returns whether a host's init process is running.
    #[must_use]
    pub fn is_on(&self, host: &str) -> bool {
        self.run(&["pid", host]).code == 0
    }

    /// Returns the path on this machine of a booted host's root directory. `/usr` and `/etc` are not visible there.
    #[must_use]
    pub fn root(&self, host: &str) -> PathBuf {
        Path::new("/var/tmp/gantry-lab")
            .join(&self.name)
            .join(host)
            .join("root")
    }

    /// Disconnects a host from the network.
    pub fn disconnect(&self, host: &str) {
        let _ = self.run(&["cut", host]).ok();
    }

    /// Reconnects a host.
    pub fn reconnect(&self, host: &str) {
        let _ = self.run(&["heal", host]).ok();
    }

    /// Partitions the given hosts (`h1,h2`) from the rest.
    pub fn partition(&self, hosts: &str) {
        let _ = self.run(&["part", hosts]).ok();
    }

    /// Drops `percent` of the packets between hosts, optionally only those matching an nftables expression. Zero
    /// disables loss.
    pub fn set_packet_loss(&self, percent: u8, matching: &str) {
        let _ = self.run(&["lose", &percent.to_string(), matching]).ok();
    }

    /// Heals the partition.
    pub fn heal_partition(&self) {
        let _ = self.run(&["unpart"]).ok();
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        let panics = self.panics();
        if std::thread::panicking() || !panics.is_empty() {
            self.show_logs();
        }
        let down = self.run(&["down"]);
        if down.code != 0 {
            eprintln!("failed to tear down lab {}: {}", self.name, down.err);
        }
        assert!(std::thread::panicking() || panics.is_empty(), "{}", panics.join("\n"));
    }
}

impl Lab {
    /// Returns the path and content of every log on every host.
    fn logs(&self) -> impl Iterator<Item = (PathBuf, String)> {
        let within = |dir: PathBuf| {
            std::fs::read_dir(dir)
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path())
        };
        let files = within(Path::new("/run/gantry-lab").join(&self.name)).flat_map(within);
        files
            .filter(|file| file.extension().is_some_and(|extension| extension == "log"))
            .map(|log| {
                let text = String::from_utf8_lossy(&std::fs::read(&log).unwrap_or_default()).into_owned();
                (log, text)
            })
    }

    /// Collects panics from the logs. A violated invariant panics only one task in a debug build, so the cluster may
    /// otherwise recover unnoticed.
    pub(crate) fn panics(&self) -> Vec<String> {
        let first = |(log, text): (PathBuf, String)| {
            let lines: Vec<&str> = text[text.find("panicked at ")?..].lines().take(4).collect();
            Some(format!("{}: {}", log.display(), lines.join("\n")))
        };
        self.logs().filter_map(first).collect()
    }

    /// Prints the tail of every log, for a failed test.
    fn show_logs(&self) {
        for (log, text) in self.logs() {
            let lines: Vec<&str> = text.lines().collect();
            let tail = &lines[lines.len().saturating_sub(40)..];
            eprintln!("--- {} ---\n{}", log.display(), tail.join("\n"));
        }
    }
}

impl Process {
    /// Whether the process is still running.
    #[must_use]
    pub fn is_alive(self) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/stat", self.0)).unwrap_or_default();
        // Fields 3 and 20 of proc_pid_stat(5). The other threads of a zombie may still hold its sockets and locks.
        let mut fields = status.rsplit(')').next().unwrap_or_default().split_whitespace();
        let state = fields.next();
        let threads = fields.nth(16);
        state.is_some_and(|state| !matches!(state, "Z" | "X"))
            || threads.is_some_and(|count| !matches!(count, "0" | "1"))
    }

    /// Sends a signal by name, such as `KILL`.
    pub fn signal(self, signal: &str) {
        let _ = Command::new("kill")
            .args([&format!("-{signal}"), &self.0.to_string()])
            .stderr(Stdio::null())
            .status();
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub fn kill(self) {
        self.signal("KILL");
        crate::until("the killed process exits", || {
            if self.is_alive() {
                Err(format!("{self:?}"))
            } else {
                Ok(())
            }
        });
    }
}
