"""Runs Gantry on lab hosts and drives it through its CLI."""

import json
import os
import pathlib

import workload
from lab import ROOT, TARGET, alive, run, timed, until


def binary():
    """Returns the path of the optimized binary."""
    return os.environ.get("GANTRY_BIN") or str(TARGET / "release/gantry")


def version():
    commit = run(["git", "-C", ROOT, "rev-parse", "--short", "HEAD"], check=False) or "unknown"
    return f"{run([binary(), '--version']).strip()}, commit {commit.strip()}"


class Gantry(workload.System):
    """A cluster with a server on every lab host and, optionally, an agent on the first."""

    def __init__(self, lab, directory):
        self.lab = lab
        self.directory = pathlib.Path(directory)
        self.servers = {}
        self.agent = None
        self.tokens = {}

    # Startup.

    def start(self):
        """Bootstraps the cluster and waits until all servers are voters and a leader is elected."""
        report = self.call("h1", "cluster", "init", "--advertise", "10.77.0.1:7600", "-o", "json")
        self.tokens = json.loads(report)
        for host in self.lab.hosts:
            self.start_server(host)
        self.until_complete()

    def token_file(self, role):
        path = self.directory / f"{role}.token"
        if not path.exists() or path.read_text() != self.tokens[f"{role}_token"]:
            path.write_text(self.tokens[f"{role}_token"])
        return path

    def start_server(self, host):
        address = f"10.77.0.{host[1:]}:7600"
        command = [binary(), "server", "--advertise", address]
        if host != "h1":
            command += ["--join", "10.77.0.1:7600", "--token-file", self.token_file("server")]
        self.servers[host] = self.lab.spawn(host, "server.log", command)

    def agent_command(self, host):
        command = [binary(), "agent", "--join", "10.77.0.1:7600", "--token-file", self.token_file("agent")]
        return [*command, "--advertise", f"10.77.0.{host[1:]}:7601", "--cgroup-parent", f"gantry-{self.lab.name}-{host}"]

    def spawn_agent(self, *options):
        self.agent = self.lab.spawn("h1", "agent.log", [*self.agent_command("h1"), *options])

    def start_agent(self, *options):
        self.spawn_agent(*options)
        until("the node is ready", lambda: any(node["status"] == "ready" for node in self.read("node", "ls")))

    def until_complete(self):
        until("all servers are voters and a leader is elected", self.is_complete)

    def is_complete(self):
        status = self.status("h1")
        servers = [server for server in status["servers"] if server["voter"] and server["reachable"]] if status else []
        return len(servers) == len(self.lab.hosts) and bool(status["leader"])

    # Commands.

    def call(self, host, *arguments, **options):
        env = {"GANTRY_CONTEXT": str(self.directory / "context")}
        return self.lab.run(host, [binary(), *arguments], env=env, **options)

    def read(self, *arguments):
        return json.loads(self.call("h1", *arguments, "-o", "json"))

    def status(self, host):
        server = ["--server", f"10.77.0.{host[1:]}:7600"]
        response = self.call(host, *server, "cluster", "status", "-o", "json", check=False, timeout=5)
        return json.loads(response) if response else None

    # Replicas.

    def load(self, tar):
        self.call("h1", "image", "import", tar, "bench:latest", "--change", 'CMD ["sh"]')

    def apply(self, count, version):
        deploy = {"replicas": count, "update_config": {"parallelism": 1, "monitor": "0s"}}
        service = {"image": "bench", "command": workload.command(version), "ports": ["8080:80"], "deploy": deploy}
        (self.directory / "compose.yaml").write_text(json.dumps({"name": "bench", "services": {"s": service}}))
        self.call("h1", "apply", "-f", self.directory / "compose.yaml")

    def create(self):
        self.apply(1, 1)

    def scale(self, count):
        self.call("h1", "service", "scale", f"s={count}", "-n", "bench")

    def update(self, count):
        self.apply(count, 2)

    def is_running(self, count):
        return self.running() == count

    def running(self):
        return sum((replica["desired"], replica["observed"]["phase"]) == ("run", "running") for replica in self.read("ps", "-n", "bench"))

    def remove(self):
        self.call("h1", "delete", "-f", self.directory / "compose.yaml", "--wait", "--timeout", "60s")

    # Failover.

    def leader(self):
        def poll():
            for host in self.lab.hosts:
                servers = (self.status(host) or {}).get("servers", [])
                for server in servers:
                    if server["leader"]:
                        return "h" + server["address"].split(":")[0].rsplit(".", 1)[1]
            return None

        return until("there is a leader", poll)

    def fail_over(self):
        """Kills the leader and returns the seconds until another server has written a new join token."""
        leader = self.leader()
        other = next(host for host in self.lab.hosts if host != leader)
        write = ["--server", f"10.77.0.{other[1:]}:7600", "cluster", "token", "create", "agent"]
        os.kill(self.servers[leader], 9)
        seconds = timed(lambda: until("a write", lambda: self.call(other, *write, check=False, timeout=2) is not None))
        until("the old leader has exited", lambda: not alive(self.servers[leader]))
        self.start_server(leader)
        self.until_complete()
        return seconds
