// A test as users of Testcontainers for Node write it.
const assert = require("node:assert");
const { execFileSync } = require("node:child_process");
const { PostgreSqlContainer } = require("@testcontainers/postgresql");
const { GenericContainer, Network, Wait } = require("testcontainers");

async function main() {
  const network = await new Network().start();
  const postgres = await new PostgreSqlContainer("postgres:test").withNetwork(network).withNetworkAliases("db").start();
  execFileSync("psql", [postgres.getConnectionUri(), "-c", "CREATE TABLE t AS SELECT 42"]);

  const client = await new GenericContainer("postgres:test")
    .withNetwork(network)
    .withCopyContentToContainer([{ content: "SELECT * FROM t", target: "/queries/query.sql" }])
    .withCommand(["sh", "-c", "echo ready; sleep 1000"])
    .withWaitStrategy(Wait.forLogMessage("ready"))
    .start();
  const result = await client.exec(["psql", "postgresql://test:test@db/test", "-Atf", "/queries/query.sql"]);
  assert.deepStrictEqual([result.exitCode, result.stdout], [0, "42\n"]);

  await client.stop();
  await postgres.stop();
  await network.stop();
}

main();
