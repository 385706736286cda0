"""Serf stores nothing. Its queries and their responses use only UDP, to the address that each member has found on its interface."""

import json

from client import run

SERVERS = ["serf1", "serf2", "serf3"]


def serf(server, command, *arguments):
    return json.loads(run("serf", command, f"-rpc-addr={server}:7373", "-format=json", *arguments))


def members():
    for server in SERVERS:
        found = serf(server, "members")["members"]
        assert [member["status"] for member in found] == ["alive"] * len(SERVERS), (server, found)


def write(key):
    for server in SERVERS:
        responses = serf(server, "query", "-timeout=2s", key)["Responses"]
        assert sorted(responses) == SERVERS, (server, responses)
