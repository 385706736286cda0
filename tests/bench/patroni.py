"""The PostgreSQL example on three machines with disks, each of which runs a server and an agent. A fourth is the workstation."""

import contextlib
import json
import os
import pathlib
import re
import shutil
import signal
import sys
import time
import urllib.request

import debian_root
from gantry import binary
from lab import CACHE, ROOT, SCRIPT, Failed, busybox, run, until

EXAMPLE = ROOT / "deploy/examples/postgresql-patroni"
GUIDE = ROOT / "docs/guides/database-failover.md"
DOCKERFILE = (EXAMPLE / "db/Dockerfile").read_text()
BASE_IMAGE = re.search(r"^FROM (\S+)", DOCKERFILE, re.MULTILINE)[1]
NODES = ("h1", "h2", "h3")
WORKSTATION = "h4"
WEB_PORT = 8080
NO_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))
# The clients of the benchmark use the network namespaces of `web`.
WEB = {
    "image": "busybox:1",
    "command": ["sh", "-c", "echo ok >/tmp/index.html; exec httpd -f -p 80 -h /tmp"],
    "ports": [f"{WEB_PORT}:80"],
    "stop_grace_period": "0s",
    "deploy": {"mode": "global"},
}


def base_image():
    """Returns a cached archive that stands in for the example's base image, and already has its packages."""
    archive = CACHE / "bench/patroni.tar"
    if not archive.exists():
        root = archive.with_suffix("")
        installations = re.findall(r"^RUN ((?:apt-get|pip) .*)", DOCKERFILE.replace("\\\n", ""), re.MULTILINE)
        debian_root.create(root, re.search(r":(\w+)", BASE_IMAGE)[1], installations)
        run(["tar", "--numeric-owner", "--exclude=./dev/*", "-C", root, "-cf", root.with_suffix(".partial"), "."])
        root.with_suffix(".partial").rename(archive)
        shutil.rmtree(root)
    return archive


def guide_commands(heading):
    """Returns the `sh` blocks of a section of the example's guide."""
    section = GUIDE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"^```sh\n(.*?)^```", section, re.MULTILINE | re.DOTALL)


class Cluster:
    """Gantry on the nodes of a lab, and a copy of the example on its workstation."""

    def __init__(self, lab, subnet):
        self.lab = lab
        self.subnet = subnet
        self.home = lab.dir / WORKSTATION / "srv"
        self.project = self.home / "shop"
        self.agents = {}
        self.servers = {}
        self.tokens = {}
        self.environment = {"GANTRY_CONTEXT": str(self.home / "context"), "PATH": f"{self.home}/bin:{os.environ['PATH']}"}

    def start(self):
        (self.home / "bin").mkdir()
        (self.home / "bin/gantry").symlink_to(pathlib.Path(binary()).resolve())
        # An agent takes SIGTERM for a shutdown of its machine if `systemctl` reports one.
        (self.home / "bin/systemctl").write_text("#!/bin/sh\necho stopping\n")
        (self.home / "bin/systemctl").chmod(0o755)
        init = ["gantry", "cluster", "init", "--advertise", f"{self.address('h1')}:7600", "-o", "json"]
        self.tokens = json.loads(self.lab.run("h1", init, env=self.environment))
        for count, host in enumerate(NODES, 1):
            self.start_server(host)
            until(f"{host} is a voter", lambda: sum(server["voter"] for server in self.server_statuses()) == count, pause_s=0.3)
        for host in NODES:
            self.start_agent(host)
        until("all nodes are ready", self.has_ready_nodes, pause_s=0.3)
        self.shell(f"gantry image import {base_image()} {BASE_IMAGE}")
        self.shell(f"gantry image import {busybox(self.home)} {WEB['image']}")
        shutil.copytree(EXAMPLE, self.project)
        self.override({})

    def override(self, db):
        """Adds `web` to the example, and merges settings into its service `db`."""
        (self.project / "compose.override.yaml").write_text(f"services:\n  web: {json.dumps(WEB)}\n  db: {db or '{}'}\n")

    def address(self, host):
        return f"{self.subnet}.{host[1:]}"

    def shell(self, script, **options):
        """Runs a script on the workstation, in the project's directory."""
        command = ["bash", "-ec", f"cd {self.project} 2>/dev/null || cd /\n{script}"]
        return self.lab.run(WORKSTATION, command, env=self.environment, **{"timeout": 900, **options})

    def read(self, arguments):
        """Returns the JSON output of a command, or None if it fails."""
        return json.loads(self.shell(f"gantry {arguments}", check=False, timeout=15) or "null")

    # Machines.

    def spawn(self, host, role, options):
        variables = [f"GANTRY_TOKEN={self.tokens[f'{role}_token']}", "NOTIFY_SOCKET=@none", f"PATH={self.environment['PATH']}"]
        return self.lab.spawn(host, f"{role}.log", ["env", *variables, binary(), role, *options])

    def start_server(self, host):
        join = [] if host == "h1" else ["--join", f"{self.address('h1')}:7600"]
        self.servers[host] = self.spawn(host, "server", ["--advertise", f"{self.address(host)}:7600", *join])

    def start_agent(self, host):
        options = ["--join", f"{self.address('h1')}:7600", "--advertise", f"{self.address(host)}:7601", "--name", host]
        self.agents[host] = self.spawn(host, "agent", [*options, "--cgroup-parent", f"gantry-{self.lab.name}-{host}"])

    def control(self, *arguments):
        run([SCRIPT, self.lab.name, *arguments])

    def power_on(self, host):
        self.control("power-on", host)
        self.start_server(host)
        self.start_agent(host)

    def container_processes(self, host):
        """Maps the PID of each process in the containers of a host to its command line."""
        found = {}
        for pattern in ("", "pids/"):
            for directory, _, _ in os.walk(f"/sys/fs/cgroup/{pattern}gantry-{self.lab.name}-{host}"):
                with contextlib.suppress(OSError):
                    for pid in pathlib.Path(directory, "cgroup.procs").read_text().split():
                        with contextlib.suppress(OSError):
                            found[int(pid)] = pathlib.Path(f"/proc/{pid}/cmdline").read_text(errors="replace")
        return found

    def find_processes(self, host, text):
        return [pid for pid, command in self.container_processes(host).items() if text in command]

    @staticmethod
    @contextlib.contextmanager
    def stalled(pids):
        """Keeps processes of the lab stopped."""
        def send(number):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

        send(signal.SIGSTOP)
        try:
            yield
        finally:
            send(signal.SIGCONT)

    # Gantry's state.

    def server_statuses(self):
        return (self.read("cluster status -o json") or {}).get("servers", [])

    def has_ready_nodes(self):
        return {node["name"] for node in self.read("node ls -o json") or [] if node["status"] == "ready"}.issuperset(NODES)

    def leader(self):
        def poll():
            leaders = [server["address"] for server in self.server_statuses() if server["leader"]]
            return next((host for host in NODES if f"{self.address(host)}:7600" in leaders), None)

        return until("Gantry has a leader", poll, pause_s=0.3)

    def move_leader(self, host, wait_s=10):
        if self.leader() != host:
            server = next(server for server in self.server_statuses() if server["address"] == f"{self.address(host)}:7600")
            self.shell(f"gantry cluster transfer-leader {server['id']}")
            until(f"{host} is Gantry's leader", lambda: self.leader() == host, pause_s=0.3)
            # A new leader extends the leases of all nodes.
            time.sleep(wait_s)

    # The database's state.

    def member_status(self, host):
        """Returns what the Patroni of the project `shop` on a host says about its member, or nothing."""
        for pid in self.find_processes(host, "bin/patroni\0"):
            with contextlib.suppress(OSError, ValueError):
                settings = json.loads(pathlib.Path(f"/proc/{pid}/root/etc/patroni/member.yml").read_text())
                if settings["kubernetes"]["namespace"] == "shop":
                    with self.lab.network_of(pid), NO_PROXY.open("http://127.0.0.1:8008/patroni", timeout=2) as response:
                        return json.load(response)
        return {}

    def roles(self):
        """Maps `primary`, `sync` and `async` to their hosts, as far as there are such members."""
        found = {}
        for host in NODES:
            status = self.member_status(host)
            if status.get("state") == "running" and status["role"] == "primary":
                found["primary"] = host
            elif status.get("replication_state") == "streaming":
                found["sync" if status.get("sync_standby") else "async"] = host
        return found

    def until_healthy(self):
        """Waits until the cluster can lose any machine, and returns the roles."""
        def poll():
            roles = self.roles()
            if len(roles) < len(NODES) or not self.has_ready_nodes() or not all(server["reachable"] for server in self.server_statuses()):
                return None
            return roles if roles == self.roles() else None

        try:
            return until("there are a primary, a synchronous and an asynchronous standby", poll, pause_s=1)
        except Failed:
            self.show_members()
            raise

    def show_members(self):
        print(self.shell("gantry ps; gantry explain shop/db; gantry logs --tail 30 shop/db 2>&1", check=False), file=sys.stderr)

    # S3.

    def start_s3(self):
        """Starts SeaweedFS with TLS on the workstation, and saves the guide's `s3.env` for it."""
        address = self.address(WORKSTATION)
        directory = self.home / "s3"
        directory.mkdir()
        identity = {"name": "example", "actions": ["Admin", "Read", "Write", "List"],
                    "credentials": [{"accessKey": "example-key", "secretKey": "example-secret"}]}
        (directory / "identities.json").write_text(json.dumps({"identities": [identity]}))
        run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", f"/CN={address}",
             "-keyout", directory / "key.pem", "-out", directory / "cert.pem"])
        # The server's Unix sockets have fixed names in /tmp.
        server = (f"mount -t tmpfs tmpfs /tmp; cd {directory}; exec {CACHE}/weed/bin/weed server -dir=. -ip={address} -master.telemetry=false "
                  "-master.volumeSizeLimitMB=64 -master.raftHashicorp -volume.max=100 -s3 -s3.port=80 -s3.port.https=443 "
                  "-s3.config=identities.json -s3.cert.file=cert.pem -s3.key.file=key.pem")
        self.lab.spawn(WORKSTATION, "s3.log", ["unshare", "--mount", "sh", "-ec", server])
        self.s3("backups", "-X PUT --retry 90 --retry-delay 1 --retry-all-errors")
        settings = re.search(r"file=s3.env\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1]
        settings = re.sub(r"(?<=ENDPOINT=).*", address, settings)
        (self.project / "s3.env").write_text(f"{settings}PGBACKREST_REPO1_S3_URI_STYLE=path\nPGBACKREST_REPO1_STORAGE_VERIFY_TLS=n\n")

    def s3(self, path, options=""):
        signing = "--aws-sigv4 aws:amz:us-east-1:s3 -u example-key:example-secret -H x-amz-content-sha256:UNSIGNED-PAYLOAD"
        return self.shell(f"curl -sf --noproxy '*' {signing} {options} 'http://{self.address(WORKSTATION)}/{path}'")
