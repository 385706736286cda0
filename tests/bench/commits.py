"""PostgreSQL clients that record their acknowledged commits. They run in this process, so a record outlasts the machine of its client."""

import base64
import contextlib
import dataclasses
import hashlib
import hmac
import itertools
import secrets
import socket
import struct
import threading
import time

POOL_SIZE = 2
WRITE_INTERVAL_S = 0.05
# A pool gives up on a new connection soon, but never on an open one: that must be reset.
POOL_CONNECT_TIMEOUT_S = 2
NEW_CONNECTION_INTERVAL_S = 0.25
NEW_CONNECTION_TIMEOUT_S = 30
TABLE = "create table if not exists commits (id bigint primary key)"
INSERT = "insert into commits values ({}) returning left(pg_walfile_name(pg_current_wal_lsn()), 8)"


class ServerError(OSError):
    """The server has sent an error, or closed the connection."""


class Connection:
    """The simple query protocol, with SCRAM. It belongs to the network namespace of the thread that creates it."""

    def __init__(self):
        self.socket = socket.socket()
        self.stream = self.socket.makefile("rb")

    def open(self, address, login, timeout_s):
        user, password = login
        self.socket.settimeout(timeout_s)
        self.socket.connect((address, 5432))
        self.send(b"", struct.pack("!HH", 3, 0) + f"user\0{user}\0database\0app\0\0".encode())
        self.receive()
        self.authenticate(password)
        self.rows()
        self.socket.settimeout(None)

    def authenticate(self, password):
        """See RFC 5802."""
        first = f"n=,r={secrets.token_hex(16)}"
        self.send(b"p", b"SCRAM-SHA-256\0" + struct.pack("!I", len(first) + 3) + f"n,,{first}".encode())
        challenge = self.receive()[1][4:].decode()
        fields = dict(field.split("=", 1) for field in challenge.split(","))
        salted = hashlib.pbkdf2_hmac("sha256", password.encode(), base64.b64decode(fields["s"]), int(fields["i"]))
        key = hmac.digest(salted, b"Client Key", "sha256")
        final = f"c=biws,r={fields['r']}"
        signature = hmac.digest(hashlib.sha256(key).digest(), f"{first},{challenge},{final}".encode(), "sha256")
        proof = bytes(left ^ right for left, right in zip(key, signature))
        self.send(b"p", f"{final},p=".encode() + base64.b64encode(proof))

    def send(self, kind, body):
        self.socket.sendall(kind + struct.pack("!I", len(body) + 4) + body)

    def receive(self):
        header = self.stream.read(5)
        if len(header) < 5:
            raise ServerError("the connection was closed")
        body = self.stream.read(struct.unpack("!I", header[1:])[0] - 4)
        if header[:1] == b"E":
            raise ServerError(next((field[1:].decode() for field in body.split(b"\0") if field[:1] == b"M"), "an error"))
        return header[:1], body

    def rows(self):
        """Returns the only column of each row, once the server is ready again."""
        rows = []
        while (message := self.receive())[0] != b"Z":
            if message[0] == b"D":
                rows.append(message[1][6:].decode())
        return rows

    def query(self, statement):
        self.send(b"Q", f"{statement}\0".encode())
        return self.rows()

    def abort(self):
        """Ends the wait of another thread."""
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)

    def close(self):
        self.stream.close()
        self.socket.close()


@dataclasses.dataclass(frozen=True)
class Commit:
    """An acknowledged commit. Its times are those of the wall clock, which the lab's hosts share."""

    id: int
    client: "Client"
    timeline: int
    sent_at: float
    acknowledged_at: float


class Client(threading.Thread):
    """Writes to `db` from the replica of `web` on a host: over one connection that it keeps, or over a new one each time."""

    def __init__(self, clients, host, is_pooled):
        super().__init__(daemon=True)
        self.clients = clients
        self.host = host
        self.is_pooled = is_pooled
        self.connection = None
        self.done = threading.Event()

    def run(self):
        while not self.done.wait(WRITE_INTERVAL_S if self.is_pooled else NEW_CONNECTION_INTERVAL_S):
            try:
                self.connection = self.clients.create_connection(self.host)
            except OSError:
                self.done.wait(0.5)
                continue
            with contextlib.closing(self.connection), contextlib.suppress(OSError):
                self.connect()
                self.commit()
                while self.is_pooled and not self.done.wait(WRITE_INTERVAL_S):
                    self.commit()

    def connect(self):
        try:
            self.connection.open(self.clients.address, self.clients.login, POOL_CONNECT_TIMEOUT_S if self.is_pooled else NEW_CONNECTION_TIMEOUT_S)
        except OSError as error:
            if not self.is_pooled and not self.done.is_set():
                self.clients.failed_connections.append((time.time(), self.host, str(error)))
            raise

    def commit(self):
        row = next(self.clients.ids)
        sent_at = time.time()
        timeline = int(self.connection.query(INSERT.format(row))[0], 16)
        self.clients.commits.append(Commit(row, self, timeline, sent_at, time.time()))

    def stop(self):
        self.done.set()
        while self.is_alive():
            if self.connection:
                self.connection.abort()
            self.join(0.1)


class Clients:
    """The clients of all hosts, and what they have seen."""

    def __init__(self, cluster, address, login):
        self.cluster = cluster
        self.address = address
        self.login = login
        self.ids = itertools.count(time.time_ns() // 1000)
        self.commits = []
        self.failed_connections = []
        self.running = {}
        self.web_pids = {}

    def create_connection(self, host):
        if host not in self.web_pids:
            if not (pids := self.cluster.find_processes(host, "httpd\0-f")):
                raise OSError(f"web does not run on {host}")
            self.web_pids[host] = min(pids)
        try:
            with self.cluster.lab.network_of(self.web_pids[host]):
                return Connection()
        except OSError:
            self.web_pids.pop(host, None)
            raise

    def start(self, host):
        self.web_pids.pop(host, None)
        self.running[host] = [Client(self, host, is_pooled) for is_pooled in [False, *[True] * POOL_SIZE]]
        for client in self.running[host]:
            client.start()

    def stop(self, host):
        for client in self.running.pop(host, []):
            client.stop()

    def query(self, statement, login=None):
        with contextlib.closing(self.create_connection(next(iter(self.running), "h1"))) as connection:
            connection.open(self.address, login or self.login, NEW_CONNECTION_TIMEOUT_S)
            connection.socket.settimeout(NEW_CONNECTION_TIMEOUT_S)
            return connection.query(statement)

    def pooled(self, hosts):
        return [client for host in hosts for client in self.running[host] if client.is_pooled]

    def have_all_committed(self, hosts, since):
        """Returns whether each pooled client of the hosts has made a commit that it began after a time."""
        recent = itertools.takewhile(lambda commit: commit.acknowledged_at > since, reversed(self.commits))
        return {commit.client for commit in recent if commit.sent_at > since}.issuperset(self.pooled(hosts))

    def longest_pause(self, clients, since):
        """Returns the longest time in which none of the clients had a commit acknowledged."""
        times = [since, *sorted(commit.acknowledged_at for commit in self.commits if commit.acknowledged_at > since and commit.client in clients)]
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def lost(self):
        """Returns the acknowledged commits that the primary lacks."""
        acknowledged = list(self.commits)
        stored = set(map(int, self.query("select id from commits")))
        return [commit for commit in acknowledged if commit.id not in stored]

    def overlapping(self):
        """Returns the commits that a primary has acknowledged although they were sent after its successor had acknowledged one."""
        acknowledged = list(self.commits)
        first = {}
        for commit in acknowledged:
            first.setdefault(commit.timeline, commit.acknowledged_at)
        superseded = {timeline: min((at for other, at in first.items() if other > timeline), default=float("inf")) for timeline in first}
        return [commit for commit in acknowledged if commit.sent_at > superseded[commit.timeline]]
