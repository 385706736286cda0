"""Writes numbered rows through each host in turn, and prints the number of each row that was acknowledged.

usage: clients.py postgres HOST...
       clients.py api IDENTITY HOST...

A connection is kept until it fails, because a process for each write would take the CPU from the cluster.
"""

import http.client
import itertools
import json
import socket
import ssl
import struct
import sys
import time

TIMEOUT_S = 3
PAUSE_S = 0.15
ROWS_PER_CONFIG_MAP = 100
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"


class Postgres:
    """Inserts rows with the simple query protocol, as a trusted user."""

    def __init__(self, host):
        self.stream = socket.create_connection((host, 5432), TIMEOUT_S).makefile("rwb")
        self.request(b"", struct.pack("!I", 3 << 16) + b"user\0web\0database\0postgres\0\0")

    def request(self, kind, body):
        """Sends a message, and reads the responses up to ReadyForQuery."""
        self.stream.write(kind + struct.pack("!I", len(body) + 4) + body)
        self.stream.flush()
        while True:
            kind, length = struct.unpack("!cI", self.stream.read(5))
            body = self.stream.read(length - 4)
            if kind == b"E":
                raise OSError(body)
            if kind == b"Z":
                return

    def write(self, row):
        self.request(b"Q", b"insert into rows values (%d)\0" % row)


class Api:
    """Adds rows as keys of ConfigMaps."""

    def __init__(self, host):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.load_cert_chain(sys.argv[2])
        self.connection = http.client.HTTPSConnection(host, 7600, context=context, timeout=TIMEOUT_S)

    def request(self, method, path, content_type, body):
        self.connection.request(method, path, json.dumps(body), {"Content-Type": content_type})
        response = self.connection.getresponse()
        response.read()
        return response.status

    def write(self, row):
        name = f"rows-{row // ROWS_PER_CONFIG_MAP}"
        body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {str(row): "x"}}
        status = self.request("PATCH", f"{CONFIG_MAPS}/{name}", "application/merge-patch+json", body)
        if status == 404:
            status = self.request("POST", CONFIG_MAPS, "application/json", body)
        if status not in (200, 201):
            raise OSError(f"status {status}")


def main():
    connect, hosts = (Postgres, sys.argv[2:]) if sys.argv[1] == "postgres" else (Api, sys.argv[3:])
    rows = itertools.count(1)
    for host in itertools.cycle(hosts):
        try:
            client = connect(host)
            for row in rows:
                client.write(row)
                print(row, flush=True)
                time.sleep(PAUSE_S)
        except (OSError, struct.error, http.client.HTTPException) as error:
            print(f"{host}: {error!r}", file=sys.stderr, flush=True)
            time.sleep(0.2)


main()
