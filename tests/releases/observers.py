"""Observes the project of upgrade.yaml from outside, without asking Gantry: its requests, its rows and its processes."""

import collections
import functools
import http.client
import itertools
import pathlib
import re
import subprocess
import threading
import time

from hosts import WORKSTATION
from lab import Failed

PASSWORD = "example"
REQUEST_SECONDS_MAX = 30
PAUSE_SECONDS = 0.1
SITES = (("shop.example.com", 80), ("api.example.com", 80), ("shop.example.com", 8080))

Container = collections.namedtuple("Container", "role pid start_ticks")


def require(condition, message):
    if not condition:
        raise Failed(message)


def containers(lab):
    """Returns the first process of each of the project's containers."""
    found = set()
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        try:
            if f"/gantry-{lab.name}-" not in (process / "cgroup").read_text():
                continue
            role = re.search(rb"\bROLE=([\w-]+)", (process / "environ").read_bytes())
            if role and re.search(r"^NSpid:.*\s1$", (process / "status").read_text(), re.M):
                start_ticks = (process / "stat").read_text().rpartition(")")[2].split()[19]
                found.add(Container(role[1].decode(), process.name, start_ticks))
        except (FileNotFoundError, ProcessLookupError):
            continue
    return found


def check_still_running(lab, expected):
    gone = expected - containers(lab)
    require(not gone, f"containers were stopped or restarted: {sorted(gone)}")


class Database:
    """Remembers each row whose commit PostgreSQL has acknowledged."""

    def __init__(self, hosts):
        self.lab = hosts.lab
        address = f"postgresql://postgres:{PASSWORD}@{hosts.address('h1')}/?connect_timeout={REQUEST_SECONDS_MAX}"
        keepalive = f"keepalives_idle=5&keepalives_interval=5&tcp_user_timeout={REQUEST_SECONDS_MAX * 1000}"
        self.psql = ["psql", "-XAtq", "-v", "ON_ERROR_STOP=1", f"{address}&{keepalive}"]
        self.ids = itertools.count()
        self.acknowledged = set()

    def query(self, statement, check=True):
        return self.lab.run(WORKSTATION, [*self.psql, "-c", statement], check=check)

    def connect(self):
        command = self.lab.command(WORKSTATION, self.psql)
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, bufsize=0)

    def insert(self, session):
        row = next(self.ids)
        session.stdin.write(f"insert into orders values ({row});\n\\echo committed\n".encode())
        response = session.stdout.readline()
        require(response == b"committed\n", f"row {row}: {response}")
        self.acknowledged.add(row)

    def check(self):
        lost = self.acknowledged - set(map(int, self.query("table orders").split()))
        require(not lost, f"{len(lost)} acknowledged rows are lost: {sorted(lost)[:10]}")


def fetch(address, site, port):
    connection = http.client.HTTPConnection(address, port, timeout=REQUEST_SECONDS_MAX)
    try:
        connection.request("GET", "/health", headers={"Host": site})
        response = connection.getresponse()
        body = response.read()
        require((response.status, body) == (200, b"ok\n"), f"status {response.status}: {body[:200]}")
    finally:
        connection.close()


class Load:
    """Calls the ingress and the published port of every machine, and inserts rows over one connection. Nothing is retried."""

    def __init__(self, hosts, database):
        self.lab = hosts.lab
        self.session = database.connect()
        streams = {"PostgreSQL": functools.partial(database.insert, self.session)}
        for host, (site, port) in itertools.product(self.lab.hosts, SITES):
            streams[f"{site} at {host}:{port}"] = functools.partial(fetch, hosts.address(host), site, port)
        self.successes = dict.fromkeys(streams, 0)
        self.failures = []
        self.stopped = threading.Event()
        self.threads = [threading.Thread(target=self.repeat, args=stream, name=stream[0], daemon=True) for stream in streams.items()]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.stopped.set()
        for thread in self.threads:
            thread.join(REQUEST_SECONDS_MAX)
            if thread.is_alive():
                self.failures.append(f"{thread.name}: no response")
        self.session.stdin.close()

    def repeat(self, name, request):
        with self.lab.network(WORKSTATION):
            while not self.stopped.wait(PAUSE_SECONDS):
                try:
                    request()
                    self.successes[name] += 1
                except (Failed, OSError, http.client.HTTPException) as error:
                    self.failures.append(f"{time.strftime('%T')} {name}: {error!r}")

    def check(self):
        require(not self.failures, "\n".join([f"{len(self.failures)} requests failed:", *self.failures[:20]]))
        require(all(self.successes.values()), f"a stream sent no request: {self.successes}")
