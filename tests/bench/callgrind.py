"""Runs a program on a lab host under Callgrind, and returns the instructions of each function while an operation runs.

Out of scope: the kernel, and the programs that it starts.
"""

import collections
import contextlib
import pathlib
import re
import shlex
import shutil

from lab import Failed, run

# A name is given once, after its number in parentheses. See https://valgrind.org/docs/manual/cl-format.html.
FUNCTION = re.compile(r"(c?fn)=\((\d+)\)(?: (.*))?")
# Callgrind appends the depth of a recursion, and rustc a hash of the type arguments.
SUFFIX = re.compile(r"(::h[0-9a-f]{16})?(\.llvm\.\d+)?('\d+)?$")
# Code without a symbol, mostly stubs for calls into libraries. Its addresses differ between builds.
UNNAMED = "(unnamed)"


def valgrind_version():
    """Returns the major and the minor version of the Valgrind on the PATH."""
    if not shutil.which("valgrind"):
        raise SystemExit("Valgrind is not installed; run deploy/setup")
    major, minor = re.search(r"(\d+)\.(\d+)", run(["valgrind", "--version"])).groups()
    return int(major), int(minor)


class Profiled:
    """A program that runs under Callgrind when `launcher` is started in its place. `profile` is the file of its last count."""

    def __init__(self, lab, host, program, directory):
        self.lab = lab
        self.host = host
        self.directory = directory
        self.profile = directory / "callgrind.out"
        directory.mkdir()
        self.control = f"--vgdb-prefix={directory}/control"
        # Without fair scheduling, one busy thread delays the timers of the others for seconds.
        options = ["--quiet", "--tool=callgrind", "--fair-sched=yes", self.control, f"--callgrind-out-file={directory}/profile"]
        library = directory / "own_binary.so"
        run(["gcc", "-shared", "-fPIC", f'-DPROGRAM="{program}"', "-o", library, pathlib.Path(__file__).with_name("own_binary.c")])
        command = ["env", f"LD_PRELOAD={library}", shutil.which("valgrind"), *options, str(program)]
        self.launcher = directory / "launcher"
        self.launcher.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        self.launcher.chmod(0o755)

    def request(self, command):
        self.lab.run(self.host, ["vgdb", self.control, command], timeout=120)

    @contextlib.contextmanager
    def counting(self):
        """Yields a counter that holds the instructions of each function, without those of its callees, once the block has ended."""
        counts = collections.Counter()
        self.request("zero")
        yield counts
        self.request("dump")
        profiles = list(self.directory.glob("profile.*"))
        if len(profiles) != 1:
            raise Failed(f"expected one profile in {self.directory}, but Callgrind has written {len(profiles)}")
        with profiles[0].open(errors="replace") as lines:
            counts.update(parse(lines))
        profiles[0].rename(self.profile)


def parse(lines):
    """Returns the instructions of each function in a profile. The instances of a generic function are added up."""
    counts = collections.Counter()
    names = {}
    function = None
    for line in lines:
        if match := FUNCTION.match(line):
            kind, number, name = match.groups()
            if name:
                names[number] = UNNAMED if name.startswith("0x") else SUFFIX.sub("", name)
            if kind == "fn":
                function = names[number]
        elif line.startswith("calls="):
            # The next line repeats the cost of the callee.
            next(lines)
        elif line[0] in "0123456789+-*":
            counts[function] += sum(int(cost) for cost in line.split()[1:])
    return counts
