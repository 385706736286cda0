"""Sends a request to both servers and classifies the differences between the responses."""

import base64
import collections
import contextlib
import http.client
import json
import pathlib
import re
import ssl
import tempfile
import urllib.parse

import yaml

import intended
from lab import Failed, until

FIXTURES = pathlib.Path(__file__).with_name("fixtures")
ABSENT = "<absent>"
CONTENT_TYPES = {
    "json": "application/json-patch+json",
    "merge": "application/merge-patch+json",
    "strategic": "application/strategic-merge-patch+json",
    "apply": "application/apply-patch+yaml",
}
MASKS = [
    (re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"), "<uid>"),
    (re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ"), "<time>"),
    (re.compile(r"(?:(?<=generated-)|(?<=kube-api-access-))[a-z0-9]{5}"), "<random>"),
]
ALLOCATED = {"resourceVersion", "continue", "clusterIP", "clusterIPs", "nodePort", "healthCheckNodePort"}
# Gantry derives these annotations and the status of these kinds. The peer runs none of their controllers.
DERIVED_ANNOTATIONS = {"deployment.kubernetes.io/revision", "autoscaling.alpha.kubernetes.io/conditions"}
DERIVED_STATUS = {
    "Pod", "Deployment", "ReplicaSet", "ReplicationController", "StatefulSet", "DaemonSet", "Job", "CronJob", "Service", "Ingress",
    "PersistentVolume", "PersistentVolumeClaim", "PodDisruptionBudget", "HorizontalPodAutoscaler", "ResourceQuota", "Scale",
    "CustomResourceDefinition", "FlowSchema", "APIService", "ValidatingAdmissionPolicy",
}

Response = collections.namedtuple("Response", "code body warnings")


class Loader(yaml.SafeLoader):
    """Leaves times as strings."""


Loader.add_constructor("tag:yaml.org,2002:timestamp", Loader.construct_yaml_str)


def load(file):
    return [document for document in yaml.load_all(file.read_text(), Loader) if document]


class Server:
    """A client of the first cluster in a kubeconfig."""

    def __init__(self, kubeconfig):
        config = yaml.safe_load(kubeconfig.read_text())
        settings = {**config["clusters"][0]["cluster"], **config["users"][0]["user"]}

        def pem(key):
            data = settings.get(f"{key}-data")
            return base64.b64decode(data).decode() if data else (kubeconfig.parent / settings[key]).read_text()

        self.address = urllib.parse.urlsplit(settings["server"]).netloc
        self.tls = ssl.create_default_context(cadata=pem("certificate-authority"))
        with tempfile.NamedTemporaryFile("w") as identity:
            print(pem("client-certificate"), pem("client-key"), sep="\n", file=identity, flush=True)
            self.tls.load_cert_chain(identity.name)
        self.connection = self.connect()

    def connect(self):
        return http.client.HTTPSConnection(self.address, context=self.tls, timeout=60)

    def send(self, method, path, body=None, headers=None):
        """`method` is an HTTP method or a key of CONTENT_TYPES. `path` and `body` may be functions of the server."""
        path, body = (part(self) if callable(part) else part for part in (path, body))
        headers = {"Content-Type": CONTENT_TYPES.get(method, "application/json"), "User-Agent": "differential", **(headers or {})}
        request = ("PATCH" if method in CONTENT_TYPES else method, urllib.parse.quote(path, safe="/?&=%"),
                   body if body is None or isinstance(body, bytes) else json.dumps(body).encode(), headers)
        try:
            self.connection.request(*request)
            response = self.connection.getresponse()
        except (ConnectionError, ssl.SSLEOFError):  # The server has closed an idle connection.
            self.connection = self.connect()
            self.connection.request(*request)
            response = self.connection.getresponse()
        text = response.read().decode()
        is_json = "json" in response.headers.get("Content-Type", "")
        values = [json.loads(line) for line in text.split("\n") if line] if is_json else [text]
        is_stream = "watch=" in path and response.status == 200
        return Response(response.status, values if is_stream else values[0], response.headers.get_all("Warning", []))

    def get(self, path):
        return self.send("GET", path).body


def masked(value, key=None):
    """Replaces IDs, times and allocated addresses."""
    if key in ALLOCATED and value not in ("", "None", ["None"]):
        return f"<{key}>"
    if isinstance(value, str):
        for pattern, mask in MASKS:
            value = pattern.sub(mask, value)
    elif isinstance(value, list):
        value = [masked(item) for item in (sorted(value) if key == "verbs" else value)]
        if key == "managedFields":  # Their order depends on their times.
            value = {"/".join(one.get(part, "") for part in ("manager", "operation", "subresource", "apiVersion")): one for one in value
                     if not re.match("kube-apiserver|api-priority-and-fairness", one.get("manager", ""))}
    elif isinstance(value, dict):
        ignored = DERIVED_ANNOTATIONS | ({"status"} if str(value.get("kind")) in DERIVED_STATUS else set())
        value = {masked(name): masked(item, name) for name, item in value.items() if name not in ignored}
        if value.get("annotations") == {}:
            del value["annotations"]
    return value


def summary(response):
    """Returns what must be equal: of an error, the code, the reason and the field paths."""
    body = masked(response.body)
    if response.code < 400:
        return {"code": response.code, "body": body}
    status = body if isinstance(body, dict) else {"reason": "NotFound"}
    causes = (status.get("details") or {}).get("causes", [])
    causes = {cause.get("field", "") for cause in causes}
    return {"code": response.code, "reason": status.get("reason"), "causes": dict.fromkeys(sorted(causes), True)}


def differences(left, right, path=""):
    if isinstance(left, dict) and isinstance(right, dict):
        for key in {**left, **right}:
            yield from differences(left.get(key, ABSENT), right.get(key, ABSENT), f"{path}.{key}".lstrip("."))
    elif isinstance(left, list) and isinstance(right, list) and len(left) == len(right):
        for index, pair in enumerate(zip(left, right)):
            yield from differences(*pair, f"{path}[{index}]")
    elif left != right:
        yield f"{path}: kubernetes {json.dumps(left):.2000}, gantry {json.dumps(right):.2000}"


def subject(warning):
    """Returns the start of a warning, which is usually a field path."""
    return re.split("[:;,] ", warning)[0]


def message(response):
    return masked(response.body.get("message", "")) if response.code >= 400 and isinstance(response.body, dict) else ""


class Comparison:
    """Both servers, and the outcomes so far."""

    def __init__(self, peer, gantry, options):
        self.servers, self.options = (peer, gantry), options
        self.counts, self.reasons = {}, collections.Counter()
        self.prefix = "d" + peer.get("/api/v1/namespaces?limit=1")["metadata"]["resourceVersion"]
        self.namespaces, self.resources, self.to_delete = 0, {}, []
        classes = "/apis/storage.k8s.io/v1/storageclasses"
        default = gantry.get(f"{classes}/standard")
        peer.send("POST", classes, {**default, "metadata": {key: default["metadata"][key] for key in ("name", "annotations")}})

    @contextlib.contextmanager
    def suite(self, name):
        self.name, self.counts[name] = name, collections.Counter()
        with self.new_namespace():
            yield

    @contextlib.contextmanager
    def new_namespace(self):
        """Makes a new namespace the current one. Afterwards, deletes it and the cluster-scoped objects that `create` has added."""
        outer, self.namespaces = (getattr(self, "namespace", None), self.to_delete), self.namespaces + 1
        self.namespace = f"{self.prefix}-{self.namespaces}"
        path, self.to_delete = f"/api/v1/namespaces/{self.namespace}", []
        self.prepare("POST", "/api/v1/namespaces", {"metadata": {"name": self.namespace}})
        # The peer's controller would take up to a second.
        self.servers[0].send("POST", f"{path}/serviceaccounts", {"metadata": {"name": "default"}})
        try:
            yield
        finally:
            self.prepare("DELETE", path)
            for path in self.to_delete:
                self.prepare("DELETE", path)
                is_protected = re.search("/(persistentvolumes|volumeattributesclasses)/", path)
                self.prepare("merge", path, {"metadata": {"finalizers": None}} if is_protected else {})
                self.wait(path, lambda response: response.code == 404)
            self.namespace, self.to_delete = outer

    def prepare(self, *request):
        """Sends a request without comparing the responses."""
        return [server.send(*request) for server in self.servers]

    def wait(self, path, condition):
        for server in self.servers:
            until(f"{path} at {server.address}", lambda: condition(server.send("GET", path)), pause_s=0.05, deadline_s=30)

    def collection(self, item):
        """Returns the URL of an object's collection, from the peer's discovery."""
        version, kind = item["apiVersion"], item["kind"]
        root = f"/apis/{version}" if "/" in version else f"/api/{version}"
        if (version, kind) not in self.resources:
            found = self.servers[0].send("GET", root)
            for resource in found.body["resources"] if found.code == 200 else []:
                if "/" not in resource["name"]:
                    self.resources[version, resource["kind"]] = resource
        resource = self.resources.get((version, kind), {"name": f"{kind.lower()}s", "namespaced": True})
        return f"{root}/namespaces/{self.namespace}/{resource['name']}" if resource["namespaced"] else f"{root}/{resource['name']}"

    def path(self, item):
        return f"{self.collection(item)}/{item['metadata']['name']}"

    def create(self, item, label=""):
        """Creates an object, and returns whether both servers did."""
        responses = self.send(f"{label} {item['kind']} create".strip(), "POST", self.collection(item), item)
        if any(response.code == 201 for response in responses) and self.namespace not in self.collection(item):
            self.to_delete.append(self.path(item))
        is_created = all(response.code == 201 for response in responses)
        if is_created and item["kind"] == "CustomResourceDefinition":
            spec = item["spec"]
            for version in (one["name"] for one in spec["versions"] if one["served"]):
                self.wait(f"/apis/{spec['group']}/{version}/{spec['names']['plural']}", lambda response: response.code == 200)
                self.wait(f"/apis/{spec['group']}/{version}", lambda response: spec["names"]["plural"] in str(response.body))
        return is_created

    def fixtures(self):
        return [item for file in sorted(FIXTURES.glob("*.yaml")) for item in load(file)]

    def send(self, label, method, path, body=None, headers=None, view=lambda body: body):
        """Compares the responses to a request, or what `view` selects from successful ones, and returns them."""
        responses = self.prepare(method, path, body, headers)
        # A controller may have changed the object since `body` read its version.
        if callable(body) and method == "PUT":
            responses = [server.send(method, path, body, headers) if response.code == 409 else response
                         for server, response in zip(self.servers, responses)]
        viewed = [one._replace(body=view(one.body)) if one.code < 400 else one for one in responses]
        self.record(label, *viewed, request=None if callable(body) else body)
        return responses

    def record(self, label, peer, gantry, request=None):
        if peer.code == gantry.code:
            lines = list(differences(summary(peer), summary(gantry)))
            if summary(peer).get("causes", {}).keys() & summary(gantry).get("causes", {}).keys():
                lines = [re.sub(r"^causes\.", "further cause ", line) for line in lines]
            subjects = set(map(subject, gantry.warnings))
            lines += [f"missing warning: {warning}" for warning in peer.warnings if subject(warning) not in subjects]
        else:
            lines = [f"code: kubernetes {peer.code}, gantry {gantry.code}"]
        context = f" | kubernetes: {message(peer):.600} | gantry: {message(gantry):.600}" if max(peer.code, gantry.code) >= 400 else ""
        lines = [f"{self.name}: {label}: {line}{context}".replace("\n", " ") for line in lines]
        reasons = [intended.reason(line) for line in lines]
        self.outcome = "equal" if not lines else "intended" if all(reasons) else "different"
        self.counts[self.name][self.outcome] += 1
        self.reasons.update(set(filter(None, reasons)))
        for line, reason in zip(lines, reasons):
            if not reason or self.options.verbose:
                print("intended" if reason else "different", line, flush=True)
        if self.options.verbose and self.outcome == "different":
            print("  request:", request if isinstance(request, bytes) else json.dumps(request))
        if self.options.verbose and not lines and message(peer) != message(gantry):
            print(f"wording {self.name}: {label}{context}".replace("\n", " "))

    def report(self):
        """Prints the totals, and returns the exit code."""
        total = sum(self.counts.values(), collections.Counter())
        print("\n| Suite | Requests | Same response | Intended difference | Other difference |\n|---|--:|--:|--:|--:|")
        for name, count in {**self.counts, "Total": total}.items():
            print(f"| {name} | {count.total()} | {count['equal']} | {count['intended']} | {count['different']} |")
        print("", *(f"{count:5} {reason}" for reason, count in self.reasons.most_common()), sep="\n")
        if not all(self.counts.values()):
            raise Failed("a suite compared nothing")
        return 1 if total["different"] else 0
