"""The two engines that run the Compose projects: dockerd with Docker Compose on one host, and Gantry on three nodes."""

import collections
import contextlib
import json
import tempfile

import clusters
import engines
import swarm
import upstream
from cluster import PATH, wait
from lab import SCRIPT, Lab, run

IMAGE = "programs:latest"
IMAGE_SETTINGS = [f"--change=ENV PATH={PATH}", "--change=ENV LANG=C.UTF-8"]
COMMAND_TIMEOUT_S = 900


@contextlib.contextmanager
def running(engine_type):
    """Starts an engine that has the image, on hosts whose power can be cut."""
    with tempfile.TemporaryDirectory() as directory, Lab(engine_type.hosts(), engine_type.name, options=["--disks", "ext4"]) as lab:
        engine = engine_type(lab, directory)
        engine.start()
        yield engine


def cut_power(lab):
    """Cuts the power of all hosts at once, and restores it."""
    # Several of the programs acknowledge what they have not synced. The subject here is whether their members find each other again.
    for host in lab.hosts:
        lab.run(host, ["sync", "--file-system", "/var/lib/gantry"])
    run([SCRIPT, lab.name, "power-cut", *lab.hosts])
    for host in lab.hosts:
        run([SCRIPT, lab.name, "power-on", host])


class Dockerd(engines.Dockerd):
    @classmethod
    def hosts(cls):
        return 1

    def start(self):
        super().start()
        self.docker("import", *IMAGE_SETTINGS, upstream.clustered_programs(), IMAGE, timeout=COMMAND_TIMEOUT_S)

    def compose(self, *arguments, **options):
        return self.docker("compose", *arguments, timeout=COMMAND_TIMEOUT_S, **options)

    def describe(self, project):
        return self.compose("--project-name", project, "ps", "--all", check=False)

    def power_cut(self):
        cut_power(self.lab)
        self.lab.run(engines.HOST, ["sh", "-ec", swarm.ISOLATE])
        self.lab.spawn(engines.HOST, "dockerd.log", self.command())
        wait("dockerd responds", self.responds)


class Gantry(clusters.Gantry):
    name = "gantry"
    AGENTS = ("h2", "h3", "h4")

    def start(self):
        super().start()
        self.call("h1", "image", "import", upstream.clustered_programs(), IMAGE, *IMAGE_SETTINGS)
        self.distribute_image()

    def distribute_image(self):
        """Has every node fetch the image, which would otherwise count against the deadline of the first step."""
        file = self.directory / "fetch.yaml"
        service = {"image": IMAGE, "command": ["sleep", "infinity"], "init": True, "deploy": {"mode": "global"}}
        file.write_text(json.dumps({"name": "fetch", "services": {"idle": service}}))
        self.compose("--file", file, "up", "--wait", "--wait-timeout", COMMAND_TIMEOUT_S)
        self.compose("--file", file, "down")

    def compose(self, *arguments, **options):
        return self.call("h1", "compose", *arguments, timeout=COMMAND_TIMEOUT_S, **options)

    def describe(self, project):
        commands = [["ps", "--all", "-o", "wide"], ["events"]]
        return "\n".join(self.call("h1", *command, "--namespace", project, check=False) or "" for command in commands)

    def power_cut(self):
        cut_power(self.lab)
        self.start_server("h1")
        for host in self.AGENTS:
            self.lab.spawn(host, "agent.log", self.agent_command(host))
        wait("the server is the leader", lambda: (self.status("h1") or {}).get("leader"))

    def members_by_node(self, project):
        return collections.Counter(replica["node"] for replica in self.read("ps", "--namespace", project) if replica["service_name"] != "client")

    def drain(self, project):
        """Moves the members of the node that has the most, with their volumes."""
        ((node, _),) = self.members_by_node(project).most_common(1)
        try:
            self.call("h1", "node", "drain", node, "--wait", timeout=COMMAND_TIMEOUT_S)
            assert node not in self.members_by_node(project), f"members have stayed on {node}"
        finally:
            self.call("h1", "node", "activate", node)
