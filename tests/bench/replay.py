"""The load curves of `tests/bench/autoscaling`, an open-loop generator for them, and the figures of one replay."""

import asyncio
import dataclasses
import math
import random
import re
import time
from collections.abc import Callable

TIMEOUT_S = 3
LOW, HIGH, DAY_PEAK = 1, 14, 18
# The length of a replay in which the step lasts 120 s. Other lengths stretch all curves.
FULL_S = 360
RESOLUTION_S = 0.1

BY_RATE = {"requests_per_second": 3}


@dataclasses.dataclass
class Scenario:
    """A service and its load."""

    name: str
    title: str
    # Requests per second at a time.
    rate: Callable[[float], float]
    autoscale: dict
    # The requests per second of one replica that is on target.
    per_replica: float = 3
    path: str = "/wait"
    resources: dict = dataclasses.field(default_factory=dict)
    environment: dict = dataclasses.field(default_factory=dict)
    max_concurrency: int = 1
    # How long a client waits.
    timeout_s: float = TIMEOUT_S
    # The start and end of a step. Its requests are evenly spaced; all others are a Poisson process.
    step: tuple[float, float] | None = None
    # The changes of direction that the curve needs.
    reversals: int = 1
    # The targets, if there are any.
    failed_max: float = math.inf
    ready_s_max: float = math.inf
    cost_max: float = math.inf

    def ideal(self, at):
        return max(1, math.ceil(self.rate(at) / self.per_replica))


def scenarios(seconds):
    """Returns the scenarios for a replay of this length."""
    unit = seconds / FULL_S

    def step(start):
        span = (start * unit, (start + 120) * unit)
        return {"rate": lambda at: HIGH if span[0] <= at < span[1] else LOW, "step": span}

    def bursts(at):
        return HIGH if 50 <= at / unit < 240 and (at / unit - 50) % 90 < 10 else LOW

    def ramp(at):
        return LOW + (HIGH - LOW) * min(max(at / unit - 20, 0) / 280, 1)

    def day(at):
        return LOW + (DAY_PEAK - LOW) * (1 - math.cos(2 * math.pi * at / seconds)) / 2

    cpu = {"cpus": "0.05"}
    # 70 % of the limit would be 3.5 requests, but the system calls of each add to its 10 ms.
    by_cpu = {"autoscale": {"cpu": "70%"}, "per_replica": 3.45, "path": "/cpu", "resources": {"reservations": cpu, "limits": cpu}}
    hour_s = max(1, round(seconds / 24))
    hour = {"scale_down_after": f"{hour_s}s"}
    slow = {"path": "/second", "environment": {"START_S": 6, "FORK": 1}, "max_concurrency": 4, "timeout_s": 30, "failed_max": 0}
    return [
        Scenario("rate", "Step, by request rate", autoscale=BY_RATE, failed_max=0.005, **step(20.2)),
        Scenario("cpu", "Step, by CPU", **by_cpu, failed_max=0.02, ready_s_max=4, **step(30.5)),
        Scenario("concurrency", "Step, by concurrency", autoscale={"concurrency": 1}, per_replica=4, **step(40.8)),
        Scenario("bursts", "Three bursts", bursts, BY_RATE),
        Scenario("ramp", "Slow ramp", ramp, BY_RATE, reversals=0),
        Scenario("day", f"Day, scale-in after {hour_s} s", day, BY_RATE | hour, cost_max=1.5),
        Scenario("day-cpu", f"Day by CPU, scale-in after {hour_s} s", day, **by_cpu | {"autoscale": by_cpu["autoscale"] | hour}, cost_max=1.5),
        Scenario("day-default", "Day, scale-in after 2 min", day, BY_RATE, cost_max=1.5),
        Scenario("day-slow", "Day by concurrency, start of 6 s", day, {"max": 20, "concurrency": 3} | hour, **slow, cost_max=1.4),
    ]


def arrivals(scenario, seconds, seed):
    """Returns the times of the requests. Scenarios with the same curve get the same ones."""
    generator = random.Random(seed)
    times = []
    at = 0
    if scenario.step:
        while at < seconds:
            times.append(at)
            following = at + 1 / scenario.rate(at)
            at = scenario.step[0] if at < scenario.step[0] < following else following
        return times
    # Thinning: of the arrivals at the highest rate, each is kept in proportion to the rate at its time.
    while (at := at + generator.expovariate(DAY_PEAK)) < seconds:
        if generator.random() * DAY_PEAK < scenario.rate(at):
            times.append(at)
    return times


@dataclasses.dataclass
class Request:
    due: float
    # How much later it was sent.
    delay: float
    # From `due` to the end of the response; infinite if it failed.
    latency: float = math.inf
    replica: bytes = b""


def request_text(host, path):
    return f"GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode()


def replica_of(response):
    """Returns the identity in a response of the worker, or nothing for any other."""
    return response.partition(b"\r\n\r\n")[2] if response.startswith(b"HTTP/1.1 200 ") else b""


class Generator:
    """Sends each request at its time on a new connection, whether or not the earlier ones were answered."""

    def __init__(self, address):
        self.address = address
        self.started = time.monotonic()
        self.started_unix = time.time()

    def now(self):
        return time.monotonic() - self.started

    async def play(self, scenario, times):
        tasks = []
        for due in times:
            await asyncio.sleep(due - self.now())
            tasks.append(asyncio.create_task(self.send(scenario, due)))
        return await asyncio.gather(*tasks)

    async def send(self, scenario, due):
        request = Request(due, self.now() - due)
        try:
            request.replica = replica_of(await asyncio.wait_for(self.exchange(scenario), scenario.timeout_s))
        except (OSError, asyncio.TimeoutError):
            return request
        if request.replica:
            request.latency = self.now() - due
        return request

    async def exchange(self, scenario):
        reader, writer = await asyncio.open_connection(self.address, 80)
        try:
            writer.write(request_text(f"{scenario.name}.test", scenario.path))
            return await reader.read()
        finally:
            writer.close()


def percentile(values, share):
    return sorted(values)[math.ceil(share * len(values)) - 1]


@dataclasses.dataclass
class Replay:
    """What happened to one scenario."""

    scenario: Scenario
    seconds: float
    requests: list[Request]
    # The number of its containers, by time.
    counts: list[tuple[float, int]]
    # The messages of the autoscaler, by time.
    decisions: list[tuple[float, str]]

    def failed(self):
        return [request for request in self.requests if not request.replica]

    def rated(self):
        """Returns the requests that shares refer to. For a step, those before and after it would flatter the result."""
        start, end = self.scenario.step or (0, self.seconds)
        return [request for request in self.requests if start <= request.due < end]

    def ideal(self):
        times = [index * RESOLUTION_S for index in range(round(self.seconds / RESOLUTION_S))]
        return [(at, self.scenario.ideal(at)) for at in times]

    def replica_seconds(self, counts):
        ends = [at for at, _ in counts[1:]] + [self.seconds]
        return sum(count * (end - at) for (at, count), end in zip(counts, ends))

    def ready_s(self):
        """Returns the time from the start of a step until the ideal number of replicas have each completed a response."""
        start = self.scenario.step[0]
        seen = set()
        for ended, replica in sorted((request.due + request.latency, request.replica) for request in self.rated()):
            seen.add(replica)
            if len(seen) == self.scenario.ideal(start):
                return ended - start
        return math.inf

    def reversals(self):
        changes = [re.match(r"(\d+) to (\d+) replica", message) for _, message in self.decisions]
        rises = [int(change[2]) > int(change[1]) for change in changes]
        return sum(earlier != later for earlier, later in zip(rises, rises[1:]))
