"""Reference implementations that run directly on this machine: Docker Engine and the Docker registry, each in a private directory.

Invariant: `stop` terminates the daemon and removes its directory.
"""

import json
import os
import pathlib
import shutil
import signal
import socket
import subprocess

from lab import Failed, run, until

# Use the distribution's client, which matches its daemon, regardless of PATH.
DOCKER = "/usr/bin/docker"
DOCKERD = "/usr/sbin/dockerd"
REGISTRY = "docker-registry"
START_S = 60


def missing(*programs):
    """Returns the programs that are not installed."""
    return [program for program in programs if not shutil.which(program)]


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def peak_kib(pid):
    """Returns the peak RSS of a process."""
    status = pathlib.Path(f"/proc/{pid}/status").read_text()
    return next(int(line.split()[1]) for line in status.splitlines() if line.startswith("VmHWM:"))


def reset_peak(pid):
    """Resets the peak RSS to the current RSS (proc(5), clear_refs)."""
    pathlib.Path(f"/proc/{pid}/clear_refs").write_text("5")


class Daemon:
    """A background process with a data directory and a log file."""

    def __init__(self, directory, command, responds):
        self.directory = pathlib.Path(directory)
        self.log = open(self.directory / "log", "wb")
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=self.log, stderr=self.log)
        until(f"{command[0]} responds", responds, pause_s=0.05, deadline_s=START_S)

    @property
    def pid(self):
        return self.process.pid

    def stop(self):
        self.process.send_signal(signal.SIGTERM)
        self.process.wait()
        self.log.close()
        shutil.rmtree(self.directory, ignore_errors=True)


def registry_config(directory, address):
    return {
        "version": "0.1",
        "log": {"level": "error", "accesslog": {"disabled": True}},
        "storage": {"filesystem": {"rootdirectory": str(directory)}},
        "http": {"addr": address},
    }


class Registry(Daemon):
    """Docker's registry, plain HTTP on loopback."""

    def __init__(self, directory):
        directory = pathlib.Path(directory)
        directory.mkdir()
        self.port = free_port()
        config = registry_config(directory / "data", f"127.0.0.1:{self.port}")
        (directory / "config.yml").write_text(json.dumps(config))
        super().__init__(directory, [REGISTRY, "serve", str(directory / "config.yml")], self.responds)

    def responds(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def name(self, rest):
        return f"127.0.0.1:{self.port}/{rest}"


class Docker(Daemon):
    """A dockerd without a bridge network."""

    def __init__(self, directory):
        directory = pathlib.Path(directory)
        directory.mkdir()
        self.host = f"unix://{directory / 'sock'}"
        self.env = {"DOCKER_CONFIG": str(directory / "config"), "DOCKER_BUILDKIT": "1"}
        command = [DOCKERD, "--bridge=none", "--iptables=false", "--ip-masq=false", f"--data-root={directory / 'data'}",
                   f"--exec-root={directory / 'exec'}", f"--pidfile={directory / 'pid'}", f"--host={self.host}"]
        super().__init__(directory, command, self.responds)

    def responds(self):
        return run(self.argv("version"), check=False) is not None

    def argv(self, *args):
        return [DOCKER, "--host", self.host, *map(str, args)]

    def call(self, *args, **options):
        return run(self.argv(*args), env=self.env, **options)


def describe():
    """Describes the machine, for the heading of a results table."""
    model = next((line.split(":")[1].strip() for line in pathlib.Path("/proc/cpuinfo").read_text().splitlines()
                  if line.startswith("model name")), "unknown")
    system = next((line.split("=")[1].strip('"') for line in pathlib.Path("/etc/os-release").read_text().splitlines()
                   if line.startswith("PRETTY_NAME=")), "unknown")
    return f"{os.cpu_count()} cores ({model}), Linux {os.uname().release}, {system}, load {os.getloadavg()[0]:.1f}"


__all__ = ["DOCKER", "DOCKERD", "REGISTRY", "Docker", "Failed", "Registry", "describe", "missing", "peak_kib", "registry_config", "reset_peak"]
