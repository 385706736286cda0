"""Runs Nomad on lab hosts. Drives it through its CLI and observes it through the API.

It has the settings that cost it least: no TLS, no access control, and the driver `raw_exec`, whose tasks are plain processes without an
image or namespaces.
"""

import contextlib
import http.client
import json
import os
import pathlib

import workload
from lab import CACHE, Failed, alive, run, timed, until

NOMAD = CACHE / "nomad/bin/nomad"
PORT = 4646

# Nomad creates cgroups with fixed names in the root of each hierarchy, so the host gets the cgroup $1 as that root. The lab removes it.
ISOLATE = """
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then roots=/sys/fs/cgroup; else roots=$(find /sys/fs/cgroup -mindepth 1 -maxdepth 1 -type d); fi
for root in $roots; do
    mkdir "$root/$1"
    for file in cpuset.cpus cpuset.mems; do [ ! -e "$root/$file" ] || cat "$root/$file" >"$root/$1/$file"; done
    mount --no-mtab --bind "$root/$1" "$root"
done
"""


def install():
    if not NOMAD.exists():
        raise Failed("Nomad is not installed: run `deploy/setup long`, which needs micromamba")


def version():
    return run([NOMAD, "version"]).splitlines()[0]


def address(host):
    return f"10.77.0.{host[1:]}"


class Nomad(workload.System):
    """A cluster with a server on every lab host and, optionally, a client on the first."""

    def __init__(self, lab, directory):
        self.lab = lab
        self.directory = pathlib.Path(directory)
        self.servers = {}

    # Startup.

    def prepare(self):
        self.lab.run("h1", ["sh", "-ec", ISOLATE, "isolate", f"gantry-{self.lab.name}-nomad"])

    def start(self):
        for host in self.lab.hosts:
            self.start_server(host)
        self.until_complete()

    def spawn(self, host, role, settings):
        path = self.directory / f"{host}-{role}.json"
        common = {"name": host, "data_dir": f"/var/lib/gantry/nomad-{role}", "bind_addr": address(host), "disable_update_check": True}
        path.write_text(json.dumps(common | settings))
        return self.lab.spawn(host, f"nomad-{role}.log", [NOMAD, "agent", f"-{role}", "-config", path])

    def start_server(self, host):
        join = {"retry_join": [address(other) for other in self.lab.hosts], "retry_interval": "100ms"}
        self.servers[host] = self.spawn(host, "server", {"server": {"bootstrap_expect": len(self.lab.hosts), "server_join": join}})

    def start_agent(self):
        # Each of these fingerprinters would wait for a cloud's metadata service.
        options = {"fingerprint.denylist": "env_aws,env_azure,env_digitalocean,env_gce", "driver.allowlist": "raw_exec"}
        client = {"servers": [address("h1")], "network_interface": "eth0", "cpu_total_compute": 4000, "options": options}
        self.spawn("h1", "client", {"client": client, "ports": {"http": PORT + 1000}, "plugin": {"raw_exec": {"config": {"enabled": True}}}})
        until("the node is ready", lambda: any(node["Status"] == "ready" for node in self.api("/nodes") or []), pause_s=0.05)

    def until_complete(self):
        def is_complete():
            voters = [server for server in self.members("h1") if server["Voter"]]
            return len(voters) == len(self.lab.hosts) and all(self.api("/status/leader", host) for host in self.lab.hosts)

        until("all servers are voters and a leader is elected", is_complete, pause_s=0.02)

    # Commands.

    def nomad(self, host, *arguments, **options):
        env = {"NOMAD_ADDR": f"http://{address(host)}:{PORT}", "no_proxy": "*", "NO_PROXY": "*"}
        return self.lab.run(host, [NOMAD, *arguments], env=env, **options)

    def api(self, path, host="h1"):
        """Returns the response to a GET request, or None if it failed."""
        with contextlib.closing(http.client.HTTPConnection(address(host), PORT, timeout=60)) as connection:
            try:
                with self.lab.network(host):
                    connection.connect()
                connection.request("GET", f"/v1{path}")
                response = connection.getresponse()
                return json.load(response) if response.status == 200 else None
            except OSError:
                return None

    def members(self, host):
        return (self.api("/operator/raft/configuration", host) or {}).get("Servers", [])

    # Replicas.

    def submit(self, count, version):
        program, *arguments = workload.command(version, "$NOMAD_PORT_http")
        task = {"Name": "s", "Driver": "raw_exec", "Config": {"command": program, "args": arguments},
                "Resources": {"CPU": 10, "MemoryMB": 64}, "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1}}
        group = {"Name": "s", "Count": count, "Tasks": [task], "EphemeralDisk": {"SizeMB": 10}, "Networks": [{"DynamicPorts": [{"Label": "http"}]}],
                 "Update": {"MaxParallel": 1, "HealthCheck": "task_states", "MinHealthyTime": 0}}
        path = self.directory / "job.json"
        path.write_text(json.dumps({"Job": {"ID": "s", "Type": "service", "TaskGroups": [group]}}))
        self.nomad("h1", "job", "run", "-detach", "-json", path)

    def create(self):
        self.submit(1, 1)

    def scale(self, count):
        self.nomad("h1", "job", "scale", "-detach", "s", count)

    def update(self, count):
        self.submit(count, 2)

    def running(self):
        return [allocation for allocation in self.api("/allocations?task_states=false") if allocation["ClientStatus"] == "running"]

    def is_running(self, count):
        return sum(allocation["DesiredStatus"] == "run" for allocation in self.running()) == count

    def settle(self):
        """Nomad refuses to scale a job during a deployment."""
        until("the deployment has ended", lambda: (self.api("/job/s/deployment") or {}).get("Status") != "running", pause_s=0.05)

    def remove(self):
        self.nomad("h1", "job", "stop", "-detach", "-purge", "s")
        until("the allocations have stopped", lambda: not self.running(), pause_s=0.02)

    # Failover.

    def fail_over(self):
        """Kills the leader and returns the seconds until another server has written a namespace."""
        leader = next(server["Node"].split(".")[0] for server in self.members("h1") if server["Leader"])
        other = next(host for host in self.lab.hosts if host != leader)
        write = ["namespace", "apply", "bench"]
        os.kill(self.servers[leader], 9)
        seconds = timed(lambda: until("a write", lambda: self.nomad(other, *write, check=False, timeout=2) is not None))
        until("the old leader has exited", lambda: not alive(self.servers[leader]))
        self.start_server(leader)
        self.until_complete()
        return seconds
