"""The Prometheus chart with its stock scrape configuration has no target down, and has the metrics of containers."""

import json
import shutil
import urllib.parse

import upstream
from cluster import wait

# There are no packages of the disabled programs.
VALUES = """\
server: {image: {repository: prometheus, tag: "2"}, global: {scrape_interval: 10s}}
prometheus-node-exporter: {image: {registry: docker.io, repository: node-exporter, tag: "1"}}
configmapReload: {prometheus: {enabled: false}}
alertmanager: {enabled: false}
kube-state-metrics: {enabled: false}
prometheus-pushgateway: {enabled: false}
"""
DEPENDENCIES = ("alertmanager", "kube-state-metrics", "prometheus-node-exporter", "prometheus-pushgateway")
# Targets by job, for one server and three nodes.
TARGETS = {"kubernetes-api-servers": 1, "kubernetes-nodes": 3, "kubernetes-nodes-cadvisor": 3, "kubernetes-service-endpoints": 3, "prometheus": 1}


def test(cluster):
    charts = upstream.repository("prometheus-community/helm-charts") / "charts"
    chart = shutil.copytree(charts / "prometheus", cluster.directory / "chart")
    for name in DEPENDENCIES:
        shutil.copytree(charts / name, chart / "charts" / name)
    cluster.build("prometheus:2", 'COPY --chmod=755 prometheus /usr/local/bin/\nENTRYPOINT ["prometheus"]', [upstream.prometheus()])
    cluster.build("node-exporter:1", 'ENTRYPOINT ["prometheus-node-exporter"]')
    cluster.client("helm", "install", "prometheus", chart, "--values", cluster.write("values.yaml", VALUES), "--wait")

    def api(path):
        return json.loads(cluster.kubectl("get", "--raw", f"/api/v1/namespaces/default/services/prometheus-server:80/proxy/api/v1/{path}"))["data"]

    def scraped_targets():
        targets = api("targets")["activeTargets"]
        return len(targets) >= sum(TARGETS.values()) and all(target["health"] != "unknown" for target in targets) and targets

    targets = wait("all targets were scraped", scraped_targets)
    down = {target["scrapeUrl"]: target["lastError"] for target in targets if target["health"] != "up"}
    assert not down, down
    jobs = [target["labels"]["job"] for target in targets]
    assert {job: jobs.count(job) for job in jobs} == TARGETS, jobs
    query = urllib.parse.quote('container_memory_working_set_bytes{namespace="default",container="prometheus-server"} > 1e6')
    wait("the server's own memory is recorded", lambda: api(f"query?query={query}")["result"])
    return f"{len(targets)} targets are up"
