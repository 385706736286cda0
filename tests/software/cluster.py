"""A Gantry cluster with three nodes and a Debian image, as the tests use it."""

import json

import clusters
import upstream
from lab import until

BASE = "base:1"
PATH = "/opt/python/bin:/usr/lib/postgresql/15/bin:/usr/local/bin:/usr/sbin:/usr/bin"


class Cluster(clusters.Gantry):
    AGENTS = ("h2", "h3", "h4")
    LAB_OPTIONS = ()
    root_file_system = staticmethod(upstream.root_file_system)

    def start(self):
        super().start()
        variables = [f"PATH={PATH}", "PYTHONPATH=/opt/python", "LANG=C.UTF-8"]
        self.call("h1", "image", "import", self.root_file_system(), BASE, *(f"--change=ENV {variable}" for variable in variables))

    def build(self, name, instructions, files=()):
        """Builds an image on the Debian image. `files` are copied into the context."""
        context = self.directory / name.replace("/", "-").replace(":", "-")
        context.mkdir()
        (context / "Dockerfile").write_text(f"FROM {BASE}\n{instructions}\n")
        for file in files:
            (context / file.name).write_bytes(file.read_bytes())
        self.call("h1", "build", "--tag", name, context)

    def client(self, *command, env=None, **options):
        """Runs a client of the Kubernetes API, and returns its output."""
        home = {"HOME": str(self.directory), "KUBECONFIG": str(self.kubeconfig), "NO_PROXY": "*", "no_proxy": "*"}
        return self.lab.run("h1", command, env={**home, **(env or {})}, **options)

    def kubectl(self, *arguments, **options):
        return self.client("kubectl", *arguments, **options)

    def get(self, *arguments):
        return json.loads(self.kubectl("get", *arguments, "-o", "json"))

    def show_state(self):
        for arguments in (["get", "pods", "-A", "-o", "wide"], ["events", "-A", "--types=Warning"]):
            print(self.kubectl(*arguments, check=False))
        for pod in self.get("pods", "-A")["items"]:
            name = pod["metadata"]["name"]
            log = self.kubectl("logs", "--namespace", pod["metadata"]["namespace"], name, "--all-containers", "--tail=25", check=False)
            print(f"--- {name} ---\n{log}")

    def write(self, name, text):
        path = self.directory / name
        path.write_text(text)
        return path


def wait(what, poll):
    """Polls a slow client until the result is truthy, and returns it."""
    return until(what, poll, pause_s=1, deadline_s=300)
