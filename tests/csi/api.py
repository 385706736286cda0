"""A minimal client of the Kubernetes API."""

import base64
import functools
import json
import ssl
import tempfile
import urllib.request

import yaml


@functools.cache
def connection(kubeconfig):
    """Returns the server's URL and an opener for the text of a kubeconfig with a client certificate."""
    config = yaml.safe_load(kubeconfig)
    settings = {**config["clusters"][0]["cluster"], **config["users"][0]["user"]}
    context = ssl.create_default_context(cadata=pem(settings, "certificate-authority"))
    with tempfile.NamedTemporaryFile("w") as file:
        print(pem(settings, "client-certificate"), pem(settings, "client-key"), sep="\n", file=file, flush=True)
        context.load_cert_chain(file.name)
    return settings["server"], urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))


def pem(settings, key):
    if key not in settings:
        return base64.b64decode(settings[f"{key}-data"]).decode()
    with open(settings[key]) as file:
        return file.read()


class Api:
    """Reads the kubeconfig for each request, because a test replaces it when it restores the cluster."""

    def __init__(self, kubeconfig):
        self.kubeconfig = kubeconfig

    def open(self, method, path, body=None):
        server, opener = connection(self.kubeconfig.read_text())
        headers = {"Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json"}
        return opener.open(urllib.request.Request(server + path, body and json.dumps(body).encode(), headers, method=method), timeout=20)

    def send(self, method, path, body=None):
        with self.open(method, path, body) as response:
            return json.load(response)

    def get(self, path):
        return self.send("GET", path)

    def patch(self, path, **fields):
        return self.send("PATCH", path, fields)
