"""Ways to a web server, asked in turns by wrk, and the proxies that the ingress is compared with.

Each proxy is there twice: bare, and telling the server who asks by the five headers that the ingress always sends.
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
frontend telling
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


def processor_s(pids):
    """Processor time that the processes have used."""
    ticks = 0
    for pid in pids:
        fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


class Way:
    """One way to a web server: from where, to where, and the processes in between."""

    def __init__(self, name, lab, host, url, inside=None, through=(), header=None):
        self.name, self.lab, self.host, self.url = name, lab, host, url
        self.inside, self.through, self.header = inside, list(through), header
        self.rates, self.latencies, self.costs = [], [], []

    def command(self, *arguments):
        enter = ["nsenter", f"--net={self.inside}"] if self.inside else []
        return enter + list(arguments) + (["-H", f"Host: {self.header}"] if self.header else [])

    def measure(self, seconds, keeps, path):
        closing = [] if keeps else ["-H", "Connection: close"]
        before = processor_s(self.through)
        wrk = self.command("wrk", "-t1", f"-c{CONNECTIONS}", f"-d{seconds}s", "--latency", *closing)
        said = self.lab.run(self.host, [*wrk, self.url + path])
        if "Non-2xx" in said or "Socket errors" in said:
            print(f"  {self.name}: {said}", file=sys.stderr)
        requests = int(re.search(r"(\d+) requests in", said)[1])
        unit = {"us": 1e-3, "ms": 1, "s": 1e3}
        value, name = re.search(r"99%\s+([\d.]+)(us|ms|s)", said).groups()
        self.rates.append(float(re.search(r"Requests/sec:\s+([\d.]+)", said)[1]))
        self.latencies.append(float(value) * unit[name])
        if self.through:
            self.costs.append((processor_s(self.through) - before) / requests * 1e6)


def proxies(lab, folder, server, workers):
    """Starts haproxy and nginx on h2, before the server at that address, with as many threads or processes as the ingress has."""
    values = {"server": server, "workers": workers}
    (folder / "haproxy.cfg").write_text(HAPROXY % values)
    (folder / "proxy.conf").write_text(NGINX % values)
    haproxy = [lab.spawn("h2", "haproxy.log", ["haproxy", "-db", "-f", folder / "haproxy.cfg"])]
    lab.spawn("h2", "nginx.log", ["/usr/sbin/nginx", "-c", folder / "proxy.conf"])
    for port in (9001, 9002):
        until_serves(lab, f"http://10.77.0.2:{port}/")
    nginx = [pid for pid, arguments in lab.processes("h2").items() if arguments[0].startswith("nginx:")]
    kinds = [
        ("haproxy, same headers", 9003, haproxy),
        ("nginx, same headers", 9004, nginx),
        ("haproxy, bare", 9001, haproxy),
        ("nginx, bare", 9002, nginx),
    ]
    return [Way(name, lab, "h1", f"http://10.77.0.2:{port}/", through=pids, header=HOST) for name, port, pids in kinds]


def until_serves(lab, url):
    until(url, lambda: lab.run("h1", ["curl", "-sf", "-H", f"Host: {HOST}", url], check=False), pause_s=0.05)


def compare(title, ways, effort, keeps, path=""):
    """Asks by all ways, with `effort`: rounds, seconds of each, ways at a time. The first way is the straight one."""
    rounds, seconds, at_a_time = effort
    for way in ways:
        way.rates, way.latencies, way.costs = [], [], []
    for number in range(rounds):
        log(f"{title}, round {number + 1} of {rounds}")
        with ThreadPoolExecutor(at_a_time) as threads:
            list(threads.map(lambda way: way.measure(seconds, keeps, path), ways))
    table(f"{title}, {CONNECTIONS} at a time", ways)


def table(title, ways):
    base = statistics.median(ways[0].rates)
    print(f"\n| {title} | requests/s | of straight | p99, ms | proxy, µs of processor per request |\n|---|---|---|---|---|")
    for way in ways:
        rate = statistics.median(way.rates)
        cost = f"{statistics.median(way.costs):.0f}" if way.costs else "–"
        spread = f"{min(way.rates):.0f}–{max(way.rates):.0f}"
        print(f"| {way.name} | {rate:.0f} ({spread}) | {rate / base:.2f} | {statistics.median(way.latencies):.2f} | {cost} |")
