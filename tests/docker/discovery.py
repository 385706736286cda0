"""Prometheus and Traefik find containers, and the tasks of Swarm services."""

import json

import upstream
from engines import ADDRESS, HOST, SOCKET
from lab import CACHE, until

# Serves its host name at /, and one metric.
SERVER = ["sh", "-c", "cd /tmp; hostname >index.html; echo 'answer 42' >metrics; exec httpd -f -p 8000"]
MOUNT = "/var/run/docker.sock:/var/run/docker.sock:ro"


def scrape_config(discovery, settings, keep, label):
    """Returns a configuration that scrapes the targets whose labels match `keep`, and copies `label` to `name`."""
    rules = [{"source_labels": [source], "regex": value, "action": "keep"} for source, value in keep.items()]
    rules.append({"source_labels": [label], "target_label": "name"})
    job = {"job_name": "test", discovery: [{**settings, "refresh_interval": "1s", "port": 8000}], "relabel_configs": rules}
    return json.dumps({"global": {"scrape_interval": "1s"}, "scrape_configs": [job]})


def fetch(engine, port, path):
    return engine.client("curl", "--silent", "--fail", "--max-time", "2", f"{ADDRESS}:{port}{path}", check=False)


def until_scraped(engine, names):
    def scraped():
        targets = json.loads(fetch(engine, 9090, "/api/v1/targets") or "{}").get("data", {}).get("activeTargets", [])
        return sorted((target["labels"].get("name"), target["health"]) for target in targets) == [(name, "up") for name in names]

    until(f"Prometheus scrapes {names}", scraped, pause_s=0.5, deadline_s=90)


def containers(engine):
    config = scrape_config("docker_sd_configs", {"host": f"unix://{SOCKET}"}, {"__meta_docker_container_label_scrape": "yes"}, "__meta_docker_container_name")
    engine.docker("network", "create", "back")
    engine.docker("run", "--detach", "--name=first", "--label=scrape=yes", "--expose=8000", "busybox", *SERVER)
    engine.docker("run", "--detach", "--name=second", "--label=scrape=yes", "--network=back", "busybox", *SERVER)
    engine.docker("run", "--detach", "--name=third", "busybox", *SERVER)
    options = [f"--config.file={engine.write('prometheus.yaml', config)}", f"--storage.tsdb.path={engine.directory}/data"]
    engine.lab.spawn(HOST, "prometheus.log", ["env", "no_proxy=*", upstream.prometheus(), *options])
    until_scraped(engine, ["/first", "/second"])
    engine.docker("rm", "--force", "first")
    until_scraped(engine, ["/second"])
    return "followed the containers of two networks"


def stack(engine, replicas):
    """Returns a stack file. It avoids virtual IPs and the routing mesh, for which Swarm needs IPVS."""
    keep = {"__meta_dockerswarm_service_label_scrape": "yes", "__meta_dockerswarm_task_desired_state": "running"}
    config = scrape_config("dockerswarm_sd_configs", {"host": "unix:///var/run/docker.sock", "role": "tasks"}, keep, "__meta_dockerswarm_task_slot")
    labels = {"scrape": "yes", "traefik.enable": "true", "traefik.http.routers.web.rule": "PathPrefix(`/`)",
              "traefik.http.services.web.loadbalancer.server.port": "8000"}

    def consumer(port, *command):
        return {"image": "consumers", "command": list(map(str, command)), "volumes": [MOUNT], "deploy": {"endpoint_mode": "dnsrr"},
                "ports": [{"target": port, "published": port, "mode": "host"}]}

    services = {
        "web": {"image": "busybox", "command": SERVER, "stop_signal": "SIGKILL", "hostname": "web-{{.Task.Slot}}",
                "deploy": {"replicas": replicas, "endpoint_mode": "dnsrr", "labels": labels}},
        "traefik": consumer(8080, CACHE / "traefik/bin/traefik", "--entrypoints.web.address=:8080", "--providers.swarm.exposedByDefault=false",
                            "--providers.swarm.refreshSeconds=1"),
        "prometheus": {**consumer(9090, upstream.prometheus(), "--config.file=/prometheus.yaml", "--storage.tsdb.path=/tmp/data"),
                       "configs": [{"source": "prometheus", "target": "/prometheus.yaml"}]},
    }
    configs = {"prometheus": {"file": str(engine.write("prometheus.yaml", config))}}
    return engine.write("stack.yaml", json.dumps({"services": services, "configs": configs}))


def services(engine):
    engine.add_image("consumers", [CACHE / "traefik/bin/traefik", upstream.prometheus()])
    for replicas in (2, 3):
        slots = [str(slot + 1) for slot in range(replicas)]
        engine.deploy("site", stack(engine, replicas))
        until(f"Traefik routes to {replicas} replicas", lambda: {fetch(engine, 8080, "/") for _ in range(12)} == {f"web-{slot}\n" for slot in slots},
              pause_s=0.5, deadline_s=90)
        until_scraped(engine, slots)
    return "Traefik and Prometheus followed a service from 2 to 3 replicas"
