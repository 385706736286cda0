"""Connects to the cluster named by GANTRY_SERVER and GANTRY_CA, with the bearer token GANTRY_ACCESS_TOKEN."""

import os
import sys
from pathlib import Path

import grpc

TIMEOUT_SECONDS = 60


def connect():
    tls = grpc.ssl_channel_credentials(Path(os.environ["GANTRY_CA"]).read_bytes())
    token = grpc.access_token_call_credentials(os.environ["GANTRY_ACCESS_TOKEN"])
    # Every server's certificate has this name.
    options = [("grpc.ssl_target_name_override", "server.gantry")]
    return grpc.secure_channel(os.environ["GANTRY_SERVER"], grpc.composite_channel_credentials(tls, token), options)


def main(example, usage):
    """Calls `example` with a channel and the two arguments of the command line."""
    if len(sys.argv) != 3:
        sys.exit(usage)
    try:
        with connect() as channel:
            example(channel, *sys.argv[1:])
    except grpc.RpcError as error:
        sys.exit(f"{error.code().name}: {error.details()}")
