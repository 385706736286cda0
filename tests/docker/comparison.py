"""Sends a request to both engines and classifies the differences between the responses."""

import base64
import collections
import contextlib
import http.client
import io
import json
import re
import tarfile
import urllib.parse

import intended
import swarm
from engines import BUSYBOX

VERSION = "/v1.48"
ABSENT = "<absent>"
EMPTY = (None, ABSENT, "", 0, [], {})
MASKS = [
    (re.compile(r"\b([0-9a-f]{64}|[0-9a-f]{12})\b"), "<id>"),
    (re.compile(r"2\d{3}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)"), "<time>"),
    (re.compile(r"(Less than a|About a|\d+) (second|minute)s?"), "<duration>"),
    (re.compile(r"\b([0-9a-f]{2}:){5}[0-9a-f]{2}\b"), "<mac>"),
    # The sequences choose their own addresses from 192.0.2.0/24.
    (re.compile(r"\b(10|100|172|192\.168)(\.\d+){2,3}(/\d+)?"), "<address>"),
]
# Fields that the engine chooses, of which only the presence of a value is compared.
CHOSEN = {"Created", "Pid", "IPPrefixLen", "Size", "SizeRw", "SizeRootFs", "SpaceReclaimed", "time", "timeNano", "Mountpoint", "SandboxKey",
          "HostnamePath", "HostsPath", "LogPath", "ResolvConfPath", "Error", "execDuration", "LowerDir", "MergedDir", "UpperDir", "WorkDir", "reclaimed",
          "com.docker.network.bridge.name"}
# dockerd also sends these fields of later versions of the API.
LATER_FIELDS = {"GwPriority", "EnableIPv4"}
EPHEMERAL_PORT_MIN = 30000
UNORDERED = {"Mounts", "Ports", "Volumes", "RepoTags", "MaskedPaths", "ReadonlyPaths", "ContainersDeleted", "VolumesDeleted", "NetworksDeleted", "unordered"}
# Clients and scripts look for these in error messages.
PHRASES = ["no such container", "no such image", "no such volume", "no such exec", "already in use", "is not running", "already exists",
           "executable file not found", "invalid filter", "port is already allocated", "is paused"]

Response = collections.namedtuple("Response", "code body")


class Diverged(Exception):
    """The engines no longer have the same objects, so the rest of the sequence cannot be compared."""


def streams(data):
    """Splits Docker's multiplexed stream. The order of frames from different streams is not defined."""
    found = {}
    while data:
        if data[0] > 2 or data[1:4] != b"\0\0\0":
            return {"raw": sorted(data.decode(errors="replace").splitlines(keepends=True))}
        end = 8 + int.from_bytes(data[4:8], "big")
        name = ("stdin", "stdout", "stderr")[data[0]]
        found[name] = found.get(name, "") + data[8:end].decode(errors="replace")
        data = data[end:]
    return found


def members(data):
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        return {member.name: {"mode": oct(member.mode & 0o7777), "owner": member.uid, "type": member.type.decode(), "link": member.linkname,
                              "content": archive.extractfile(member).read(100).decode(errors="replace") if member.isfile() else ""}
                for member in archive}


def decode(response, path):
    data = response.read()
    kind = response.headers.get("Content-Type", "")
    if stat := response.headers.get("X-Docker-Container-Path-Stat"):
        stat = json.loads(base64.b64decode(stat))
        is_directory = stat["mode"] >> 31
        return {"stat": {**stat, "size": 0} if is_directory else stat, "members": members(data) if data else None}
    if not data:
        return None
    if "json" in kind:
        values = [json.loads(line) for line in data.splitlines() if line.strip()]
        return values if path.startswith("/events") and response.status == 200 else values[-1]
    return streams(data) if response.status == 200 else data.decode(errors="replace")


class Server:
    """A client of an engine, which remembers the names of the objects that it has created."""

    def __init__(self, engine):
        self.engine = engine
        self.names = {}
        self.ids = {}
        self.remember(BUSYBOX, self.send("GET", f"/images/{BUSYBOX}/json").body["Id"])

    def remember(self, name, identifier):
        identifier = identifier.removeprefix("sha256:")
        # A renamed container lives on beside the next one of its first name, and both can be keys of one map.
        earlier = self.ids.get(name, identifier)
        if earlier != identifier and re.search(r"-c\d+$", name):
            self.names[earlier] = f"<earlier ID of {name}>"
        self.ids[name] = identifier
        self.names[identifier] = f"<ID of {name}>"
        self.names.setdefault(identifier[:12], f"<short ID of {name}>")

    def resolve(self, text):
        """Replaces `@NAME@` with the ID of an object, and `@NAME:12@` with a prefix of that ID."""
        return re.sub(r"@([\w-]+)(?::(\d+))?@", lambda match: self.ids.get(match[1], "f" * 64)[:int(match[2] or 64)], text)

    def send(self, method, path, query=None, body=None):
        query = {key: self.resolve(value if isinstance(value, str) else json.dumps(value)) for key, value in (query or {}).items()}
        target = f"{VERSION}{urllib.parse.quote(self.resolve(path), safe='/:')}?{urllib.parse.urlencode(query)}".rstrip("?")
        headers = {"Content-Type": "application/x-tar" if method == "PUT" else "application/json"}
        with contextlib.closing(swarm.Connection(self.engine.socket)) as connection:
            try:
                connection.request(method, target, body if body is None or isinstance(body, bytes) else self.resolve(json.dumps(body)), headers)
                response = connection.getresponse()
                return Response(response.status, decode(response, path))
            except (OSError, ValueError, http.client.HTTPException, tarfile.TarError) as error:
                return Response(599, {"message": repr(error)})

    def masked(self, value, key=None):
        """Replaces IDs, times, and whatever else the engine chooses."""
        is_volume_path = key == "Source" and str(value).startswith("/var/lib/")
        is_ephemeral = key in ("HostPort", "PublicPort") and str(value).isdigit() and int(value) >= EPHEMERAL_PORT_MIN
        if is_volume_path or is_ephemeral or (key in CHOSEN and value not in EMPTY):
            return f"<{type(value).__name__}>"
        if isinstance(value, str):
            value = MASKS[0][0].sub(lambda match: self.names.get(match[0], match[0]), value)
            for pattern, mask in MASKS:
                value = pattern.sub(mask, value)
        elif isinstance(value, list):
            value = [self.masked(item) for item in value]
            if key in UNORDERED:
                value.sort(key=order)
        elif isinstance(value, dict):
            value = {self.masked(name): self.masked(item, name) for name, item in value.items() if name not in LATER_FIELDS}
        return value

    def summary(self, response):
        """Returns what must be equal: of an error, that it has a message, and the well-known phrases in it."""
        if response.code < 400 or not isinstance(response.body, dict):
            return self.masked(response.body)
        return {"message": bool(message(response)), **{phrase: True for phrase in PHRASES if phrase in message(response).lower()}}


def order(item):
    keys = ("Destination", "PrivatePort", "Type", "IP", "Name", "RepoTags", "Path")
    return str([item.get(key) or "" for key in keys] if isinstance(item, dict) else item)


def outline(items):
    """Describes a list of objects by their names."""
    return json.dumps([item.get("Names") or item.get("Name") or item.get("RepoTags") or item for item in items])


def differences(left, right, path="body"):
    """Yields the paths at which a client that expects `left` could fail on `right`. A further field or an empty value for null is harmless."""
    if isinstance(left, dict) and isinstance(right, dict):
        for key in {**left, **right}:
            yield from differences(left.get(key, ABSENT), right.get(key, ABSENT), f"{path}.{key}")
    elif isinstance(left, list) and isinstance(right, list) and len(left) == len(right):
        for pair in zip(left, right):
            yield from differences(*pair, f"{path}[]")
    elif isinstance(left, list) and isinstance(right, list) and all(isinstance(item, dict) for item in left + right):
        yield path, f"dockerd {outline(left)}, gantry {outline(right)}"
    elif left != right and not (left == ABSENT and right in EMPTY) and not (left is None and right in ("", 0, [], {})):
        yield path, f"dockerd {json.dumps(left):.400}, gantry {json.dumps(right):.400}"


def message(response):
    return str(response.body.get("message", "")).replace("\n", " ") if response.code >= 400 and isinstance(response.body, dict) else ""


class Comparison:
    """Both engines, and the outcomes so far."""

    def __init__(self, peer, gantry, verbose):
        self.servers = (Server(peer), Server(gantry))
        self.verbose = verbose
        self.seed = None
        self.counts = collections.defaultdict(collections.Counter)
        self.reasons = collections.Counter()
        self.printed = set()

    def prepare(self, *request):
        """Sends a request without comparing the responses."""
        return [server.send(*request) for server in self.servers]

    def send(self, label, *request, view=lambda body: body):
        """Compares the responses to a request, or what `view` selects from successful ones, and returns them."""
        responses = self.prepare(*request)
        self.record(label, request, responses, view)
        return responses

    def record(self, label, request, responses, view=lambda body: body):
        peer, gantry = responses
        if peer.code == gantry.code:
            viewed = [response._replace(body=view(response.body)) if response.code < 400 else response for response in responses]
            found = list(differences(*(server.summary(response) for server, response in zip(self.servers, viewed))))
        else:
            found = [(f"status {peer.code} {gantry.code}", f"dockerd {peer.code}, gantry {gantry.code}")]
        context = f" | dockerd: {message(peer):.300} | gantry: {message(gantry):.300}" if max(peer.code, gantry.code) >= 400 else ""
        request_text = " ".join(part if isinstance(part, str) else json.dumps(part, default=lambda _: "<bytes>") for part in request if part)
        if self.verbose:
            print(f"request {request_text}: {peer.code}{context}")
        # A message may have further phrases.
        found = [(path, values) for path, values in found if peer.code < 400 or not values.startswith(f'dockerd "{ABSENT}"')]
        reasons = [intended.reason(f"{label}: {path}: {values}{context} | {request_text}") for path, values in found]
        self.counts[label]["equal" if not found else "intended" if all(reasons) else "different"] += 1
        self.counts[label]["refused"] += peer.code >= 400
        self.reasons.update(set(filter(None, reasons)))
        for (path, values), reason in zip(found, reasons):
            kind = (label, reason, re.sub(r"\bs\d+-\w+", "", path), re.sub(r"\bs\d+-\w+|[0-9a-f]{12,}", "", message(peer))[:30])
            if self.verbose or not (reason or kind in self.printed):
                print(f"{'intended' if reason else 'different'} {label}: {path}: {values}{context} | seed {self.seed}: {request_text}", flush=True)
            self.printed.add(kind)
        if (peer.code < 400) != (gantry.code < 400) and request[0] not in ("GET", "HEAD"):
            raise Diverged

    def report(self):
        """Prints the totals, and returns the exit code."""
        total = sum(self.counts.values(), collections.Counter())
        print("\n| Operation | Requests | Refused by dockerd | Same response | Intended difference | Other difference |\n|---|--:|--:|--:|--:|--:|")
        for name, count in {**dict(sorted(self.counts.items())), "Total": total}.items():
            outcomes = [count[outcome] for outcome in ("equal", "intended", "different")]
            print(f"| {name} | {sum(outcomes)} | {count['refused']} | {' | '.join(map(str, outcomes))} |")
        print("", *(f"{count:5} {reason}" for reason, count in self.reasons.most_common()), sep="\n")
        return 1 if total["different"] or not total["equal"] else 0
