"""Updates and drains ZooKeeper, whose servers are separate services in a disruption group, while a client writes.

A last update without the group shows that the client notices servers that stop together.
"""

import dataclasses
import json
import pathlib
import shutil
import time

import compose_engines
from cluster import wait

PROJECT = pathlib.Path(__file__).with_name("compose") / "zookeeper/compose.yaml"
WRITER = pathlib.Path(__file__).with_name("zookeeper_writer.py")
SERVERS = ["zoo1", "zoo2", "zoo3"]
# It has the server and the client, and is never disturbed.
CLIENT_NODE = "h1"
# A server passes once it has joined the quorum.
HEALTH_CHECK = {"test": "echo srvr | busybox nc -w 5 127.0.0.1 2181 | grep -E 'Mode: (leader|follower)'", "interval": "1s", "retries": 120}
READ_KEYS = "from kazoo.client import KazooClient as C; c = C('zoo1,zoo2,zoo3'); c.start(60); c.sync('/keys'); print(*c.get_children('/keys'))"


class Cluster(compose_engines.Gantry):
    AGENTS = ("h1", "h2", "h3", "h4")
    LAB_OPTIONS = ()

    @classmethod
    def hosts(cls):
        return len(cls.AGENTS)

    def show_state(self):
        print(self.describe("zookeeper"))

    def project(self, *arguments, **options):
        files = ["--file", self.directory / "compose.yaml", "--file", self.directory / "client.yaml"]
        return self.compose("--project-name", "zookeeper", *files, *arguments, **options)

    def up(self, revision, is_group=True):
        server = {"healthcheck": HEALTH_CHECK, "deploy": {"placement": {"constraints": [f"node.hostname != {CLIENT_NODE}"]}}}
        if is_group:
            server["x-gantry"] = {"disruption": {"group": "zookeeper"}}
        client = {"image": compose_engines.IMAGE, "command": ["python3", "/writer"], "configs": ["writer"], "stop_signal": "KILL",
                  "deploy": {"placement": {"constraints": [f"node.hostname == {CLIENT_NODE}"]}}}
        override = {"services": dict.fromkeys(SERVERS, server) | {"client": client}, "configs": {"writer": {"file": str(WRITER)}}}
        shutil.copy(PROJECT, self.directory)
        (self.directory / "client.yaml").write_text(json.dumps(override))
        (self.directory / ".env").write_text(f"REVISION={revision}\n")
        self.project("up", "--wait")

    def records(self):
        return [json.loads(line) for line in self.project("exec", "-T", "client", "cat", "/records").split("\n")[:-1]]

    def until_written(self):
        started = time.time()
        wait("a write is acknowledged", lambda: any("key" in record and record["at"] > started for record in self.records()))


@dataclasses.dataclass
class Effect:
    """What the client has seen of a disturbance."""

    stopped_max: int
    pause_s: float
    lost: int

    def __str__(self):
        return f"at most {self.stopped_max} stopped, pause {self.pause_s:.1f} s, lost writes {self.lost}"


def observe(cluster, disturb):
    cluster.until_written()
    first = len(cluster.records())
    cluster.until_written()
    disturb()
    cluster.until_written()
    records = cluster.records()[first:]
    writes = [record for record in records if "key" in record]
    stored = set(cluster.project("exec", "-T", "client", "python3", "-c", READ_KEYS).split())
    return Effect(stopped_max=max(len(record.get("stopped", [])) for record in records),
                  pause_s=max(later["at"] - earlier["at"] for earlier, later in zip(writes, writes[1:])),
                  lost=sum(write["key"] not in stored for write in writes))


def test(cluster):
    cluster.up(revision=1)
    update = observe(cluster, lambda: cluster.up(revision=2))
    drain = observe(cluster, lambda: cluster.drain("zookeeper"))
    ungrouped = observe(cluster, lambda: cluster.up(revision=3, is_group=False))
    report = f"update: {update}; drain: {drain}; update without the group: {ungrouped}"
    assert all(effect.stopped_max == 1 and not effect.lost for effect in (update, drain)) and ungrouped.stopped_max > 1, report
    return report
