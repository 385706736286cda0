"""Runs `sh` in a replica over the console's WebSocket, and prints its output and the final status.

usage: terminal.py URL NAMESPACE REPLICA INPUT HEADER...
"""

import socket
import ssl
import sys
from urllib.parse import urlsplit


def field(number, content):
    """Encodes a length-delimited protobuf field of under 128 bytes."""
    return bytes([number << 3 | 2, len(content)]) + content


def send(message):
    """Sends a binary message of under 126 bytes, with a mask of zeros."""
    connection.sendall(bytes([0x82, 0x80 | len(message), 0, 0, 0, 0]) + message)


url, namespace, replica, text, *headers = sys.argv[1:]
url = urlsplit(url)
connection = socket.create_connection((url.hostname, url.port), timeout=60)
if url.scheme == "https":
    connection = ssl._create_unverified_context().wrap_socket(connection)
headers += [f"Host: {url.netloc}", "Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13"]
headers += ["Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA=="]
connection.sendall("\r\n".join(["GET /gantry.api.v1.Cluster/Exec HTTP/1.1", *headers, "", ""]).encode())
reader = connection.makefile("rb")
status = reader.readline().split()[1].decode()
if status != "101":
    print("HTTP", status)
    sys.exit()
while reader.readline().strip():
    pass

WITH_STDIN = bytes([5 << 3, 1])
send(field(1, field(1, replica.encode()) + field(2, namespace.encode()) + field(3, b"sh") + WITH_STDIN))
send(field(2, text.encode() + b"\n"))
while True:
    opcode, length = reader.read(2)
    payload = reader.read(int.from_bytes(reader.read(2), "big") if length == 126 else length)
    if opcode == 0x88:
        break
    if opcode == 0x81:
        print(payload.decode(), flush=True)
    elif opcode == 0x82:
        print(f"exit {payload[1]}" if payload[0] == 3 << 3 else payload[2:].decode().strip(), flush=True)
