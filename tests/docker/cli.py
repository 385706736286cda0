"""The docker CLI. Each transcript in `programs` has shell commands after `$ `, each followed by its output."""

import pathlib

from engines import HOST
from lab import until

PROGRAMS = pathlib.Path(__file__).with_name("programs")
# Repeats a command until it succeeds, and prints a line if it gives up.
POLL = 'poll() { for _ in $(seq 600); do "$@" && return; sleep 0.05; done; echo "timed out: $*"; return 1; }'
REGISTRY = """\
version: 0.1
storage: {filesystem: {rootdirectory: /srv/registry}}
http: {addr: "127.0.0.1:5000"}
"""


def replay(engine, name):
    """Runs all commands of a transcript in the engine's directory, and fails if any has printed something else."""
    steps = f"\n{(PROGRAMS / name).read_text()}".split("\n$ ")[1:]
    failures = []
    for step in steps:
        command, *lines = step.splitlines()
        expected = [line for line in lines if line and not line.startswith("# ")]
        output = engine.client("env", "-C", engine.directory, "timeout", "120", "bash", "-c", f"exec 2>&1\n{POLL}\n{command}\ntrue", check=False)
        if output is None or output.splitlines() != expected:
            failures.append(f"$ {command}\nexpected {expected}\nfound    {'a timeout' if output is None else output.splitlines()}")
    assert not failures, "\n".join(["", *failures])
    return f"{len(steps)} commands"


def containers(engine):
    return replay(engine, "containers.txt")


def images(engine):
    engine.lab.spawn(HOST, "registry.log", ["docker-registry", "serve", engine.write("registry.yaml", REGISTRY)])
    until("the registry responds", lambda: engine.client("curl", "-s", "127.0.0.1:5000/v2/", check=False), pause_s=0.1)
    return replay(engine, "images.txt")
