"""etcd accepts a peer only if its source address belongs to a name in its certificate."""

from client import run

ENDPOINTS = [f"http://etcd{number}:2379" for number in (1, 2, 3)]


def etcdctl(endpoint, *arguments):
    return run("etcdctl", "--endpoints", endpoint, *arguments)


def members():
    etcdctl(",".join(ENDPOINTS), "endpoint", "health")


def write(key):
    etcdctl(ENDPOINTS[0], "put", key, "1")


def read():
    return [etcdctl(endpoint, "get", "--prefix", "--keys-only", "").split() for endpoint in ENDPOINTS]
