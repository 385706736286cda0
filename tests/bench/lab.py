"""Simulated hosts created by `deploy/lab`, and helpers to run processes on them.

Invariant: `down` removes everything the lab created, even if the benchmark failed. Times are measured outside the hosts.
"""

import contextlib
import ctypes
import os
import pathlib
import re
import subprocess
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
CACHE = pathlib.Path(os.environ.get("GANTRY_CACHE") or pathlib.Path.home() / ".cache/gantry")
TARGET = pathlib.Path(os.environ.get("CARGO_TARGET_DIR") or pathlib.Path.home() / ".cache/gantry/target")
SCRIPT = ROOT / "deploy/lab"
DEADLINE_S = 180
CLONE_NEWNET = 0x40000000


class Failed(Exception):
    """A command failed, or a wait timed out."""


def run(command, check=True, timeout=None, env=None):
    """Runs a command and returns its stdout."""
    environment = {**os.environ, **(env or {})}
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout, env=environment)
    except subprocess.TimeoutExpired as expired:
        if check:
            raise Failed(f"{command}: timed out after {timeout} s") from expired
        return None
    if done.returncode != 0:
        if check:
            raise Failed(f"{command} exited with {done.returncode}: {done.stderr.strip()}")
        return None
    return done.stdout


def until(what, poll, pause_s=0.002, deadline_s=DEADLINE_S):
    """Polls until the result is truthy, and returns it."""
    end = time.monotonic() + deadline_s
    while True:
        found = poll()
        if found:
            return found
        if time.monotonic() > end:
            raise Failed(f"timed out after {deadline_s} s waiting for: {what}")
        time.sleep(pause_s)


def timed(action):
    """Returns the duration of `action` in seconds."""
    started = time.perf_counter()
    action()
    return time.perf_counter() - started


class Lab:
    """Hosts `h1`…`hN` at 10.77.0.1…N on a private network."""

    def __init__(self, count, suffix="", subnet="10.77.0", options=()):
        self.name = f"b{os.getpid()}{suffix}"
        self.dir = pathlib.Path("/run/gantry-lab") / self.name
        self.hosts = [f"h{index + 1}" for index in range(count)]
        try:
            run([SCRIPT, self.name, "up", str(count), "--subnet", subnet, *options])
        except Failed:
            self.down()
            raise

    def __enter__(self):
        return self

    def __exit__(self, kind, error, trace):
        if error is not None:
            self.show_logs()
        self.down()

    def down(self):
        run([SCRIPT, self.name, "down"], check=False)
        # With many containers, some processes are still exiting, so their cgroups cannot be removed yet.
        until("the cgroups are removed", self.remove_groups, pause_s=0.1, deadline_s=20)

    def remove_groups(self):
        """Removes the lab's empty cgroups. Returns whether all are gone."""
        groups = list(pathlib.Path("/sys/fs/cgroup").glob(f"*/gantry-{self.name}-*"))
        for group in groups:
            for directory, _, _ in os.walk(group, topdown=False):
                try:
                    os.rmdir(directory)
                except OSError:
                    continue
        return not any(group.exists() for group in groups)

    def show_logs(self):
        for log in sorted(self.dir.glob("h*/*.log")):
            tail = "\n".join(log.read_text(errors="replace").splitlines()[-15:])
            print(f"--- {log} ---\n{tail}", file=os.sys.stderr)

    def init_pid(self, host):
        return (self.dir / host / "pid").read_text().strip()

    def command(self, host, command):
        """Returns the command line that runs a command on a host."""
        return ["nsenter", "-t", self.init_pid(host), "-m", "-u", "-p", "-i", "-n", "--", *map(str, command)]

    def run(self, host, command, **options):
        """Runs a command on a host and returns its stdout."""
        return run(self.command(host, command), **options)

    def network(self, host):
        """Moves this thread to a host's network namespace."""
        return self.network_of(self.init_pid(host))

    @staticmethod
    @contextlib.contextmanager
    def network_of(pid):
        """Moves this thread to the network namespace of a process."""
        def enter(namespace):
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET) != 0:
                raise Failed(f"setns: {os.strerror(ctypes.get_errno())}")

        with open("/proc/thread-self/ns/net") as own, open(f"/proc/{pid}/ns/net") as other:
            enter(other)
            try:
                yield
            finally:
                enter(own)

    def spawn(self, host, log, command):
        """Starts a process on a host and returns its PID on this machine."""
        log = self.dir / host / log
        return int(run([SCRIPT, self.name, "spawn", host, log, *map(str, command)]))

    def processes(self, host):
        """Maps PID to argv for the host's PID namespace: daemons and shims, but not container processes."""
        own = os.readlink(f"/proc/{self.init_pid(host)}/ns/pid")
        found = {}
        for entry in pathlib.Path("/proc").iterdir():
            if not entry.name.isdigit():
                continue
            try:
                if os.readlink(entry / "ns/pid") == own:
                    found[int(entry.name)] = (entry / "cmdline").read_text().split("\0")
            except OSError:
                continue
        return found


def kill(pid):
    """Sends SIGKILL and waits for the process to exit."""
    os.kill(pid, 9)
    until(f"process {pid} has exited", lambda: not alive(pid))


def alive(pid):
    try:
        return pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] not in "ZX"
    except OSError:
        return False


def memory(pids):
    """Resident and proportional memory in MiB, summed over the processes that have not exited."""
    total = {"Rss": 0, "Pss": 0}
    for pid in pids:
        try:
            text = pathlib.Path(f"/proc/{pid}/smaps_rollup").read_text()
        except (FileNotFoundError, ProcessLookupError):
            continue
        for field in total:
            total[field] += int(re.search(rf"^{field}:\s+(\d+)", text, re.MULTILINE)[1])
    return total["Rss"] / 1024, total["Pss"] / 1024


def busybox(directory):
    """Builds a tar archive of a root filesystem with the distribution's static BusyBox."""
    root = pathlib.Path(directory) / "root"
    for part in ("bin", "etc", "tmp", "proc", "sys", "dev"):
        (root / part).mkdir(parents=True)
    run(["cp", "/bin/busybox", root / "bin"])
    for applet in run(["/bin/busybox", "--list"]).split():
        if applet != "busybox":
            (root / "bin" / applet).symlink_to("busybox")
    (root / "etc/passwd").write_text("root:x:0:0:root:/:/bin/sh\n")
    tar = pathlib.Path(directory) / "busybox.tar"
    run(["tar", "-C", root, "-cf", tar, "."])
    return tar
