"""The two implementations of Docker's API, each on a lab host of its own, and the clients' view of them."""

import contextlib
import http.client
import json
import os
import pathlib
import re
import tempfile

import gantry
import swarm
import upstream
from lab import CACHE, Lab, busybox, run, until

HOST = "h1"
ADDRESS = "10.77.0.1"
# Both engines listen here.
SOCKET = "/run/gantry/docker.sock"
BUSYBOX = "busybox:latest"


class Engine:
    """An engine with the image `busybox`. Clients run on its host, and find it through DOCKER_HOST."""

    def __init__(self, lab, directory):
        self.lab = lab
        self.directory = pathlib.Path(directory)
        self.socket = f"{lab.dir}/{HOST}{SOCKET}"
        self.cgroup = f"gantry-{lab.name}-{HOST}"
        self.pid = None
        config = self.directory / "docker"
        config.mkdir()
        (config / "cli-plugins").symlink_to(CACHE / "docker/cli-plugins")
        self.environment = {"DOCKER_HOST": f"unix://{SOCKET}", "DOCKER_CONFIG": str(config), "HOME": str(self.directory),
                            "PATH": f"{CACHE}/docker/bin:{os.environ['PATH']}", "NO_PROXY": "*", "no_proxy": "*", "LC_ALL": "C.UTF-8"}

    @classmethod
    @contextlib.contextmanager
    def running(cls, suffix=""):
        with tempfile.TemporaryDirectory() as directory, Lab(1, cls.name + suffix) as lab:
            engine = cls(lab, directory)
            engine.start()
            yield engine

    def start(self):
        self.lab.run(HOST, ["sh", "-ec", f"{swarm.ISOLATE.strip()} && ln -s {SOCKET} /run/docker.sock"])
        self.pid = self.lab.spawn(HOST, f"{self.name}.log", self.command())
        until(f"{self.name} responds", self.responds, pause_s=0.1)
        self.docker("import", "--change", 'CMD ["sh"]', "--change", "ENV PATH=/bin", busybox(self.directory), BUSYBOX)

    def responds(self):
        try:
            return "ApiVersion" in self.get("/version")
        except (OSError, http.client.HTTPException):
            return False

    def get(self, path):
        with contextlib.closing(swarm.Connection(self.socket)) as connection:
            connection.request("GET", path)
            return json.loads(connection.getresponse().read())

    def client(self, *command, env=None, **options):
        """Runs a client, and returns its output."""
        return self.lab.run(HOST, command, env={**self.environment, **(env or {})}, **{"timeout": 600, **options})

    def docker(self, *arguments, **options):
        return self.client("docker", *arguments, **options)

    def inspect(self, name):
        return json.loads(self.docker("inspect", name))[0]

    def add_image(self, name, files, *changes):
        """Imports an image of BusyBox and of these files and directories of this machine, with the libraries that they load."""
        with tempfile.TemporaryDirectory() as directory:
            archive = busybox(directory)
            libraries = set(re.findall(r"(/\S+) \(0x", run(["sh", "-c", 'ldd "$@"; true', "sh", *files])))
            run(["tar", "--append", "--dereference", "--hard-dereference", "--file", archive, *files, *libraries])
            self.docker("import", *(f"--change={change}" for change in changes), archive, name)

    def assert_empty(self):
        """Checks that a client has removed its containers, networks and volumes."""
        left = self.docker("ps", "--all", "--quiet") + self.docker("network", "ls", "--quiet", "--filter=type=custom") + self.docker("volume", "ls", "--quiet")
        assert not left, left

    def write(self, name, text):
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path


class Dockerd(Engine):
    """The dockerd of Debian unstable, which also runs on the stable release."""

    name = "dockerd"
    # intended.py describes the differences from this version.
    VERSION = "28.5.2"

    def start(self):
        super().start()
        version = self.get("/version")["Version"]
        assert version.split("+")[0] == self.VERSION, f"expected dockerd {self.VERSION}, but the cache has {version}"

    def command(self):
        root = upstream.debian_packages("dockerd", "unstable", f"docker.io={self.VERSION}*", "containerd", "tini-static")
        return ["env", f"PATH={root}/usr/sbin:{root}/usr/bin:/usr/sbin:/usr/bin", "dockerd", "--data-root", "/var/lib/gantry/docker",
                "--host", f"unix://{SOCKET}", "--exec-opt", "native.cgroupdriver=cgroupfs", "--cgroup-parent", f"/{self.cgroup}"]

    def deploy(self, name, file):
        """Deploys a Compose file as a Swarm stack."""
        self.docker("swarm", "init", "--advertise-addr", ADDRESS, check=False)
        self.docker("stack", "deploy", "--detach", "--resolve-image=never", "--compose-file", file, name)


class Gantry(Engine):
    """`gantry dev`."""

    name = "gantry"
    SOCKET_OPTIONS = ["--docker-socket"]

    def command(self):
        return [gantry.binary(), "dev", *self.SOCKET_OPTIONS, "--cgroup-parent", self.cgroup]

    def deploy(self, name, file):
        # The name that a Docker client gives an image is local to the node until it is published.
        for image in {service["image"] for service in json.loads(file.read_text())["services"].values()}:
            self.client(gantry.binary(), "image", "tag", image, image)
        self.client(gantry.binary(), "stack", "deploy", "--compose-file", file, name)


ENGINES = {engine.name: engine for engine in (Dockerd, Gantry)}
