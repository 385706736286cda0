#!/usr/bin/env bash
# When a netfilter netlink socket is closed, Linux 7.3 first frees its port ID, and then removes the packet queues of that ID. A socket that
# another thread opens in between is assigned the same ID, which is the process ID. The queue that it binds then disappears, without any
# message to its owner. It takes a busy machine, on which the closing thread is preempted. A socket with an ID of its own is not affected.
#
# Output seen (the count varies):
#   assigned port ID: a queue was lost after 1478 binds
#   chosen port ID: no queue was lost in 7390 binds
#
# Needs Python 3.11, and root for a network namespace. It uses no package, because the behaviour is the kernel's.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

cat >race.py <<'PYTHON'
import multiprocessing, os, socket, struct, threading, time

NETLINK_NETFILTER, CONFIGURE, REQUEST_AND_ACK = 12, 3 << 8 | 2, 5
BIND = struct.pack("HHBBH", 8, 1, 1, 0, 0)
SET_LENGTH = struct.pack("HH", 8, 3) + struct.pack(">I", 100)

def open_socket(port):
    netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
    netlink.bind((port, 0))
    return netlink

def configure(netlink, queue, attribute):
    body = struct.pack(">BBH", 0, 0, queue) + attribute
    netlink.send(struct.pack("IHHII", 16 + len(body), CONFIGURE, REQUEST_AND_ACK, 1, 0) + body)
    return struct.unpack_from("i", netlink.recv(4096), 16)[0] == 0

def first_loss(binds, port_of):
    for number in range(1, binds + 1):
        with open_socket(port_of(number)) as netlink:
            assert configure(netlink, number, BIND)
            time.sleep(0.002)
            if not configure(netlink, number, SET_LENGTH):
                return number

def open_and_close():
    while True:
        open_socket(0).close()

def spin():
    while True:
        pass

for _ in range(2 * os.cpu_count()):
    multiprocessing.Process(target=spin, daemon=True).start()
threading.Thread(target=open_and_close, daemon=True).start()
lost = first_loss(60_000, lambda number: 0)
assert lost, "no queue was lost"
print(f"assigned port ID: a queue was lost after {lost} binds")
binds = min(5 * lost, 60_000)
assert not first_loss(binds, lambda number: (1 << 30) + number)
print(f"chosen port ID: no queue was lost in {binds} binds")
PYTHON
unshare --net python3 race.py
