"""A client of the Kubernetes API, and a single-node Gantry cluster to use it with."""

import contextlib
import http.client
import json
import re
import ssl
import time

import gantry
import kubernetes
from lab import Failed, memory

IMAGE = kubernetes.IMAGE
WRITERS = 32
DEADLINE_S = 900


class Cluster:
    """The clients of a Kubernetes API on the lab host h1."""

    def __init__(self, lab, directory, port, token):
        self.lab, self.directory, self.port = lab, directory, port
        self.authorization = f"Bearer {token}"
        self.tls = ssl.create_default_context(cafile=directory / "ca.crt")

    def kubectl(self, *arguments):
        files = ["--kubeconfig", self.directory / "kubeconfig", "--cache-dir", self.directory / "cache"]
        return self.lab.run("h1", ["kubectl", *files, *arguments], timeout=DEADLINE_S, env={"no_proxy": "*", "NO_PROXY": "*"})

    def connect(self):
        connection = http.client.HTTPSConnection(kubernetes.ADDRESS, self.port, context=self.tls, timeout=DEADLINE_S)
        with self.lab.network("h1"):
            connection.connect()
        return connection

    def send(self, connection, method, path, body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        connection.request(method, path, body and json.dumps(body), {"Authorization": self.authorization, "Content-Type": kind})

    def call(self, method, path, body=None):
        with contextlib.closing(self.connect()) as connection:
            self.send(connection, method, path, body)
            return json.loads(response_of(connection).read())

    def create_many(self, path, body, count):
        """Creates objects with generated names, and returns how many per second."""
        (self.directory / "body.json").write_text(json.dumps(body))
        headers = ["-H", f"Authorization: {self.authorization}", "-H", "Content-Type: application/json"]
        output = self.lab.run("h1", ["h2load", "-n", count, "-c", min(WRITERS, count), "-d", self.directory / "body.json", *headers,
                                     f"https://{kubernetes.ADDRESS}:{self.port}{path}"], timeout=DEADLINE_S)
        if f"status codes: {count} 2xx" not in output:
            raise Failed(f"not all of {count} writes succeeded:\n{output}")
        return float(re.search(r"finished in \S+ ([\d.]+) req/s", output)[1])

    def memory(self, settle_s):
        """Waits, and returns the PSS in MiB of all processes except the host's init process and its `sleep`."""
        time.sleep(settle_s)
        init, processes = int(self.lab.init_pid("h1")), self.lab.processes("h1")
        return memory(pid for pid, arguments in processes.items() if pid != init and arguments[0] not in ("", "sleep"))[1]


def response_of(connection):
    response = connection.getresponse()
    if response.status >= 300:
        raise Failed(f"status {response.status}: {response.read().decode()}")
    return response


def start_gantry(lab, directory, tar, _has_services):
    # The lab's own directory may be on a tmpfs.
    (directory / "data").mkdir()
    lab.run("h1", ["mount", "--no-mtab", "--bind", directory / "data", "/var/lib/gantry"])
    cluster = gantry.Gantry(lab, directory)
    cluster.start()
    cluster.start_agent()
    cluster.call("h1", "image", "import", tar, IMAGE, "--change", 'CMD ["sh"]')
    cluster.call("h1", "user", "add", "bench", "--role", "cluster-admin")
    (directory / "kubeconfig").write_text(cluster.call("h1", "kubeconfig"))
    (directory / "ca.crt").write_text(cluster.call("h1", "context", "ca"))
    return Cluster(lab, directory, 7600, cluster.call("h1", "user", "token", "bench").strip())
