//! Runs `gantry console` and other programs on the network of `h1`, and creates users.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use gantry_tests::{Cluster, binary};

/// The address of the [`Proxy`].
pub const PROXY: &str = "http://127.0.0.1:7680";

/// A running `gantry console` with the admin's identity. It is killed on drop.
pub struct Proxy {
    child: Child,
    links: BufReader<ChildStdout>,
}

impl Proxy {
    /// Starts it with extra options.
    pub fn start(cluster: &Cluster, options: &[&str]) -> Self {
        let mut command = on_network(cluster, &binary());
        command.args(["console", "--no-browser"]).args(options);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.expect("gantry can be run");
        let links = BufReader::new(child.stdout.take().expect("the output is a pipe"));
        Self { child, links }
    }

    /// Returns an unused link.
    pub fn link(&mut self) -> String {
        let mut link = String::new();
        self.links.read_line(&mut link).expect("the output is text");
        assert!(link.starts_with(PROXY), "gantry console printed {link:?}");
        let input = self.child.stdin.as_mut().expect("the input is a pipe");
        input.write_all(b"\n").expect("gantry console is running");
        link.trim().to_string()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns a command with the network of `h1` and the admin's context, which sees the processes of every host.
pub fn on_network(cluster: &Cluster, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/lab-{}-h1", cluster.lab.name()));
    command.arg(program).env("GANTRY_CONTEXT", cluster.context());
    command
        .env_remove("GANTRY_SERVER")
        .env("no_proxy", "*")
        .env("NO_PROXY", "*");
    command
}

/// Adds a user with a cluster-wide role, and returns its bearer token.
pub fn add_user(cluster: &Cluster, name: &str, role: &str) -> String {
    let _ = cluster.gantry(&["user", "add", name, "--role", role]).ok();
    cluster.gantry(&["user", "token", name]).ok().trim().to_string()
}
