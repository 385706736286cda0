"""Alertmanager advertises the private address of its interface, and gossips over UDP and TCP. The keys are silences."""

import json

from client import run

SERVERS = ["alertmanager1", "alertmanager2", "alertmanager3"]


def amtool(server, *arguments):
    return run("amtool", f"--alertmanager.url=http://{server}:9093", "--output=json", *arguments)


def members():
    for server in SERVERS:
        cluster = json.loads(amtool(server, "cluster", "show"))
        assert cluster["status"] == "ready" and len(cluster["peers"]) == len(SERVERS), (server, cluster)


def write(key):
    amtool(SERVERS[0], "silence", "add", f"step={key}", "--duration=1d", "--author=test", f"--comment={key}")


def read():
    return [[silence["comment"] for silence in json.loads(amtool(server, "silence", "query"))] for server in SERVERS]
