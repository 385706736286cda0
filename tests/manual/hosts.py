"""The reader's machines: h1 at 10.0.0.1 and so on, and a workstation. Output needs no substitutions, since the manual uses the same addresses."""

import json
import os
import pathlib
import shlex
import subprocess

import stand_ins
from lab import CACHE, ROOT, SCRIPT, TARGET, Failed, run, until

BINARY = pathlib.Path(os.environ.get("GANTRY_BIN") or TARGET / "debug/gantry").resolve()
WORKSTATION = "h9"
COMMAND_SECONDS_MAX = 300
TOOLS = ":".join(f"{CACHE}/{tool}/bin" for tool in ("kubectl", "helm", "kustomize", "docker", "weed"))
ENVIRONMENT = ["env", "-i", "HOME=/srv", "LANG=C.UTF-8", f"PATH=/srv/bin:{TOOLS}:/usr/sbin:/usr/bin:/sbin:/bin", f"CHECKOUT={ROOT}"]
# Keeps the working directory and the exported variables from one command to the next.
PROLOGUE = """exec 2>&1; . /srv/.state; trap '{ export -p; echo "cd ${PWD@Q}"; } >/srv/.state' EXIT"""
NAMES = """127.0.0.1 localhost
10.0.0.1 example.com shop.example.com www.example.com api.example.com admin.example.com
10.0.0.9 acme-v02.api.letsencrypt.org s3.example.com hooks.example.com registry.example.com
"""
# `ssh` ignores HOME, so a wrapper keeps it away from the user's own keys and known hosts.
SSH = r"""cd; mkdir .ssh; ssh-keygen -q -t ed25519 -N '' -f .ssh/key
    printf '%s\n' 'IdentityFile /srv/.ssh/key' 'UserKnownHostsFile /srv/.ssh/known' 'StrictHostKeyChecking accept-new' 'LogLevel ERROR' >.ssh/config
    for tool in ssh scp; do printf '#!/bin/sh\nexec /usr/bin/%s -F /srv/.ssh/config "$@"\n' $tool >bin/$tool; chmod +x bin/$tool; done
    cat .ssh/key.pub; cd shop"""


class Hosts:
    SUBNET = "10.0.0"

    def __init__(self, lab):
        self.lab = lab
        self.control("add", WORKSTATION)
        self.home = lab.dir / WORKSTATION / "srv"
        for name in ("bin", "shop", ".docker"):
            (self.home / name).mkdir()
        (self.home / "bin/gantry").symlink_to(BINARY)
        (self.home / ".docker/cli-plugins").symlink_to(CACHE / "docker/cli-plugins")
        (self.home / ".state").write_text(f"export LAB={lab.name}; cd /srv/shop\n")
        self.add_names(WORKSTATION)

    def control(self, *arguments):
        return run([SCRIPT, self.lab.name, *arguments])

    def add_names(self, host):
        (self.lab.dir / host / "srv/.hosts").write_text(NAMES)
        self.lab.run(host, ["mount", "--bind", "/srv/.hosts", "/etc/hosts"])

    def shell(self, script):
        """Runs a script on the workstation."""
        command = [*ENVIRONMENT, "timeout", "-k", 1, COMMAND_SECONDS_MAX, "bash", "-ec", f"{PROLOGUE}\n{script}"]
        return subprocess.run(self.lab.command(WORKSTATION, command), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)

    def output(self, script):
        done = self.shell(script)
        if done.returncode != 0:
            raise Failed(f"`{script}` exited with {done.returncode}: {done.stdout}")
        return done.stdout

    def wait(self, script):
        until(script, lambda: self.shell(script).returncode == 0, pause_s=0.3)

    def save(self, name, text):
        self.output(f"printf %s {shlex.quote(text)} | install -D -m 644 /dev/stdin {shlex.quote(name)}")

    def import_images(self, references):
        for reference in references:
            self.output(shlex.join(["gantry", "image", "import", *stand_ins.import_arguments(reference)]))

    def boot(self):
        """Boots systemd and sshd on each machine, without Gantry."""
        key = self.output(SSH)
        for host in self.lab.hosts:
            self.control("boot", host)
            self.control("exec", host, "sh", "-ec", 'mkdir -p /root/.ssh; echo "$0" >/root/.ssh/authorized_keys', key)
            self.wait(f"ssh root@{self.address(host)} hostname node{host[1:]}")

    def address(self, host):
        return f"{self.SUBNET}.{host[1:]}"

    def start_cluster(self, servers, has_acme):
        """Starts an agent on each machine, and a server on the first ones."""
        first = f"{self.address('h1')}:7600"
        for host in self.lab.hosts:
            self.add_names(host)
            self.lab.run(host, ["hostname", f"node{host[1:]}"])
        init = [*ENVIRONMENT, "GANTRY_CONTEXT=/srv/.config/gantry", BINARY, "cluster", "init", "--advertise", first, "-o", "json"]
        tokens = json.loads(self.lab.run("h1", init))
        run(["cp", "-a", self.lab.dir / "h1/srv/.config", self.home])
        trust = []
        if has_acme:
            self.output('"$CHECKOUT/tests/manual/start-acme"; export CURL_CA_BUNDLE=/srv/.acme/root.pem')
            trust = [f"SSL_CERT_FILE={self.home}/.acme/server.pem"]
        for count, host in enumerate(self.lab.hosts[:servers], 1):
            server = [BINARY, "server", "--advertise", f"{self.address(host)}:7600"]
            if count > 1:
                server = [f"GANTRY_TOKEN={tokens['server_token']}", *server, "--join", first]
            self.lab.spawn(host, "server.log", [*ENVIRONMENT, *trust, *server])
            self.wait(f"gantry cluster status -o json | jq -en '[input.servers[] | select(.voter)] | length == {count}'")
        for host in self.lab.hosts:
            options = ["--join", first, "--advertise", f"{self.address(host)}:7601", "--cgroup-parent", f"gantry-{self.lab.name}-{host}"]
            self.lab.spawn(host, "agent.log", [*ENVIRONMENT, f"GANTRY_TOKEN={tokens['agent_token']}", BINARY, "agent", *options])
        self.wait(f"""gantry node ls -o json | jq -en '[input[] | select(.status == "ready")] | length == {len(self.lab.hosts)}'""")
        if has_acme:
            self.output(f"gantry cluster update --allow-address {self.address(WORKSTATION)}")
