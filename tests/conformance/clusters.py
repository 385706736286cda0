"""The clusters that the suite runs against, on lab hosts. Each has `lab` and `kubeconfig`, and its clients run on h1."""

import json

import gantry
import kubernetes
from lab import until

COREFILE = """\
.:53 {
    kubernetes cluster.local in-addr.arpa {
        kubeconfig %s bench
        pods insecure
        ttl 5
    }
}
"""


class Gantry(gantry.Gantry):
    """One server on h1, and an agent on each other host."""

    AGENTS = ("h2", "h3")

    @classmethod
    def hosts(cls):
        return 1 + len(cls.AGENTS)

    def start(self):
        self.tokens = json.loads(self.call("h1", "cluster", "init", "--advertise", "10.77.0.1:7600", "-o", "json"))
        self.start_server("h1")
        until("the server is the leader", lambda: (self.status("h1") or {}).get("leader"), pause_s=0.2)
        for host in self.AGENTS:
            join = ["--join", "10.77.0.1:7600", "--token-file", self.token_file("agent"), "--advertise", f"10.77.0.{host[1:]}:7601"]
            self.lab.spawn(host, "agent.log", [gantry.binary(), "agent", *join, "--cgroup-parent", f"gantry-{self.lab.name}-{host}"])
        until("the nodes are ready", lambda: [node["status"] for node in self.read("node", "ls")] == ["ready"] * len(self.AGENTS), pause_s=0.2)
        self.kubeconfig = self.directory / "kubeconfig"
        self.kubeconfig.write_text(self.call("h1", "kubeconfig"))

    def add_image(self, image, archive):
        changes = [f"ENV {variable}" for variable in image.environment]
        changes += [f"ENTRYPOINT {json.dumps(image.entrypoint)}", f"CMD {json.dumps(image.command)}"]
        changes += [f"USER {image.user}"] if image.user else []
        self.call("h1", "image", "import", archive, image.name, *(f"--change={change}" for change in changes))


class Reference(kubernetes.WithProxy):
    """Kubernetes on one host, with kube-proxy, CoreDNS and the aggregation layer."""

    @classmethod
    def hosts(cls):
        return 1

    def start(self):
        super().start()
        (self.directory / "Corefile").write_text(COREFILE % self.kubeconfig)
        self.spawn("coredns", "-conf", self.directory / "Corefile")

    def spawn(self, program, *arguments):
        super().spawn(program, *arguments, *(self.api_server_options() if program == "kube-apiserver" else []))

    def api_server_options(self):
        certificate = self.directory / "admin.crt"
        key = self.directory / "admin.key"
        self.certificate("proxy", "/CN=proxy")
        return ["--allow-privileged", "--watch-cache=false", "--kubelet-preferred-address-types", "InternalIP",
                "--kubelet-client-certificate", certificate, "--kubelet-client-key", key,
                "--proxy-client-cert-file", self.directory / "proxy.crt", "--proxy-client-key-file", self.directory / "proxy.key",
                "--requestheader-client-ca-file", self.directory / "proxy.crt", "--requestheader-username-headers", "X-Remote-User",
                "--requestheader-group-headers", "X-Remote-Group", "--requestheader-extra-headers-prefix", "X-Remote-Extra-"]

    def kubelet_configuration(self):
        return {**super().kubelet_configuration(), "clusterDNS": [kubernetes.ADDRESS], "clusterDomain": "cluster.local",
                "podLogsDir": str(self.directory / "pods")}

    def add_image(self, image, archive):
        names = [image.name, kubernetes.PAUSE_IMAGE] if "/pause:" in image.name else [image.name]
        settings = {"Env": image.environment, "Cmd": image.command, "Entrypoint": image.entrypoint, "User": image.user}
        self.import_image(archive, names, settings)
