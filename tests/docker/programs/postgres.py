"""A test as users of Testcontainers for Python write it."""

import subprocess

from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network
from testcontainers.core.wait_strategies import LogMessageWaitStrategy
from testcontainers.postgres import PostgresContainer

with Network() as network, PostgresContainer("postgres:test", driver=None).with_network(network).with_network_aliases("db") as postgres:
    subprocess.run(["psql", postgres.get_connection_url(), "-c", "CREATE TABLE t AS SELECT 42"], check=True)
    client = DockerContainer("postgres:test").with_network(network).with_command(["sh", "-c", "echo ready; sleep 1000"])
    with client.waiting_for(LogMessageWaitStrategy("ready")):
        result = client.exec(["psql", "postgresql://test:test@db/test", "-Atc", "SELECT * FROM t"])
        assert (result.exit_code, result.output) == (0, b"42\n"), result
