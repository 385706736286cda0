"""RabbitMQ's nodes find each other by their host names, also while they wait for each other to boot. The keys are in a quorum queue."""

import json

import pika
from client import run

SERVERS = ["rabbit1", "rabbit2", "rabbit3"]


def connect(server):
    return pika.BlockingConnection(pika.ConnectionParameters(server))


def members():
    # This fails sooner than rabbitmqctl, which takes seconds of CPU time to start.
    for server in SERVERS:
        connect(server).close()
    status = json.loads(run("rabbitmqctl", "--node", "rabbit@rabbit1", "cluster_status", "--formatter", "json"))
    assert len(status["running_nodes"]) == len(SERVERS) and not status["partitions"], (status["running_nodes"], status["partitions"])


def write(key):
    with connect(SERVERS[0]) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("keys", durable=True, arguments={"x-queue-type": "quorum"})
        channel.basic_publish("", "keys", key, mandatory=True)


def peek(server):
    """Returns the messages without acknowledging them, so they return to the queue."""
    with connect(server) as connection:
        channel = connection.channel()
        return [body.decode() for body in iter(lambda: channel.basic_get("keys")[2], None)]


def read():
    return [peek(server) for server in SERVERS]
