"""nginx resolves its upstream at run time, through the address of Docker's DNS server."""

import json

from client import run


def curl(*arguments):
    return run("curl", "--fail", "--silent", "--show-error", "--max-time", "10", *arguments)


def members():
    curl("http://proxy/")


def write(key):
    curl("--request", "PUT", "--data", "1", f"http://proxy/{key}")


def read():
    return [[file["name"] for file in json.loads(curl("http://proxy/"))]]
