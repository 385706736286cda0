"""JupyterHub's chart starts a user's server through its own kube-scheduler, and the server's files outlive it."""

import json
import pathlib
import shutil

import upstream
from cluster import wait

TOKEN = "token-for-this-test"
# Apart from the images, this only adds a token for the hub's API. The proxy is the Python port, for which an empty address is the loopback.
VALUES = f"""\
hub:
  image: {{name: hub, tag: "1"}}
  services: {{test: {{admin: true, apiToken: {TOKEN}}}}}
proxy: {{chp: {{image: {{name: hub, tag: "1"}}, command: [configurable-http-proxy], extraCommandLineFlags: [--api-ip=0.0.0.0]}}}}
singleuser: {{image: {{name: user, tag: "1"}}, networkTools: {{image: {{name: tools, tag: "1"}}}}}}
scheduling: {{userScheduler: {{image: {{name: scheduler, tag: v1.34.3}}}}, userPlaceholder: {{image: {{name: tools, tag: "1"}}}}}}
prePuller: {{hook: {{image: {{name: tools, tag: "1"}}}}, pause: {{image: {{name: tools, tag: "1"}}}}}}
"""
IMAGES = {
    "hub:1": 'WORKDIR /srv/jupyterhub\nRUN chown jovyan .\nENTRYPOINT ["tini", "--"]',
    "user:1": "USER jovyan\nWORKDIR /home/jovyan",
    # The chart's program that waits for images has no package.
    "tools:1": 'RUN cp /usr/bin/true /image-awaiter\nCMD ["tini", "sleep", "infinity"]',
}


def test(cluster):
    for name, instructions in IMAGES.items():
        cluster.build(name, instructions)
    cluster.build("scheduler:v1.34.3", "COPY --chmod=755 kube-scheduler /usr/local/bin/", [pathlib.Path(shutil.which("kube-scheduler"))])
    chart = upstream.repository("jupyterhub/zero-to-jupyterhub-k8s") / "jupyterhub"
    cluster.client("helm", "install", "hub", chart, "--namespace", "hub", "--create-namespace", "--values", cluster.write("values.yaml", VALUES), "--wait")
    # The hub gives each user's pod a privileged init container, which a service account may not do by default.
    cluster.kubectl("label", "namespace", "hub", "pod-security.kubernetes.io/enforce=privileged", "--overwrite")
    port = cluster.get("service", "proxy-public", "--namespace", "hub")["spec"]["ports"][0]["nodePort"]

    def request(method, path, body=None):
        data = ["--json", json.dumps(body)] if body else []
        response = cluster.client("curl", "-sS", "--fail-with-body", "-X", method, "-H", f"Authorization: token {TOKEN}", *data, f"http://10.77.0.2:{port}{path}")
        return json.loads(response or "null")

    def servers():
        return request("GET", "/hub/api/users/ada")["servers"]

    def start_server():
        request("POST", "/hub/api/users/ada/server")
        wait("the user's server is ready", lambda: servers()[""]["ready"])

    request("POST", "/hub/api/users/ada")
    start_server()
    request("PUT", "/user/ada/api/contents/notes.txt", {"type": "file", "format": "text", "content": "kept"})
    request("DELETE", "/hub/api/users/ada/server")
    wait("the user's server has stopped", lambda: not servers())
    start_server()
    assert request("GET", "/user/ada/api/contents/notes.txt")["content"] == "kept"
    return "a user's file survived the restart of their server"
