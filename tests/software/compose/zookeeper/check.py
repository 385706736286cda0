"""ZooKeeper binds the address of its own name for the election and for the quorum."""

import contextlib
import re

from kazoo.client import KazooClient

SERVERS = ["zoo1", "zoo2", "zoo3"]


@contextlib.contextmanager
def session(server):
    client = KazooClient(server)
    client.start(timeout=10)
    try:
        yield client
    finally:
        client.stop()
        client.close()


def ask(server, request):
    with session(server) as client:
        return request(client)


def members():
    modes = [re.search(r"Mode: (\w+)", ask(server, lambda client: client.command(b"srvr")))[1] for server in SERVERS]
    assert sorted(modes) == ["follower", "follower", "leader"], modes


def write(key):
    ask(SERVERS[0], lambda client: client.ensure_path(f"/keys/{key}"))


def read():
    return [ask(server, lambda client: client.get_children("/keys")) for server in SERVERS]
