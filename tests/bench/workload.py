"""The service that `tests/bench/run` deploys on every system, and what it requires of a system."""

import contextlib
import os
import time

from lab import Failed, until


def realm(version):
    """Returns the last argument of a replica's web server, which identifies this run and the version of the service."""
    return f"bench{os.getpid()}-{version}"


def command(version, port=80):
    """Returns the command of a replica: a web server that exits on SIGTERM."""
    return ["/bin/sh", "-c", f"trap 'exit 0' TERM; /bin/busybox httpd -f -p {port} -r {realm(version)} & wait"]


def command_lines():
    """Returns the command line of every process by its PID."""
    lines = {}
    # This is polled on the cores of the measured system. With pathlib, it took a sixth of all CPU time while Gantry scaled.
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            descriptor = os.open(f"/proc/{pid}/cmdline", os.O_RDONLY)
            try:
                lines[int(pid)] = os.read(descriptor, 4096)
            finally:
                os.close(descriptor)
    return lines


def processes(versions):
    """Returns how many replicas of each version are in the process table."""
    lines = command_lines().values()
    endings = [f"\0-r\0{realm(version)}\0".encode() for version in versions]
    return [sum(line.endswith(ending) for line in lines) for ending in endings]


def change(system, request, old, new):
    """Returns the seconds until a request has resulted in `old` replicas of version 1 and `new` replicas of version 2."""
    started = time.perf_counter()
    request()
    # Each poll takes CPU time from the system, so the interval grows with the time that has passed.
    while processes([1, 2]) != [old, new]:
        if (elapsed := time.perf_counter() - started) > 300:
            raise Failed(f"timed out waiting for {[old, new]} replicas of the two versions; {processes([1, 2])} run")
        time.sleep(min(0.002 + elapsed / 30, 0.1))
    if old or new:
        until(f"{old + new} replicas are reported as running", lambda: system.is_running(old + new))
    seconds = time.perf_counter() - started
    system.settle()
    return seconds


class System:
    """An orchestrator on lab hosts. Besides the optional steps below, it implements these:

    start()                   Starts a server on every host, and waits until they have formed a cluster.
    create(), scale(count)    Request version 1 of the service with one replica, and another number of replicas.
    update(count)             Requests version 2 for the `count` replicas, one at a time and without a pause.
    is_running(count)         Whether the system reports `count` replicas of the latest version as running.
    remove()                  Deletes the service, and waits until the system reports that its replicas are gone.
    fail_over()               Kills the leader, and returns the seconds until a write succeeds.
    """

    def prepare(self):
        """Isolates the system from the machine. Not included in any measurement."""

    def start_agent(self):
        """Lets the first host run replicas."""

    def load(self, tar):
        """Imports a root file system as the image of the service."""

    def settle(self):
        """Waits until the system accepts the next change."""

    def clean(self):
        """Removes what the lab does not."""
