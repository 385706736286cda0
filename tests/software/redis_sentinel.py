"""Takes deploy/examples/redis-sentinel through an update, a drain, a power cut and restarts, while a client records its writes.

The base image is replaced by one that already has the example's packages, so that the build needs no network.
"""

import dataclasses
import json
import pathlib
import shutil
import time

import clusters
import upstream
from cluster import wait
from lab import ROOT, SCRIPT, run

EXAMPLE = ROOT / "deploy/examples/redis-sentinel/compose.yaml"
WRITER = pathlib.Path(__file__).with_name("redis_writer.py")
BASE_IMAGE = "debian:bookworm-slim"
# It has the server and the client, and is never disturbed.
CLIENT_NODE = "h1"
COMMAND_TIMEOUT_S = 600
# The example's primary refuses writes when its standbys have been silent for about this long.
LOSS_MAX_S = 4


class Cluster(clusters.Gantry):
    """Three nodes for the members, one to which a drain moves a member, and the client's."""

    AGENTS = ("h1", "h2", "h3", "h4", "h5")
    LAB_OPTIONS = ("--disks", "ext4")

    @classmethod
    def hosts(cls):
        return len(cls.AGENTS)

    def start(self):
        super().start()
        self.call("h1", "image", "import", upstream.redis(), BASE_IMAGE)
        shutil.copy(EXAMPLE, self.directory)

    def show_state(self):
        for command in (["ps", "--all"], ["explain", "redis/redis"], ["events"], ["logs", "--tail", "80", "redis/redis"]):
            print(self.call("h1", *command, check=False))

    def compose(self, *arguments, **options):
        files = ["--file", self.directory / "compose.yaml", "--file", self.directory / "client.yaml"]
        return self.call("h1", "compose", *files, *arguments, timeout=COMMAND_TIMEOUT_S, **options)

    def up(self, revision):
        redis = {"environment": {"REVISION": str(revision)}, "deploy": {"placement": {"constraints": [f"node.hostname != {CLIENT_NODE}"]}}}
        client = {"image": BASE_IMAGE, "command": ["python3", "-u", "/writer"], "configs": ["writer"], "stop_signal": "KILL",
                  "deploy": {"placement": {"constraints": [f"node.hostname == {CLIENT_NODE}"]}}}
        override = {"services": {"redis": redis, "client": client}, "configs": {"writer": {"file": str(WRITER)}}}
        (self.directory / "client.yaml").write_text(json.dumps(override))
        self.compose("up", "--wait")

    def redis(self, host, *arguments):
        """Returns the lines of a reply; none if the command fails."""
        command = ["exec", "-T", "client", "timeout", "10", "redis-cli", "-e", "-h", host, *arguments]
        return (self.compose(*command, check=False) or "").splitlines()

    def primary_node(self):
        (member,) = self.redis("redis", "config", "get", "replica-announce-ip")[1:]
        slot = {"index": int(member.removeprefix("redis."))}
        replicas = self.read("ps", "--namespace", "redis")
        (node,) = (replica["node"] for replica in replicas
                   if (replica["service_name"], replica["slot"], replica["desired"]) == ("redis", slot, "run"))
        return next(entry["name"] for entry in self.read("node", "ls") if entry["id"] == node)

    def until_redundant(self):
        """Waits until each member could fail."""
        for slot in (1, 2, 3):
            command = ["exec", f"redis/redis.{slot}", "bash", "/member", "can_stop"]
            wait(f"the others can do without redis.{slot}", lambda: self.call("h1", *command, check=False) is not None)

    def attempts(self):
        """Returns all that the writer has recorded."""
        return [Attempt(**json.loads(line)) for line in self.compose("exec", "-T", "client", "cat", "/attempts").split("\n")[:-1]]

    def until_written(self):
        started = time.time()
        wait("a write is acknowledged", lambda: any(attempt.is_acknowledged and attempt.at > started for attempt in self.attempts()))


@dataclasses.dataclass
class Attempt:
    at: float
    key: str
    is_new_connection: bool
    outcome: str

    @property
    def is_acknowledged(self):
        return self.outcome == "ok"


@dataclasses.dataclass
class Effect:
    """What the client has seen of a disturbance."""

    pause_s: float
    lost: list
    failed_connections: list

    def __str__(self):
        return f"pause {self.pause_s:.1f} s, lost writes {len(self.lost)}, failed new connections {len(self.failed_connections)}"


def observe(cluster, name, disturb):
    cluster.until_redundant()
    cluster.until_written()
    first = len(cluster.attempts()) - 1
    disturb()
    cluster.until_written()
    attempts = cluster.attempts()[first:]
    stored = set(wait("the keys are read", lambda: cluster.redis("redis", "smembers", "keys")))
    acknowledged = [attempt for attempt in attempts if attempt.is_acknowledged]
    effect = Effect(pause_s=max(later.at - earlier.at for earlier, later in zip(acknowledged, acknowledged[1:])),
                    lost=[attempt for attempt in acknowledged if attempt.key not in stored],
                    failed_connections=[attempt for attempt in attempts if attempt.is_new_connection and not attempt.is_acknowledged])
    print(f"{name}: {len(acknowledged)} writes, {effect}", flush=True)
    return effect


def check_handover(cluster, name, disturb):
    effect = observe(cluster, name, disturb)
    assert not effect.lost, effect.lost
    # A connection that has reached the old primary is closed, even if it has been open for only a moment.
    refused = [attempt for attempt in effect.failed_connections if attempt.outcome.startswith("connect")]
    assert not refused and len(effect.failed_connections) <= 2, effect.failed_connections
    return effect


def drain(cluster):
    node = cluster.primary_node()
    cluster.call("h1", "node", "drain", node, "--wait", timeout=COMMAND_TIMEOUT_S)
    cluster.until_written()
    assert cluster.primary_node() != node
    cluster.call("h1", "node", "activate", node)


def check_power_cut(cluster):
    cluster.until_redundant()
    node = cluster.primary_node()
    effect = observe(cluster, "power cut", lambda: run([SCRIPT, cluster.lab.name, "power-cut", node]))
    assert not effect.lost or effect.lost[-1].at - effect.lost[0].at < LOSS_MAX_S, effect.lost
    run([SCRIPT, cluster.lab.name, "power-on", node])
    cluster.lab.spawn(node, "agent.log", cluster.agent_command(node))
    return effect


def check_down_and_up(cluster):
    cluster.until_redundant()
    keys = set(cluster.redis("redis", "smembers", "keys"))
    cluster.compose("down")
    cluster.up(revision=2)
    cluster.until_redundant()
    for slot in (1, 2, 3):
        assert keys and keys <= set(cluster.redis(f"redis.{slot}", "smembers", "keys")), f"redis.{slot} has lost keys"


def test(cluster):
    cluster.up(revision=1)
    update = check_handover(cluster, "update", lambda: cluster.up(revision=2))
    drained = check_handover(cluster, "drain", lambda: drain(cluster))
    cut = check_power_cut(cluster)
    restart = observe(cluster, "restart of all", lambda: (cluster.compose("stop", "redis"), cluster.compose("start", "redis")))
    assert not restart.lost, restart.lost
    check_down_and_up(cluster)
    return f"update: {update}; drain: {drained}; power cut: {cut}"
