"""Adds keys to a set at redis:6379, over a lasting connection and over new ones. Appends each attempt to /attempts as JSON."""

import json
import os
import socket
import threading
import time
import uuid

PAUSE_S = 0.02
# Longer than a handover, during which a new connection waits.
CONNECT_TIMEOUT_S = 15
REPLY_TIMEOUT_S = 15

LOG = os.open("/attempts", os.O_WRONLY | os.O_CREAT | os.O_APPEND)


def write_forever(keeps_connection):
    connection = None
    while True:
        key = uuid.uuid4().hex
        is_new = connection is None
        step = "connect"
        try:
            connection = connection or socket.create_connection(("redis", 6379), CONNECT_TIMEOUT_S)
            step = "write"
            connection.settimeout(REPLY_TIMEOUT_S)
            connection.sendall(f"SADD keys {key}\r\n".encode())
            reply = connection.recv(200)
            outcome = "ok" if reply == b":1\r\n" else f"reply: {reply}"
        except OSError as error:
            outcome = f"{step}: {error}"
        os.write(LOG, json.dumps({"at": time.time(), "key": key, "is_new_connection": is_new, "outcome": outcome}).encode() + b"\n")
        if connection and not (keeps_connection and outcome == "ok"):
            connection.close()
            connection = None
        time.sleep(PAUSE_S)


threading.Thread(target=write_forever, args=[True]).start()
write_forever(False)
