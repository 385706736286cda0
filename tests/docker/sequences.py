"""Generates sequences of requests on a few containers, networks, volumes and images. About a third of the requests are invalid.

A sequence depends on its seed and on dockerd's responses. After each change it waits for both engines to settle.
"""

import collections
import contextlib
import io
import pathlib
import random
import re
import tarfile
import time

from comparison import Diverged, Response, message
from engines import BUSYBOX, HOST
from lab import Failed, until

SERVER = ["sh", "-c", "trap 'exit 3' TERM; echo out; echo err >&2; sleep 1000 & wait"]
COMMANDS = [SERVER] * 8 + [["true"], ["sh", "-c", "echo $A; pwd; id -u; echo err >&2; exit 7"], ["missing"], ["/etc/passwd"]]
EXEC_COMMANDS = [["true"], ["sh", "-c", "echo $A $B; pwd; id -u; echo err >&2; exit 5"], ["cat", "/tmp/d/file"], ["touch", "/new"], ["missing"], []]
CONFIGS = [
    {"Env": ["A=1", "B=x=y"]}, {"Env": None, "Entrypoint": None, "User": "", "Volumes": None}, {"WorkingDir": "/tmp"}, {"User": "1000:1000"},
    {"Hostname": "host", "Domainname": "example"}, {"ExposedPorts": {"81/tcp": {}, "53/udp": {}}}, {"Volumes": {"/anonymous": {}}},
    {"StopSignal": "SIGKILL"}, {"StopTimeout": 5}, {"Tty": True}, {"OpenStdin": True}, {"Entrypoint": ["env"]}, {"Entrypoint": [""]},
    {"AttachStdout": True, "AttachStderr": True}, {"Healthcheck": {"Test": ["CMD", "true"], "Interval": 3600 * 10**9}}, {"Unknown": 1},
]
INVALID_CONFIGS = [
    {"Image": "missing"}, {"Image": "UPPER"}, {"WorkingDir": "relative"}, {"StopSignal": "SIGNOPE"}, {"Env": "A=1"},
    {"Env": ["=1"]}, {"Healthcheck": {"Test": ["CMD", "true"], "Interval": 5}}, {"User": "unknown"},
]
HOST_CONFIGS = [
    {"AutoRemove": True}, {"Memory": 64 << 20}, {"NanoCpus": 500_000_000}, {"CpuShares": 512}, {"PidsLimit": 100}, {"ReadonlyRootfs": True},
    {"CapAdd": ["NET_ADMIN"], "CapDrop": ["CAP_CHOWN"]}, {"RestartPolicy": {"Name": "no"}}, {"Tmpfs": {"/scratch": "size=1m"}},
    {"ExtraHosts": ["other:192.0.2.200"]}, {"Dns": ["192.0.2.53"], "DnsSearch": ["example"]}, {"ShmSize": 1 << 20}, {"GroupAdd": ["50"]},
    {"SecurityOpt": ["no-new-privileges"]}, {"Ulimits": [{"Name": "nofile", "Soft": 100, "Hard": 200}]}, {"NetworkMode": "none"},
    {"NetworkMode": "host"}, {"NetworkMode": "bridge"}, {"Sysctls": {"net.ipv4.ip_forward": "0"}}, {"Binds": ["/usr/share:/share:ro"]},
    {"Mounts": [{"Type": "bind", "Source": "/usr/share", "Target": "/bound", "ReadOnly": True}, {"Type": "tmpfs", "Target": "/memory"}]},
    {"LogConfig": {"Type": "json-file", "Config": {"max-size": "1m"}}},
]
INVALID_HOST_CONFIGS = [
    {"Memory": 1}, {"NanoCpus": 10**13}, {"CapAdd": ["NOPE"]}, {"RestartPolicy": {"Name": "sometimes"}}, {"ExtraHosts": ["other"]},
    {"AutoRemove": True, "RestartPolicy": {"Name": "always"}}, {"Binds": ["/tmp:relative"]}, {"Binds": ["/tmp:/x:nope"]},
    {"Binds": ["/tmp:/x", "/usr:/x"]}, {"Mounts": [{"Type": "bind", "Source": "/missing", "Target": "/x"}]}, {"Mounts": [{"Type": "nope", "Target": "/x"}]},
    {"PortBindings": {"80/tcp": [{"HostPort": "70000"}]}}, {"NetworkMode": "missing"}, {"ShmSize": -1},
]
UPDATES = [{"Memory": 128 << 20, "MemorySwap": 256 << 20}, {"CpuShares": 256}, {"PidsLimit": 50}, {"Memory": 1}]
PATHS = ["/tmp", "/tmp/d", "/tmp/d/.", "/tmp/d/file", "/tmp/d/link", "/etc/passwd", "etc/passwd", "/data", "/missing", "/etc/passwd/x", ""]
# How often each operation is chosen.
WEIGHTS = {
    "create": 8, "start": 9, "stop": 2, "kill": 2, "restart": 1, "pause": 2, "rename": 1, "update": 1, "remove": 2, "inspect": 6, "containers": 5,
    "wait": 1, "logs": 3, "exec": 4, "put_archive": 3, "get_archive": 3, "changes": 1, "top": 1, "prune": 1, "create_network": 3, "connect": 4,
    "inspect_network": 2, "networks": 2, "remove_network": 1, "create_volume": 2, "inspect_volume": 1, "volumes": 2, "remove_volume": 1,
    "tag": 2, "commit": 1, "inspect_image": 1, "images": 2, "remove_image": 1, "malformed": 1,
}


def archive():
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as tar:
        for name, kind, mode, content in (("d", tarfile.DIRTYPE, 0o755, b""), ("d/file", tarfile.REGTYPE, 0o644, b"text\n"), ("d/link", tarfile.SYMTYPE, 0o777, b"")):
            member = tarfile.TarInfo(name)
            member.type, member.mode, member.size, member.mtime = kind, mode, len(content), 10**9
            member.linkname = "file" if kind == tarfile.SYMTYPE else ""
            tar.addfile(member, io.BytesIO(content))
    return data.getvalue()


def unordered(body):
    return {"unordered": body}


def actions(events):
    """Returns the first event for each object, action, and container or exec instance. The order and number of events depend on timing."""
    found = {}
    for event in events or []:
        attributes = event["Actor"]["Attributes"]
        action = event["Action"].strip()
        name = event["Actor"]["ID"] if action in ("untag", "delete") else attributes.get("name", event["Actor"]["ID"])
        related = attributes.get("container") or attributes.get("execID") or event.get("id", "")
        key = f"{event['Type']} {action} of {name} {related}"
        found.setdefault(key.strip(), {**event, "Action": action, "status": event.get("status", "").strip()})
    return found


class Sequence:
    """One sequence. Each method that WEIGHTS names sends an operation."""

    def __init__(self, comparison, seed):
        self.comparison = comparison
        self.send = comparison.send
        self.random = random.Random(seed)
        self.choice = self.random.choice
        self.prefix = f"s{seed}"
        self.existing = collections.defaultdict(list)
        self.execs = 0
        comparison.seed = seed

    def run(self, steps):
        # Gantry's events have whole milliseconds, and those of the previous sequence must be earlier.
        time.sleep(0.002)
        since = f"{time.time():.6f}"
        with contextlib.suppress(Diverged):
            for operation in ["create_network", "tag", "create", "start", "create", "start", *self.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=steps)]:
                getattr(self, operation)()
            self.send("events", "GET", "/events", {"since": since, "until": f"{time.time():.6f}"}, view=actions)
        self.clean()

    def clean(self):
        for server in self.comparison.servers:
            for container in server.send("GET", "/containers/json", {"all": 1}).body:
                server.send("DELETE", f"/containers/{container['Id']}", {"force": 1})
            server.send("POST", "/networks/prune")
            for volume in server.send("GET", "/volumes").body["Volumes"]:
                server.send("DELETE", f"/volumes/{volume['Name']}")
            for image in server.send("GET", "/images/json").body:
                for tag in set(image["RepoTags"] or []) - {BUSYBOX}:
                    server.send("DELETE", f"/images/{tag}")
            server.send("POST", "/images/prune")

    # Choices.

    def chance(self, probability):
        return self.random.random() < probability

    def some(self, options, count_max):
        """Merges up to `count_max` of the dictionaries."""
        return {key: value for option in self.random.sample(options, self.random.randint(0, count_max)) for key, value in option.items()}

    def name(self, kind):
        """Returns a name, usually an unused one."""
        return f"{self.prefix}-{kind}{self.random.randrange(12)}"

    def known(self, kind):
        """Returns a name, usually that of an object that was created."""
        return self.choice(self.existing[kind]) if self.existing[kind] and self.chance(0.92) else self.name(kind)

    def reference(self, kind):
        """Returns a name, an ID or a prefix of an ID."""
        return self.choice(["{}", "{}", "@{}@", "@{}:12@"]).format(self.known(kind))

    def container(self, running=0.0):
        """Returns the path of a container, which runs with at least the probability `running` if any does."""
        return f"/containers/{self.reference('running' if self.existing['running'] and self.chance(running) else 'c')}"

    def labels(self):
        return self.some([{"a": "1"}, {"a": "2"}, {"b": ""}], 2)

    def filters(self, *options):
        """Returns a query with filters in one of their two encodings."""
        options = [*options, {"label": ["a"]}, {"label": ["a=1"]}, {"label": ["a", "b"]}]
        filters = {"nope": ["1"]} if self.chance(0.08) else self.some(options, 2)
        return {"filters": filters if self.chance(0.5) else {key: dict.fromkeys(values, True) for key, values in filters.items()}}

    def create_object(self, label, kind, name, *request):
        responses = self.comparison.prepare("POST", *request)
        for server, response in zip(self.comparison.servers, responses):
            if response.code < 400 and "Id" in (response.body or {}):
                server.remember(name, response.body["Id"])
        self.comparison.record(label, ("POST", *request), responses)
        if responses[0].code < 400 and name not in self.existing[kind]:
            self.existing[kind].append(name)
        return responses[0].code < 400

    def forget(self, kind, path):
        """Drops the names whose objects no longer exist."""
        peer = self.comparison.servers[0]
        self.existing[kind] = [name for name in self.existing[kind] if peer.send("GET", path.format(name)).code == 200]

    # Containers.

    def change(self, label, method, path, query=None, body=None, exits=False):
        """Sends a request that may start or stop a container. `exits` tells that the container exits after a successful response."""
        responses = self.send(label, method, path, query, body)
        container = "/".join(path.split("/")[:3])
        if any(re.search(r"network \S+ not found", message(response)) for response in responses):
            # dockerd looks the networks up last, and keeps the state that it has reached by then.
            self.comparison.prepare("DELETE", container, {"force": 1})
        for server, response in zip(self.comparison.servers, responses):
            try:
                until("the container has settled", lambda: self.has_settled(server, container, exits and response.code < 400), deadline_s=10)
            except Failed as error:
                self.comparison.record(f"{label}, settled", (method, path, query), [Response(200, None), Response(599, {"message": str(error)})])
        self.list_containers()

    def list_containers(self):
        containers = self.comparison.servers[0].send("GET", "/containers/json", {"all": 1}).body
        self.existing["c"] = [container["Names"][0][1:] for container in containers]
        self.existing["running"] = [container["Names"][0][1:] for container in containers if container["State"] == "running"]

    def has_settled(self, server, container, exits):
        response = server.send("GET", f"{container}/json")
        if response.code != 200:
            return True
        state = response.body["State"]
        if not state["Running"]:
            has_run = state["Status"] != "created" or state.get("ExitCode") or state.get("Error")
            return not (has_run and response.body["HostConfig"].get("AutoRemove"))
        if exits or response.body["Config"]["Cmd"] != SERVER:
            return False
        # The server has set its trap once it has a child.
        children = pathlib.Path(f"/proc/{server.engine.lab.init_pid(HOST)}/root/proc/{state['Pid']}/task/{state['Pid']}/children")
        return children.exists() and children.read_text()

    def create(self):
        name = "not valid" if self.chance(0.03) else self.name("c")
        volume = self.known("v")
        mounts = [{"Binds": [f"{volume}:/data"]}, {"Mounts": [{"Type": "volume", "Source": volume, "Target": "/other", "ReadOnly": True}]}]
        body = {"Image": self.known("i") if self.existing["i"] and self.chance(0.3) else self.choice(["busybox", "docker.io/library/busybox:latest"]),
                "Cmd": self.choice(COMMANDS), "Labels": self.labels(), **self.some(CONFIGS, 3)}
        host = {**self.some(mounts, 1), **self.some(HOST_CONFIGS, 3)}
        if "NetworkMode" not in host and self.chance(0.4):
            host["NetworkMode"] = self.known("n")
            body["NetworkingConfig"] = {"EndpointsConfig": {host["NetworkMode"]: self.some([{"Aliases": ["alias"]}], 1)}}
        if host.get("NetworkMode") not in ("host", "none") and self.chance(0.3):
            body["ExposedPorts"] = {"80/tcp": {}}
            host["PortBindings"] = {"80/tcp": [{"HostIp": self.choice(["0.0.0.0", "127.0.0.1"]), "HostPort": self.choice(["", "0", "8080"])}]}
        if self.chance(0.2):
            target, options = self.choice([(body, INVALID_CONFIGS), (host, INVALID_HOST_CONFIGS)])
            target.update(self.choice(options))
        self.create_object("create", "c", name, "/containers/create", {"name": name}, {**body, "HostConfig": host})

    def start(self):
        self.change("start", "POST", f"{self.container()}/start")

    def stop(self):
        self.change("stop", "POST", f"{self.container(running=0.7)}/stop", self.some([{"t": 5}, {"t": 5, "signal": "KILL"}, {"t": "soon"}], 1))

    def kill(self):
        signal = self.choice(["", "KILL", "9", "SIGTERM", "SIGWINCH", "NOPE"])
        self.change("kill", "POST", f"{self.container(running=0.7)}/kill", {"signal": signal}, exits=signal != "SIGWINCH")

    def restart(self):
        self.change("restart", "POST", f"{self.container()}/restart", {"t": 5})

    def pause(self):
        container = self.container(running=0.7)
        if self.chance(0.7):
            self.send("pause", "POST", f"{container}/pause")
            self.choice([self.inspect, self.containers, self.exec, self.start, self.remove])()
        self.send("unpause", "POST", f"{container}/unpause")

    def rename(self):
        name = self.choice([self.name("c")] * 4 + ["not valid", ""])
        self.send("rename", "POST", f"{self.container()}/rename", {"name": name})
        self.list_containers()

    def update(self):
        self.send("update", "POST", f"{self.container()}/update", None, self.choice(UPDATES))

    def remove(self):
        self.change("remove", "DELETE", self.container(), self.some([{"force": self.choice(["1", "true", "True", "0", "False"])}, {"v": 1}], 2))

    def inspect(self):
        self.send("inspect", "GET", f"{self.container()}/json")

    def containers(self):
        filters = self.filters({"status": self.random.sample(["created", "running", "exited", "paused"], 2)}, {"status": ["nope"]}, {"exited": ["3"]},
                               {"name": [self.known("c")]}, {"name": [f"^/{self.prefix}-c[01]$"]}, {"id": [f"@{self.known('c')}:12@"]},
                               {"ancestor": ["busybox"]}, {"network": [self.reference("n")]}, {"volume": [self.known("v")]}, {"health": ["none"]},
                               {"before": [self.known("c")]}, {"since": [self.known("c")]})
        self.send("list containers", "GET", "/containers/json", {"all": self.choice([0, 1, 1]), "limit": self.choice([-1, -1, 0, 2]), **filters})

    def wait(self):
        container = self.container()
        response = self.comparison.servers[0].send("GET", f"{container}/json")
        if response.code != 200 or not response.body["State"]["Running"]:
            self.send("wait", "POST", f"{container}/wait", self.some([{"condition": "not-running"}, {"condition": "nope"}], 1),
                      view=lambda body: {"StatusCode": body["StatusCode"]})

    def logs(self):
        # Which stream has the last line is not defined, so `tail` keeps all lines or none.
        options = [{"stdout": 0}, {"stderr": 0}, {"tail": self.choice(["all", "0", "-1", "100"])}, {"timestamps": 1}, {"since": 0}, {"until": 1}]
        self.send("logs", "GET", f"{self.container()}/logs", {"stdout": 1, "stderr": 1, **self.some(options, 2)}, view=lambda body: body or {})

    def exec(self):
        self.execs += 1
        name = f"{self.prefix}-e{self.execs}"
        options = [{"Env": ["B=2"]}, {"WorkingDir": "/etc"}, {"User": "5"}, {"AttachStderr": False}]
        body = {"Cmd": self.choice(EXEC_COMMANDS), "AttachStdout": True, "AttachStderr": True, **self.some(options, 2)}
        is_created = self.create_object("create exec", "e", name, f"{self.container(running=0.7)}/exec", None, body)
        if self.chance(0.3):
            self.send("inspect exec", "GET", f"/exec/@{name}@/json")
        if is_created:
            # The stream of a missing program has the runtime's own message.
            self.send("start exec", "POST", f"/exec/@{name}@/start", None, {}, view=bool if body["Cmd"] == ["missing"] else lambda body: body)
            self.send("inspect exec", "GET", f"/exec/@{name}@/json")

    def put_archive(self):
        body = archive() if self.chance(0.9) else b"not an archive" * 100
        self.send("put archive", "PUT", f"{self.container()}/archive", {"path": self.choice(["/tmp"] * 6 + ["/data", "/missing", "/etc/passwd", ""])}, body)

    def get_archive(self):
        self.send("get archive", self.choice(["GET", "HEAD"]), f"{self.container()}/archive", {"path": self.choice(PATHS)})

    def changes(self):
        # Whether mount points count as changes depends on the runtime.
        self.send("changes", "GET", f"{self.container()}/changes",
                  view=lambda body: unordered([change for change in body or [] if change["Path"].startswith(("/tmp/", "/new"))]))

    def top(self):
        self.send("top", "GET", f"{self.container(running=0.7)}/top", view=lambda body: {"Titles": body["Titles"], "processes": len(body["Processes"])})

    def prune(self):
        kind = self.choice(["containers", "networks", "volumes"])
        filters = self.filters({"label!": ["a=2"]}, {"all": ["true"]} if kind == "volumes" else {"until": ["1h"]})
        self.send(f"prune {kind}", "POST", f"/{kind}/prune", filters, view=lambda body: {**body, "SpaceReclaimed": "SpaceReclaimed" in body})
        self.list_containers()

    # Networks.

    def create_network(self):
        name = self.choice(["bridge", ""]) if self.chance(0.05) else self.name("n")
        options = [{"Driver": "bridge"}, {"Internal": True}, {"Attachable": True}, {"CheckDuplicate": True}, {"IPAM": None, "Options": None}]
        invalid = self.choice([{"Driver": "nope"}, {"IPAM": {"Config": [{"Subnet": "nope"}]}}]) if self.chance(0.08) else {}
        self.create_object("create network", "n", name, "/networks/create", None, {"Name": name, "Labels": self.labels(), **self.some(options, 2), **invalid})

    def connect(self):
        network = self.reference("n") if self.chance(0.85) else "bridge"
        container = self.reference("c")
        for action in self.choice([["connect"], ["connect"], ["disconnect"], ["connect", "disconnect"]]):
            endpoint = self.some([{"EndpointConfig": {"Aliases": ["second"]}}], 1) if action == "connect" else {}
            self.send(action, "POST", f"/networks/{network}/{action}", None, {"Container": container, **endpoint})
        self.send("inspect", "GET", f"/containers/{container}/json")

    def inspect_network(self):
        self.send("inspect network", "GET", f"/networks/{self.reference('n') if self.chance(0.8) else self.choice(['bridge', 'host', 'none'])}")

    def networks(self):
        filters = self.filters({"name": [self.known("n")]}, {"name": [self.prefix]}, {"id": [f"@{self.known('n')}:12@"]}, {"driver": ["bridge"]},
                               {"type": [self.choice(["custom", "builtin", "nope"])]}, {"dangling": ["true"]})
        self.send("list networks", "GET", "/networks", filters, view=unordered)

    def remove_network(self):
        self.send("remove network", "DELETE", f"/networks/{self.reference('n') if self.chance(0.9) else 'bridge'}")
        self.forget("n", "/networks/{}")

    # Volumes.

    def create_volume(self):
        name = "not valid" if self.chance(0.05) else self.name("v")
        options = [{"Driver": "local"}, {"DriverOpts": {"type": "tmpfs", "device": "tmpfs"}}, {"DriverOpts": None}, {"DriverOpts": {"nope": "1"}}]
        self.create_object("create volume", "v", name, "/volumes/create", None, {"Name": name, "Labels": self.labels(), **self.some(options, 1)})

    def inspect_volume(self):
        self.send("inspect volume", "GET", f"/volumes/{self.known('v')}")

    def volumes(self):
        filters = self.filters({"name": [self.known("v")]}, {"dangling": [self.choice(["true", "0", "nope"])]}, {"driver": ["local"]})
        self.send("list volumes", "GET", "/volumes", filters)

    def remove_volume(self):
        self.send("remove volume", "DELETE", f"/volumes/{self.known('v')}", self.some([{"force": 1}], 1))
        self.forget("v", "/volumes/{}")

    # Images.

    def tag(self):
        name = "UPPER" if self.chance(0.1) else self.name("i")
        self.create_object("tag", "i", name, f"/images/{self.choice(['busybox', self.known('i')])}/tag", {"repo": name, "tag": self.choice(["", "latest"])})

    def commit(self):
        # A tag that moves would leave an image without a name, so each commit has its own.
        name = f"{self.prefix}-commit{self.random.randrange(10**6)}"
        query = {"container": self.reference("c"), "repo": name, "pause": 0, **self.some([{"changes": "LABEL a=1"}, {"comment": "text", "author": "name"}], 2)}
        self.create_object("commit", "i", name, "/commit", query, {})

    def inspect_image(self):
        self.send("inspect image", "GET", f"/images/{self.choice(['busybox', self.known('i')])}/json")

    def images(self):
        filters = self.filters({"reference": [self.known("i")]}, {"reference": ["busy*"]}, {"dangling": ["false"]})
        self.send("list images", "GET", "/images/json", filters, view=unordered)

    def remove_image(self):
        self.send("remove image", "DELETE", f"/images/{self.known('i')}", view=lambda body: [item for item in body if "Untagged" in item])
        self.forget("i", "/images/{}/json")

    def malformed(self):
        self.send("malformed", *self.choice([
            ("POST", "/containers/create", None, b"{"), ("POST", "/containers/create", None, b"[]"), ("POST", "/containers/create"),
            ("POST", "/networks/create", None, b"nope"), ("POST", "/volumes/create", None, b'{"Name": 1}'), ("GET", "/nope"),
            ("GET", "/containers/json", {"filters": "{"}), ("GET", "/containers/json", {"limit": "many"}), ("GET", "/images/json", {"filters": "[]"}),
            ("GET", "/events", {"since": "yesterday"}), ("POST", "/exec/nope/start", None, {}), ("POST", f"{self.container()}/resize", {"h": "x"}),
        ]))
