"""Redis Cluster stores the source addresses of its peers, and has no other way to find them after all have restarted."""

import os
import socket

from client import run

SERVERS = os.environ.get("SERVERS", "redis1 redis2 redis3").split()
# One hash tag for each third of the hash slots.
TAGS = ["b", "c", "a"]


def redis(server, *arguments):
    return run("redis-cli", "-e", "-c", "-h", server, *arguments)


def create():
    run("redis-cli", "--cluster", "create", *(f"{socket.gethostbyname(server)}:6379" for server in SERVERS), "--cluster-yes")


def members():
    for server in SERVERS:
        nodes = redis(server, "cluster", "nodes")
        assert "cluster_state:ok" in redis(server, "cluster", "info") and "fail" not in nodes and "disconnected" not in nodes, nodes


def write(key):
    for tag in TAGS:
        redis(SERVERS[0], "sadd", f"{{{tag}}}keys", key)


def read():
    return [redis(server, "smembers", f"{{{tag}}}keys").split() for server in SERVERS for tag in TAGS]
