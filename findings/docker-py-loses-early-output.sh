#!/usr/bin/env bash
# docker-py 7.2.0 reads the head of the response to an exec through a buffer, and then the stream from the raw socket. Output that arrives
# together with the head stays in the buffer and is lost without an error. The server here sends the same bytes at once, and with a pause.
#
# Output seen:
#   at once: b''
#   after a pause: b'hello'
#
# Needs python3 with pip, and PyPI.
set -euo pipefail
script=$(realpath "$0")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m pip install -q --target packages docker==7.2.0 2>/dev/null

seen=$(PYTHONPATH=packages python3 - <<'PYTHON'
import os, socket, threading, time
import docker

HEAD = b"HTTP/1.1 101 UPGRADED\r\nContent-Type: application/vnd.docker.multiplexed-stream\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n"
FRAME = b"\1\0\0\0\0\0\0\5hello"
listener = socket.create_server("sock", family=socket.AF_UNIX)


def serve(parts):
    with listener.accept()[0] as connection:
        request = b""
        while not request.endswith(b"}"):
            request += connection.recv(4096)
        for part in parts:
            connection.sendall(part)
            time.sleep(0.5)


for name, parts in (("at once", [HEAD + FRAME]), ("after a pause", [HEAD, FRAME])):
    threading.Thread(target=serve, args=(parts,)).start()
    print(f"{name}:", docker.APIClient(f"unix://{os.getcwd()}/sock", version="1.45").exec_start("id"))
PYTHON
)
echo "$seen"
[ "$seen" = "$(sed -n 's/^#   //p' "$script")" ]
