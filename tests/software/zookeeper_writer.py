"""Creates nodes in ZooKeeper, and asks its servers whether they run. Appends each result to /records as JSON."""

import json
import os
import socket
import threading
import time
import uuid

from kazoo.client import KazooClient
from kazoo.exceptions import KazooException
from kazoo.retry import KazooRetry

SERVERS = ["zoo1", "zoo2", "zoo3"]
PAUSE_S = 0.2
LOG = os.open("/records", os.O_WRONLY | os.O_CREAT | os.O_APPEND)


def record(**fields):
    os.write(LOG, json.dumps({"at": time.time(), **fields}).encode() + b"\n")


def runs(server):
    try:
        with socket.create_connection((server, 2181), timeout=1) as connection:
            connection.sendall(b"ruok")
            return connection.recv(4) == b"imok"
    except OSError:
        return False


def watch_forever():
    while True:
        record(stopped=[server for server in SERVERS if not runs(server)])
        time.sleep(PAUSE_S)


def write_forever():
    client = KazooClient(",".join(SERVERS), connection_retry=KazooRetry(max_tries=-1, max_delay=0.5))
    client.start(timeout=600)
    while True:
        key = uuid.uuid4().hex
        try:
            client.create(f"/keys/{key}", makepath=True)
            record(key=key)
        except KazooException:
            # The write is not acknowledged, and the client reconnects.
            pass
        time.sleep(PAUSE_S)


threading.Thread(target=watch_forever).start()
write_forever()
