"""NATS is healthy only once it has reached its peers, and tells clients the addresses of its interfaces. The keys are in a replicated stream."""

import asyncio

import nats

SERVERS = ["nats1", "nats2", "nats3"]


def ask(server, request):
    async def session():
        async with await nats.connect(server, allow_reconnect=False, max_reconnect_attempts=1) as connection:
            return await request(connection)

    return asyncio.run(session())


async def announced(connection):
    return [server.netloc for server in connection.discovered_servers]


async def messages(connection):
    stream = connection.jetstream()
    state = (await stream.stream_info("keys")).state
    return [(await stream.get_msg("keys", number)).data.decode() for number in range(1, state.last_seq + 1)]


def create():
    ask(SERVERS[0], lambda connection: connection.jetstream().add_stream(name="keys", subjects=["keys"], num_replicas=3))


def members():
    addresses = ask(SERVERS[0], announced)
    assert len(addresses) == len(SERVERS), addresses
    for address in addresses:
        cluster = ask(address, lambda connection: connection.jetstream().stream_info("keys")).cluster
        assert cluster.leader and [replica.current for replica in cluster.replicas] == [True, True], cluster


def write(key):
    ask(SERVERS[0], lambda connection: connection.jetstream().publish("keys", key.encode()))


def read():
    return [ask(server, messages) for server in SERVERS]
