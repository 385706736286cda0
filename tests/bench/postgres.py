"""The distribution's PostgreSQL on lab hosts: as a process, as an image, and a client that measures how long it is unavailable."""

import itertools
import pathlib
import pwd
import random
import socket
import struct
import threading
import time

from lab import Failed, busybox, run, until

USER = "postgres"
# One unit of `pgbench --scale`.
SCALE_ROWS, SCALE_MIB = 100_000, 15
SETTINGS = """
listen_addresses = '*'
unix_socket_directories = ''
timezone = 'GMT'
log_timezone = 'GMT'
max_wal_size = 64MB
min_wal_size = 32MB
"""
WRITE_INTERVAL_S = 0.02
CONNECT_TIMEOUT_S = 0.05
RESPONSE_TIMEOUT_S = 120


def installation():
    found = sorted(pathlib.Path("/usr/lib/postgresql").glob("*/bin/pgbench"))
    if not found:
        raise Failed("PostgreSQL is not installed: run `deploy/setup long`")
    return found[-1].parents[1]


def program(name):
    return installation() / "bin" / name


def image(directory):
    """Returns a tar archive of a root file system with BusyBox and the server."""
    tar, root, user = busybox(directory), pathlib.Path(directory) / "root", pwd.getpwnam(USER)
    libraries = [word for word in run(["ldd", program("postgres")]).split() if word.startswith("/")]
    share = pathlib.Path("/usr/share/postgresql") / installation().name
    run(["cp", "-rL", "--parents", program("postgres"), installation() / "lib/plpgsql.so", share, *libraries, root])
    (root / "usr/share/zoneinfo").mkdir()
    (root / "etc/passwd").write_text(f"root:x:0:0::/:/bin/sh\n{USER}:x:{user.pw_uid}:{user.pw_gid}::/:/bin/sh\n")
    run(["tar", "-C", root, "-cf", tar, "."])
    return tar


class Server:
    """A server that runs directly on a host, with its data in /srv/db."""

    PORT = 5433

    def __init__(self, lab, host):
        self.lab, self.host, self.data = lab, host, lab.dir / host / "srv/db"

    def call(self, name, *arguments):
        self.lab.run(self.host, ["setpriv", "--reuid", USER, "--regid", USER, "--clear-groups", program(name), *arguments])

    def create(self, mib):
        """Creates the tables of pgbench, and returns the number of accounts."""
        scale = max(1, round(mib / SCALE_MIB))
        run(["install", "-d", "-m", "700", "-o", USER, "-g", USER, self.data])
        self.call("initdb", "--auth", "trust", "--no-locale", "--no-sync", "/srv/db")
        for name, text in (("postgresql.conf", SETTINGS), ("pg_hba.conf", "host all all all trust\n")):
            with open(self.data / name, "a") as file:
                file.write(text)
        pid = self.start("-c", "fsync=off", "-c", "wal_level=minimal", "-c", "max_wal_senders=0")
        self.call("pgbench", "-h", "127.0.0.1", "-p", self.PORT, "--initialize", "--quiet", "--scale", scale, USER)
        self.stop(pid)
        return scale * SCALE_ROWS

    def start(self, *options):
        user = ["setpriv", "--reuid", USER, "--regid", USER, "--clear-groups"]
        pid = self.lab.spawn(self.host, "postgres.log", [*user, program("postgres"), "-D", "/srv/db", "-p", self.PORT, *options])
        with self.lab.network(self.host):
            until("PostgreSQL responds", lambda: execute(("127.0.0.1", self.PORT), "select"), pause_s=0.02)
        return pid

    def stop(self, pid):
        """Performs a fast shutdown."""
        run(["kill", "-INT", str(pid)])
        until("PostgreSQL has stopped", lambda: not (self.data / "postmaster.pid").exists())


def execute(address, statement):
    """Runs a statement on a new connection, and returns whether it was acknowledged."""
    def is_ready(stream):
        while len(header := stream.read(5)) == 5 and header[:1] != b"E":
            stream.read(struct.unpack("!I", header[1:])[0] - 4)
            if header[:1] == b"Z":
                return True
        return False

    startup, query = f"user\0{USER}\0\0".encode(), f"{statement}\0".encode()
    try:
        with socket.create_connection(address, CONNECT_TIMEOUT_S) as connection, connection.makefile("rb") as stream:
            connection.settimeout(RESPONSE_TIMEOUT_S)
            connection.sendall(struct.pack("!IHH", len(startup) + 8, 3, 0) + startup)
            if not is_ready(stream):
                return False
            connection.sendall(b"Q" + struct.pack("!I", len(query) + 4) + query)
            return is_ready(stream)
    except OSError:
        return False


class Client(threading.Thread):
    """Writes from h1 to the first of h2 and h3 that responds. It updates one of `accounts` at random; with none, it only appends."""

    def __init__(self, lab, port, accounts=0):
        super().__init__(daemon=True)
        self.lab, self.port, self.accounts = lab, port, accounts
        self.acknowledged, self.done = [], threading.Event()

    def __enter__(self):
        self.start()
        self.until_acknowledged(50)
        return self

    def __exit__(self, kind, error, trace):
        try:
            if error is None:
                self.until_acknowledged(10)
        finally:
            self.done.set()
        self.join()

    def until_acknowledged(self, count):
        wanted = len(self.acknowledged) + count
        until("writes are acknowledged", lambda: len(self.acknowledged) >= wanted, pause_s=0.02)

    def run(self):
        addresses = itertools.cycle((f"10.77.0.{index}", self.port) for index in (2, 3))
        address = next(addresses)
        with self.lab.network("h1"):
            while not self.done.wait(WRITE_INTERVAL_S):
                statement = "insert into pgbench_history (delta) values (1)"
                if self.accounts:
                    statement += f"; update pgbench_accounts set abalance = abalance + 1 where aid = {random.randint(1, self.accounts)}"
                if execute(address, statement):
                    self.acknowledged.append(time.monotonic())
                else:
                    address = next(addresses)

    def longest_gap(self):
        """Returns the longest time between two acknowledged writes, in seconds."""
        return max(later - earlier for earlier, later in zip(self.acknowledged, self.acknowledged[1:]))
