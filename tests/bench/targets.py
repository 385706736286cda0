"""Network paths to a web server, measured with wrk, and the proxies that the ingress is compared with.

Each proxy has two variants: bare, and with the five forwarding headers that the ingress always sends.
"""

import os
import pathlib
import re
import statistics
import sys
from concurrent.futures import ThreadPoolExecutor

from lab import until

NGINX = """\
daemon off; user root; worker_processes %(workers)d; error_log stderr; pid /tmp/proxy.pid;
events {}
http { access_log off; keepalive_requests 1000000;
  upstream web { server %(server)s:80; keepalive 64; keepalive_requests 1000000; }
  proxy_http_version 1.1;
  server { listen 9002; location / { proxy_pass http://web; proxy_set_header Connection ""; } }
  server { listen 9004; location / { proxy_pass http://web; proxy_set_header Connection ""; proxy_set_header Host $http_host;
    proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Real-IP $remote_addr;
    proxy_set_header X-Forwarded-Proto $scheme; proxy_set_header X-Forwarded-Host $http_host;
    proxy_set_header Forwarded 'for=$remote_addr;host="$http_host";proto=$scheme'; } } }
"""
HAPROXY = """\
global
  nbthread %(workers)d
defaults
  mode http
  http-reuse always
  timeout connect 5s
  timeout client 30s
  timeout server 30s
frontend bare
  bind :9001
  default_backend web
frontend with_headers
  bind :9003
  http-request set-header x-forwarded-for %%[src]
  http-request set-header x-real-ip %%[src]
  http-request set-header x-forwarded-proto http
  http-request set-header x-forwarded-host %%[req.hdr(host)]
  http-request set-header forwarded 'for=%%[src];host="%%[req.hdr(host)]";proto=http'
  default_backend web
backend web
  server one %(server)s:80
"""
CONNECTIONS = 32
HOST = "bench.test"


def log(text):
    print(f"==> {text}, load {os.getloadavg()[0]:.1f}", file=sys.stderr)


def cpu_seconds(pids):
    """Returns the total CPU time of the processes in seconds."""
    ticks = 0
    for pid in pids:
        fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


class Target:
    """A network path to a web server: the client host, the URL, and the proxy processes in between."""

    def __init__(self, name, lab, host, url, netns=None, proxy_pids=(), header=None):
        self.name, self.lab, self.host, self.url = name, lab, host, url
        self.netns, self.proxy_pids, self.header = netns, list(proxy_pids), header
        self.wrk_options = []
        self.sizes = []
        self.rates, self.latencies, self.costs = [], [], []

    def command(self, *arguments):
        enter = ["nsenter", f"--net={self.netns}"] if self.netns else []
        return enter + list(arguments) + (["-H", f"Host: {self.header}"] if self.header else [])

    def measure(self, seconds, keep_alive, path):
        closing = [] if keep_alive else ["-H", "Connection: close"]
        before = cpu_seconds(self.proxy_pids)
        wrk = self.command("wrk", "-t1", f"-c{CONNECTIONS}", f"-d{seconds}s", "--latency", *closing, *self.wrk_options)
        output = self.lab.run(self.host, [*wrk, self.url + path])
        if "Non-2xx" in output or "Socket errors" in output:
            print(f"  {self.name}: {output}", file=sys.stderr)
        requests = int(re.search(r"(\d+) requests in", output)[1])
        amount, prefix = re.search(r"([\d.]+)([KMGT]?)B read", output).groups()
        self.sizes.append(float(amount) * 1024 ** ["", "K", "M", "G", "T"].index(prefix) / max(requests, 1))
        unit = {"us": 1e-3, "ms": 1, "s": 1e3}
        value, name = re.search(r"99%\s+([\d.]+)(us|ms|s)", output).groups()
        self.rates.append(float(re.search(r"Requests/sec:\s+([\d.]+)", output)[1]))
        self.latencies.append(float(value) * unit[name])
        if self.proxy_pids:
            self.costs.append((cpu_seconds(self.proxy_pids) - before) / requests * 1e6)


def proxies(lab, directory, server, workers):
    """Starts haproxy and nginx on h2, in front of `server`, with as many workers as the ingress."""
    values = {"server": server, "workers": workers}
    (directory / "haproxy.cfg").write_text(HAPROXY % values)
    (directory / "proxy.conf").write_text(NGINX % values)
    haproxy = [lab.spawn("h2", "haproxy.log", ["haproxy", "-db", "-f", directory / "haproxy.cfg"])]
    lab.spawn("h2", "nginx.log", ["/usr/sbin/nginx", "-c", directory / "proxy.conf"])
    for port in (9001, 9002):
        until_serves(lab, f"http://10.77.0.2:{port}/")
    nginx = [pid for pid, arguments in lab.processes("h2").items() if arguments[0].startswith("nginx:")]
    kinds = [
        ("haproxy, same headers", 9003, haproxy),
        ("nginx, same headers", 9004, nginx),
        ("haproxy, bare", 9001, haproxy),
        ("nginx, bare", 9002, nginx),
    ]
    return [Target(name, lab, "h1", f"http://10.77.0.2:{port}/", proxy_pids=pids, header=HOST) for name, port, pids in kinds]


def until_serves(lab, url, host=HOST):
    until(url, lambda: lab.run("h1", ["curl", "-sf", "-H", f"Host: {host}", url], check=False), pause_s=0.05)


def compare(title, targets, effort, keep_alive, path=""):
    """Measures all targets. `effort` is (rounds, seconds per round, concurrent targets). The first target is the direct baseline."""
    rounds, seconds, at_a_time = effort
    for target in targets:
        target.rates, target.latencies, target.costs = [], [], []
    for number in range(rounds):
        log(f"{title}, round {number + 1} of {rounds}")
        with ThreadPoolExecutor(at_a_time) as threads:
            list(threads.map(lambda target: target.measure(seconds, keep_alive, path), targets))
    table(f"{title}, {CONNECTIONS} at a time", targets)


def table(title, targets):
    base = statistics.median(targets[0].rates)
    print(f"\n| {title} | requests/s | relative to direct | p99, ms | proxy CPU, µs per request |\n|---|---|---|---|---|")
    for target in targets:
        rate = statistics.median(target.rates)
        cost = f"{statistics.median(target.costs):.1f}" if target.costs else "–"
        spread = f"{min(target.rates):.0f}–{max(target.rates):.0f}"
        print(f"| {target.name} | {rate:.0f} ({spread}) | {rate / base:.2f} | {statistics.median(target.latencies):.2f} | {cost} |")
