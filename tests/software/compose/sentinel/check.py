"""Sentinel knows the master by the address of its name and a replica by its source address, and must not count one server twice."""

import json
import socket
import time

from client import run

SERVERS = ["master", "replica"]
SENTINELS = ["sentinel1", "sentinel2", "sentinel3"]


def ask(sentinel, *arguments):
    return json.loads(run("redis-cli", "-e", "--json", "-h", sentinel, "-p", "26379", "sentinel", *arguments, "main"))


def master(sentinel=SENTINELS[0]):
    return socket.gethostbyname(ask(sentinel, "get-master-addr-by-name")[0])


def members():
    for sentinel in SENTINELS:
        servers = [ask(sentinel, "master"), *ask(sentinel, "replicas")]
        found = [(socket.gethostbyname(server["ip"]), server["flags"], server["role-reported"]) for server in servers]
        (replica,) = {socket.gethostbyname(server) for server in SERVERS} - {master()}
        assert found == [(master(), "master", "master"), (replica, "slave", "slave")], (sentinel, found)
        assert servers[1]["master-link-status"] == "ok", (sentinel, servers[1])
        peers = [peer["flags"] for peer in ask(sentinel, "sentinels")]
        assert peers == ["sentinel", "sentinel"], (sentinel, peers)


def write(key):
    run("redis-cli", "-e", "-h", master(), "sadd", "keys", key)


def read():
    return [run("redis-cli", "-e", "-h", server, "smembers", "keys").split() for server in SERVERS]


def disturb():
    previous = master()
    ask(SENTINELS[0], "failover")
    while master() == previous:
        time.sleep(1)
