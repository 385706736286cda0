"""Starts the three proxies with the same sites, whose hosts are SITE.CLASS.test. The client and the backends are on a fourth host."""

import json
import pathlib
import shutil

import clusters
from lab import CACHE, run

GANTRY = "10.77.0.1"
ORACLES = {"nginx": "10.77.0.2", "traefik": "10.77.0.3"}
BACKEND_ADDRESS = "10.77.0.4"
BACKENDS = {"web": 8001, "api": 8002}
SERVICES = {**BACKENDS, "closed": 8003}
PATHS = {"/": "web", "/api": "api", "/closed": "closed"}


class Cluster(clusters.Gantry):
    AGENTS = ("h1",)


def start(lab, directory):
    names = ",".join(f"DNS:secure.{oracle}.test" for oracle in ORACLES)
    run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=test",
         "-addext", f"subjectAltName={names}", "-keyout", directory / "tls.key", "-out", directory / "tls.crt"])
    shutil.copy(pathlib.Path(__file__).with_name("nginx.conf"), directory)
    lab.spawn("h2", "nginx.log", ["nginx", "-p", directory, "-c", "nginx.conf"])
    start_traefik(lab, directory)
    start_gantry(lab, directory)


def start_traefik(lab, directory):
    """Traefik has its defaults, and TLS on the second entry point, as its Helm chart configures."""
    routers = {name: {"rule": f"Host(`plain.traefik.test`) && PathPrefix(`{path}`)", "service": name} for path, name in PATHS.items()}
    routers["secure"] = {"rule": "Host(`secure.traefik.test`)", "service": "web"}
    services = {name: {"loadBalancer": {"servers": [{"url": f"http://{BACKEND_ADDRESS}:{port}"}]}} for name, port in SERVICES.items()}
    tls = {"certificates": [{"certFile": f"{directory}/tls.crt", "keyFile": f"{directory}/tls.key"}]}
    (directory / "routes.yaml").write_text(json.dumps({"http": {"routers": routers, "services": services}, "tls": tls}))
    lab.spawn("h3", "traefik.log", [
        CACHE / "traefik/bin/traefik", "--global.checknewversion=false", f"--providers.file.filename={directory}/routes.yaml",
        "--entrypoints.web.address=:80", "--entrypoints.websecure.address=:443", "--entrypoints.websecure.http.tls=true"])


def manifest(kind, name, **fields):
    return {"apiVersion": "networking.k8s.io/v1" if kind == "Ingress" else "v1", "kind": kind, "metadata": {"name": name}, **fields}


def ingress(site, oracle, paths, path_type="Prefix", **spec):
    entries = [{"path": path, "pathType": path_type, "backend": {"service": {"name": name, "port": {"number": 80}}}}
               for path, name in paths.items()]
    rule = {"host": f"{site}.{oracle}.test", "http": {"paths": entries}}
    return manifest("Ingress", f"{site}-{oracle}", spec={"ingressClassName": oracle, "rules": [rule], **spec})


def manifests(directory):
    yield manifest("Secret", "tls", type="kubernetes.io/tls", stringData={name: (directory / name).read_text() for name in ("tls.crt", "tls.key")})
    for name, port in SERVICES.items():
        yield manifest("Service", name, spec={"ports": [{"port": 80, "targetPort": port}]})
        yield manifest("Endpoints", name, subsets=[{"addresses": [{"ip": BACKEND_ADDRESS}], "ports": [{"port": port}]}])
    rewrite = ingress("rewrite", "nginx", {"/app(/|$)(.*)": "web"}, "ImplementationSpecific")
    rewrite["metadata"]["annotations"] = {"nginx.ingress.kubernetes.io/rewrite-target": "/$2"}
    yield rewrite
    for oracle in ORACLES:
        yield ingress("plain", oracle, PATHS)
        yield ingress("secure", oracle, {"/": "web"}, tls=[{"hosts": [f"secure.{oracle}.test"], "secretName": "tls"}])


def start_gantry(lab, directory):
    cluster = Cluster(lab, directory)
    cluster.start()
    file = directory / "manifests.yaml"
    file.write_text("\n---\n".join(map(json.dumps, manifests(directory))))
    cluster.call("h1", "apply", "-f", file)
