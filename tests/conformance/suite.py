"""Runs tests of the upstream suite against a cluster.

The suite needs 2 CPU seconds to start, so one process runs several tests. It has no time limit for a test. If none ends in time, the process is
stopped, and the tests that it has not finished are run again, one per process.
"""

import dataclasses
import json
import os
import re
import signal
import subprocess
import time

import yaml

POLL_S = 0.5
# The suite prints this as JSON after each test.
PROGRESS = re.compile(r'\{"msg":"(?:PASSED|FAILED) .*\}$', re.MULTILINE)


@dataclasses.dataclass
class Result:
    name: str
    outcome: str
    """`pass`, `fail`, `timeout`, or `skip` if the suite found the cluster unsuitable."""
    log: str


def normalized(name):
    return " ".join(name.split())


def conformance_tests(directory):
    """Returns the names on the suite's conformance list."""
    return [normalized(test["codename"]) for test in yaml.safe_load((directory / "conformance.yaml").read_text())]


def is_serial(name):
    """Whether a test needs the cluster for itself."""
    return "[Serial]" in name or "[Disruptive]" in name


def run_tests(directory, cluster, names, limit_s):
    """Yields a `Result` for each name. `limit_s` bounds each test."""
    output, status = run_process(directory, cluster, names, limit_s)
    remaining = list(names)
    start = 0
    for progress in PROGRESS.finditer(output):
        verdict, name = json.loads(progress[0])["msg"].split(" ", 1)
        if normalized(name) in remaining:
            remaining.remove(normalized(name))
            yield Result(normalized(name), "pass" if verdict == "PASSED" else "fail", output[start:progress.end()])
        start = progress.end()
    for name in remaining:
        if len(names) > 1:
            yield from run_tests(directory, cluster, [name], limit_s)
        else:
            yield Result(name, {None: "timeout", 0: "skip"}.get(status, "fail"), output)


def run_process(directory, cluster, names, limit_s):
    """Returns the output of one process of the suite, and its exit status, or None if it was stopped."""
    focus = "|".join(r"\s+".join(map(re.escape, name.split())) + r"\s*$" for name in names)
    command = [directory / "e2e.test", "--kubeconfig", cluster.kubeconfig, "--provider=skeleton", "--ginkgo.noColor",
               "--dump-logs-on-failure=false", "--minStartupPods=0", "--ginkgo.focus", focus]
    log = cluster.directory / f"{time.monotonic_ns()}.log"
    environment = {**os.environ, "HOME": str(cluster.directory), "NO_PROXY": "*", "no_proxy": "*"}
    with log.open("w") as file:
        process = subprocess.Popen(cluster.lab.command("h1", command), stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=environment,
                                   start_new_session=True)
    finished = 0
    deadline = time.monotonic() + limit_s
    while process.poll() is None and time.monotonic() < deadline:
        time.sleep(POLL_S)
        now_finished = len(PROGRESS.findall(log.read_text(errors="replace")))
        if now_finished > finished:
            finished = now_finished
            deadline = time.monotonic() + limit_s
    status = process.poll()
    if status is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    return log.read_text(errors="replace"), status
