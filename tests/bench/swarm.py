"""Runs Docker Swarm on lab hosts, one dockerd per host. Drives it through the Docker CLI and observes it through the API."""

import concurrent.futures
import http.client
import json
import os
import pathlib
import shlex
import socket
import urllib.parse

import workload
from lab import kill, run, timed, until

# Use the distribution's client, which matches its daemon, regardless of PATH.
DOCKER = "/usr/bin/docker"
DOCKERD = "/usr/sbin/dockerd"
POLICY = pathlib.Path("/usr/sbin/policy-rc.d")

# dockerd uses fixed paths in /run and /etc, so each host gets private mounts there. The lab's /run/gantry mount is preserved.
ISOLATE = """
mkdir -p /var/lib/gantry/kept /etc/docker && mount --bind /run/gantry /var/lib/gantry/kept &&
mount -t tmpfs tmpfs /run && mkdir /run/gantry /run/lock && mount --bind /var/lib/gantry/kept /run/gantry &&
umount /var/lib/gantry/kept &&
mount -t tmpfs tmpfs /etc/docker
"""


def install():
    """Installs the distribution's Docker without starting its services."""
    if os.path.exists(DOCKERD):
        return
    created = not POLICY.exists()
    if created:
        POLICY.write_text("#!/bin/sh\nexit 101\n")
        POLICY.chmod(0o755)
    try:
        environment = {"DEBIAN_FRONTEND": "noninteractive"}
        run(["apt-get", "install", "-y", "-qq", "--no-install-recommends", "docker.io"], env=environment)
    finally:
        if created:
            POLICY.unlink()


def version():
    containerd = run(["containerd", "--version"]).split()[2]
    return f"{run([DOCKER, '--version']).strip()}, containerd {containerd}"


class Connection(http.client.HTTPConnection):
    """An HTTP connection over a Unix socket."""

    def __init__(self, path):
        super().__init__("localhost", timeout=60)
        self.path = path

    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self.path)


class Swarm(workload.System):
    """A swarm with a manager on every lab host. Managers also run replicas, which is Swarm's default."""

    def __init__(self, lab, directory):
        self.lab = lab
        self.daemons = {}
        self.created_etc = not os.path.exists("/etc/docker")

    # Startup.

    def prepare(self):
        for host in self.lab.hosts:
            self.lab.run(host, ["sh", "-ec", ISOLATE])

    def clean(self):
        if self.created_etc and os.path.isdir("/etc/docker"):
            os.rmdir("/etc/docker")

    def start(self):
        """Bootstraps the swarm and waits until all managers are reachable and a leader is elected."""
        self.start_daemons()
        self.join()

    def start_daemons(self):
        for host in self.lab.hosts:
            self.start_daemon(host)
        for host in self.lab.hosts:
            self.until_responds(host)

    def start_daemon(self, host):
        command = [DOCKERD, "--data-root", "/var/lib/gantry/docker", "--exec-root", "/run/docker", "--pidfile", "/run/docker.pid"]
        command += ["-H", "unix:///run/gantry/docker.sock", "--cgroup-parent", f"/gantry-{self.lab.name}-{host}"]
        self.daemons[host] = self.lab.spawn(host, "dockerd.log", command)

    def until_responds(self, host):
        def responds():
            try:
                return self.api("/version", host)
            except OSError:
                return None

        until(f"dockerd on {host} responds", responds)

    def join(self):
        self.docker("h1", "swarm", "init", "--advertise-addr", "10.77.0.1")
        token = self.docker("h1", "swarm", "join-token", "-q", "manager").strip()

        def join(host):
            address = f"10.77.0.{host[1:]}"
            self.docker(host, "swarm", "join", "--token", token, "--advertise-addr", address, "10.77.0.1:2377")

        with concurrent.futures.ThreadPoolExecutor() as pool:
            list(pool.map(join, self.lab.hosts[1:]))
        self.until_complete()

    def until_complete(self):
        until("all managers are reachable and a leader is elected", self.is_complete, pause_s=0.02)

    def is_complete(self):
        nodes = self.api("/nodes")
        if not isinstance(nodes, list):
            return False
        reachable = [node for node in nodes if node.get("ManagerStatus", {}).get("Reachability") == "reachable"]
        ready = [node for node in reachable if node["Status"]["State"] == "ready"]
        has_leader = any(node["ManagerStatus"].get("Leader") for node in reachable)
        return has_leader and len(ready) == len(self.lab.hosts)

    # Commands.

    def docker(self, host, *arguments, **options):
        return self.lab.run(host, [DOCKER, "-H", "unix:///run/gantry/docker.sock", *arguments], **options)

    def api(self, path, host="h1"):
        connection = Connection(f"{self.lab.dir}/{host}/run/gantry/docker.sock")
        try:
            connection.request("GET", path)
            return json.loads(connection.getresponse().read())
        finally:
            connection.close()

    # Replicas.

    def load(self, tar):
        self.docker("h1", "import", "-c", 'CMD ["sh"]', tar, "bench:latest")

    def create(self):
        update = ["--update-parallelism", "1", "--update-monitor", "1ns"]
        self.docker("h1", "service", "create", "--detach", "--no-resolve-image", "--name", "s", *update, "bench", *workload.command(1))

    def scale(self, count):
        self.docker("h1", "service", "scale", "--detach", f"s={count}")

    def update(self, count):
        self.docker("h1", "service", "update", "--detach", "--no-resolve-image", "--args", shlex.join(workload.command(2)), "s")

    def is_running(self, count):
        filters = urllib.parse.quote(json.dumps({"service": ["s"], "desired-state": ["running"]}))
        return sum(task["Status"]["State"] == "running" for task in self.api(f"/tasks?filters={filters}")) == count

    def remove(self):
        self.docker("h1", "service", "rm", "s")
        filters = urllib.parse.quote(json.dumps({"label": ["com.docker.swarm.service.name=s"]}))
        until("the containers are removed", lambda: not self.api(f"/containers/json?all=1&filters={filters}"), pause_s=0.02)

    # Failover.

    def leader(self):
        def poll():
            for host in self.lab.hosts:
                nodes = self.api("/nodes", host)
                for node in nodes if isinstance(nodes, list) else []:
                    if node.get("ManagerStatus", {}).get("Leader"):
                        return node["Description"]["Hostname"]
            return None

        return until("there is a leader", poll, pause_s=0.05)

    def fail_over(self):
        """Kills the leader and returns the seconds until another manager has written a new join token."""
        leader = self.leader()
        other = next(host for host in self.lab.hosts if host != leader)
        write = ["swarm", "join-token", "--rotate", "-q", "worker"]
        os.kill(self.daemons[leader], 9)
        seconds = timed(lambda: until("a write", lambda: self.docker(other, *write, check=False, timeout=2) is not None))
        self.restart_daemon(leader)
        until("all managers are reachable again", lambda: self.all_reachable(other), pause_s=0.1)
        return seconds

    def restart_daemon(self, host):
        for pid, arguments in self.lab.processes(host).items():
            if os.path.basename(arguments[0]) == "containerd":
                kill(pid)
        self.lab.run(host, ["rm", "-rf", "/run/docker.pid", "/run/docker/containerd/containerd.pid"])
        self.start_daemon(host)
        self.until_responds(host)

    def all_reachable(self, host):
        nodes = self.api("/nodes", host)
        managers = nodes if isinstance(nodes, list) else []
        reachable = [node for node in managers if node.get("ManagerStatus", {}).get("Reachability") == "reachable"]
        return len([node for node in reachable if node["Status"]["State"] == "ready"]) == len(self.lab.hosts)
