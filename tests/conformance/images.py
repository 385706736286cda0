"""The images that the suite names, and what stands in for each: a root file system of `build`, and how it starts."""

import dataclasses

TEST_IMAGES = "gcr.io/kubernetes-e2e-test-images"
# PID 1 ignores a signal that it has no handler for.
UNTIL_STOPPED = "trap 'exit 0' TERM INT; {} & wait"


@dataclasses.dataclass
class Image:
    name: str
    archive: str
    command: list = dataclasses.field(default_factory=list)
    entrypoint: list = dataclasses.field(default_factory=list)
    user: str = ""

    @property
    def environment(self):
        """The image's variables. `IMAGE` gives each name a digest of its own, which tests of updates need."""
        return ["PATH=/usr/local/bin:/usr/bin:/bin", f"IMAGE={self.name}"]


def web_server(name, root):
    return Image(f"docker.io/library/{name}", "busybox", ["sh", "-c", UNTIL_STOPPED.format(f"httpd -f -p 80 -h {root}")])


IMAGES = [
    Image("docker.io/library/busybox:1.29", "busybox", ["sh"]),
    Image("k8s.gcr.io/pause:3.2", "busybox", entrypoint=["sh", "-c", UNTIL_STOPPED.format("sleep 1000000")]),
    Image(f"{TEST_IMAGES}/nonewprivs:1.0", "busybox", ["nnp"]),
    Image(f"{TEST_IMAGES}/nonroot:1.0", "busybox", ["id", "-u"], user="1234"),
    web_server("httpd:2.4.38-alpine", "/usr/local/apache2/htdocs"),
    web_server("httpd:2.4.39-alpine", "/usr/local/apache2/htdocs"),
    web_server("nginx:1.14-alpine", "/usr/share/nginx/html"),
    web_server("nginx:1.15-alpine", "/usr/share/nginx/html"),
    Image("k8s.gcr.io/e2e-test-images/agnhost:2.21", "agnhost", ["pause"], ["/agnhost"]),
    Image(f"{TEST_IMAGES}/jessie-dnsutils:1.0", "agnhost", ["sh"]),
    Image(f"{TEST_IMAGES}/nautilus:1.0", "agnhost", ["test-webserver"], ["/agnhost"]),
    Image(f"{TEST_IMAGES}/sample-apiserver:1.17", "apiserver", entrypoint=["/sample-apiserver"]),
    Image("k8s.gcr.io/etcd:3.4.13-0", "apiserver", ["etcd"]),
]
