"""Compares what the containers of compose/probe see of their network on dockerd and on Gantry.

Each difference must be intended, each intended difference must occur, and the manual must have a row for it.
"""

import json
import re

from cluster import wait
from lab import ROOT

MANUAL = ROOT / "docs/reference/networking.md"
SECTION = "## Differences from Docker's networks"
CONTAINERS = [("plain", 1), ("named", 1), ("static", 1), ("both", 1), ("scaled", 1), ("scaled", 2), ("starting", 1)]
# The first container of each of these services reports on itself and on its connections to these names.
PEERS = {"plain": ["named", "both", "probe-scaled-2", "starting"], "named": [], "static": ["both"], "both": ["plain", "static"], "scaled": ["plain"]}
# The first cell of a row in the manual, and patterns for the lines that `are_intended` would print.
INTENDED = {
    "Name of a service with several replicas": [
        r"^plain: addresses of scaled: .* gantry \[<another address>\]",
        r"^scaled: can bind its service's name: ",
    ],
    "Name of a stopped service": [
        r"^plain: addresses of stopped: .* gantry \[<another address>\]",
        r"^plain: connection to stopped: .* gantry \[ConnectionRefusedError\]",
    ],
    "Reverse lookup": [r"^\w+: [\w-]+: reverse lookup: .* gantry \[\w+(\.2)?\.probe\]"],
    "Time to live of a record": [r"^plain: A record over (UDP|TCP): .* gantry \[NOERROR, TTL 5\]"],
    "Server in `/etc/resolv.conf`": [r"^plain: /etc/resolv.conf: .* gantry \[nameserver <another address>, options ndots:0\]"],
    "Several networks": [r"^both: interfaces: .* gantry \[eth0\]", r"^both: (addresses of the|connection to its) host name: .* gantry .*172.30.0.20\]"],
    "A static address on only some networks": [
        r"^both: plain: (TCP|UDP): .* gantry .* sees <both-1>, sent from 172.30.0.20\]",
        r"^both: plain: source is an address of the own reverse lookup: ",
    ],
    "Subnet of the interface": [
        r"^(plain|named|both|scaled): prefix lengths: ",
        r"^(plain: probe-scaled-2|scaled: plain): is in a connected subnet: ",
    ],
    "Routes": [r"^\w+: routes: .* default via a gateway\]$", r"^\w+: [\w-]+: is accepted as a gateway: ", r"^\w+: gateway is in a connected subnet: "],
    "Multicast and broadcast": [r"^\w+: (multicast|broadcast): .* gantry \[TimeoutError\]"],
}


def probe(project, service, index, *arguments):
    command = ["exec", "-T", "--index", index, service, "python3", "/probe.py", *arguments]
    return json.loads(wait(f"the probe runs in {service}", lambda: project.compose(*command, check=False)))


def labels_of(project):
    """Maps each generated host name and each address of an interface to a label that is the same on both engines."""
    labels = {}
    for service, index in CONTAINERS:
        host_name, *addresses = probe(project, service, index, "identify")
        labels |= {address: f"<{service}-{index}>" for address in addresses}
        labels[host_name] = host_name if service == "named" else f"<ID of {service}-{index}>"
    return labels


def normalize(value, labels):
    """Replaces host names and addresses with their labels. The static addresses and those of the loopback interface stay."""

    def label(match):
        word = match[0]
        if word.startswith(("127.", "172.30.0.")):
            return word
        return labels.get(word, "<another address>" if re.fullmatch(r"\d+(\.\d+){3}", word) else word)

    if isinstance(value, list):
        return ", ".join(sorted(normalize(item, labels) for item in value))
    return re.sub(r"\d+(\.\d+){3}|\w+", label, str(value))


def observe(project):
    project.compose("up", "--detach")
    project.compose("stop", "stopped")
    labels = labels_of(project)
    return {f"{service}: {name}": normalize(value, labels)
            for service, peers in PEERS.items() for name, value in probe(project, service, 1, service, *peers).items()}


def are_intended(expected, found):
    """Prints the differences that are not intended, and the entries of INTENDED that are obsolete or undocumented."""
    differences = [f"{name}: dockerd [{value}], gantry [{found[name]}]" for name, value in expected.items() if found[name] != value]
    patterns = [pattern for row in INTENDED.values() for pattern in row]
    section = MANUAL.read_text().partition(SECTION)[2]
    problems = [line for line in differences if not any(re.search(pattern, line) for pattern in patterns)]
    problems += [f"no difference matches {pattern}" for pattern in patterns if not any(re.search(pattern, line) for line in differences)]
    problems += [f"the manual has no row '{row}'" for row in INTENDED if f"\n| {row} |" not in section]
    print(*problems, f"{'fail' if problems else 'pass'}\tprobe\t{len(differences)} of {len(expected)} facts differ", sep="\n", flush=True)
    return not problems
