"""Takes the projects in compose/ through the life of a deployment, on dockerd and on Gantry. Gantry must pass each step that dockerd passes.

After each step, compose/client.py verifies the cluster and the keys of all earlier steps, and writes one more. After a failure, the
remaining steps continue on a new project. dockerd's results are cached until a file of the project changes.
"""

import hashlib
import json
import pathlib
import shutil
import time

import compose_engines
import network_differences
import upstream
from cluster import wait
from compose_engines import Dockerd, Gantry
from lab import Failed, run

DIRECTORY = pathlib.Path(__file__).resolve().parent / "compose"
NAMES = sorted(path.parent.name for path in DIRECTORY.glob("*/compose.yaml"))
SHARED_FILES = [DIRECTORY / "client.py", DIRECTORY / "client.yaml"]
ONLY_ON_GANTRY = ["redis-slots"]
PROBE = "probe"
STEPS = ["up", "restart", "stop-start", "update", "power-cut", "drain", "down-up"]
PASS = "pass"


class Project:
    """A copy of a project's files, on one engine."""

    def __init__(self, engine, name, deadline_s):
        self.engine = engine
        self.name = name
        self.deadline_s = deadline_s
        self.directory = engine.directory / name
        self.keys = []
        shutil.copytree(DIRECTORY / name, self.directory)
        for file in SHARED_FILES:
            shutil.copy(file, self.directory)
        if (self.directory / "prepare").exists():
            run(["env", "--chdir", self.directory, "./prepare"])
        self.set_revision(1)

    def set_revision(self, revision):
        """Sets a variable that every member has in its environment."""
        (self.directory / ".env").write_text(f"REVISION={revision}\n")

    def compose(self, *arguments, **options):
        return self.engine.compose("--file", self.directory / "compose.yaml", "--file", self.directory / "client.yaml", *arguments, **options)

    def up(self):
        self.compose("up", "--wait", "--wait-timeout", self.deadline_s)

    def remove(self):
        self.compose("down", "--volumes", "--timeout", "0")
        self.keys = []

    def perform(self, step):
        match step:
            case "up":
                self.up()
            case "restart":
                self.compose("restart")
            case "stop-start":
                self.compose("stop")
                self.compose("start")
            case "update":
                self.set_revision(2)
                self.up()
            case "drain":
                self.engine.drain(self.name)
            case "power-cut":
                self.engine.power_cut()
            case "down-up":
                self.compose("down")
                self.up()

    def verify(self, step):
        self.keys.append(step)
        command = ["exec", "-T", "client", "python3", "-B", "client.py", self.deadline_s, *self.keys]
        verdict = wait("the client runs", lambda: self.compose(*command, check=False)).splitlines()[-1]
        if verdict != PASS:
            raise Failed(verdict)

    def attempt(self, step):
        """Returns PASS, or why the step has failed. A project that has failed is removed."""
        started = time.monotonic()
        try:
            # A project is new at first, and after a failure.
            for needed in [step] if self.keys or step == "up" else ["up", step]:
                self.perform(needed)
                self.verify(needed)
            result = PASS
        except (AssertionError, Failed) as error:
            result = " ".join(str(error).split())
            print(self.engine.describe(self.name), self.compose("logs", "--tail", "60", check=False), sep="\n")
            self.remove()
        print(f"{self.engine.name}\t{self.name}\t{step}\t{time.monotonic() - started:.0f} s\t{result}", flush=True)
        return result

    def results(self, steps):
        """Returns the result of each step that ran, or what the probe has seen."""
        if self.name == PROBE:
            results = network_differences.observe(self)
        else:
            results = {}
            for step in steps:
                if step != "drain" or isinstance(self.engine, Gantry):
                    results[step] = self.attempt(step)
                if results["up"] != PASS:
                    break
        self.remove()
        return results


def cache_of(name):
    files = sorted(path for path in (DIRECTORY / name).iterdir() if path.is_file()) + SHARED_FILES
    digest = hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:16]
    return upstream.DIRECTORY / "dockerd-results" / f"{name}-{Dockerd.VERSION}-{digest}.json"


def cached_results(name):
    return json.loads(cache_of(name).read_text()) if cache_of(name).exists() else {}


def run_on_dockerd(names, deadline_s):
    with compose_engines.running(Dockerd) as engine:
        for name in names:
            cache = cache_of(name)
            results = Project(engine, name, deadline_s).results(STEPS)
            cache.parent.mkdir(exist_ok=True)
            # A project that does not start would excuse every failure of Gantry.
            if results.get("up", PASS) != PASS:
                raise Failed(f"{name} does not start on dockerd")
            cache.write_text(json.dumps(results, indent=1))


def judge(name, expected, found):
    """Prints a row of the report, and returns whether Gantry has passed. A step that dockerd has not run must pass."""
    if name == PROBE:
        return network_differences.are_intended(expected, found)
    failed = [step for step, result in found.items() if result != PASS and expected.get(step, PASS) == PASS]
    cells = [f"{step}: {'ok' if result == PASS else 'FAILED'}{'' if expected.get(step, PASS) == PASS else ' (fails on dockerd)'}"
             for step, result in found.items()]
    print("fail" if failed else "pass", name, ", ".join(cells), sep="\t", flush=True)
    return not failed


def passes(names, options):
    """Runs the projects with the options of the command line, and returns whether Gantry has passed."""
    missing = [name for name in names if name not in ONLY_ON_GANTRY and (options.only_dockerd or not cached_results(name))]
    if missing:
        run_on_dockerd(missing, options.deadline)
    if options.only_dockerd:
        return True
    steps = [step for step in STEPS if step == "up" or step in (options.step or STEPS)]
    with compose_engines.running(Gantry) as engine:
        return all([judge(name, cached_results(name), Project(engine, name, options.deadline).results(steps)) for name in names])
