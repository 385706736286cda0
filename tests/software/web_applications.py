"""DokuWiki, Node-RED and Django run behind the ingress, and are used in Chromium. Their files are in `web`."""

import os
import pathlib
import shutil

import cluster as shared
import gantry
import upstream
from lab import Failed, run

INGRESS = "10.77.0.2"
APPLICATIONS = ("dokuwiki", "node-red", "django")


class Cluster(shared.Cluster):
    AGENTS = ("h2",)
    root_file_system = staticmethod(upstream.web_applications)


def create_certificate(cluster, directory):
    chain = directory / "chain.pem"
    key = directory / "key.pem"
    run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=example.com",
         "-addext", "subjectAltName=DNS:*.example.com", "-out", chain, "-keyout", key])
    (directory / "certificate.pem").write_text(chain.read_text() + key.read_text())
    cluster.kubectl("create", "secret", "tls", "certificate", "--cert", chain, "--key", key)


def test(cluster):
    directory = shutil.copytree(pathlib.Path(__file__).with_name("web"), cluster.directory / "web")
    screenshots = pathlib.Path(os.environ.get("GANTRY_SCREENSHOTS") or upstream.DIRECTORY / "screenshots").resolve()
    env = {"NODE_PATH": str(upstream.playwright()), "GANTRY_BIN": gantry.binary(), "GANTRY_CONTEXT": str(cluster.directory / "context")}
    cluster.call("h1", "build", "--tag", "web:1", directory)
    create_certificate(cluster, directory)
    failures = []
    for name in APPLICATIONS:
        try:
            cluster.call("h1", "apply", "--wait", "-f", directory / f"{name}.yaml")
            cluster.client("node", directory / "browser.cjs", name, INGRESS, screenshots, env=env)
        except Failed as error:
            failures.append(f"{name}: {error}")
    assert not failures, "\n".join(failures)
    return f"uploads, WebSockets, compression and maintenance work in Chromium; see {screenshots}"
