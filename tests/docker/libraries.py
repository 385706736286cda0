"""Testcontainers for Python and for Node, with their modules for PostgreSQL.

No distribution packages Ryuk, which removes the containers of a test that was killed. `programs/containers.txt` tests what it needs.
"""

import pathlib

import upstream
from cli import PROGRAMS
from lab import run

NODE_PACKAGES = ["testcontainers@12.0.4", "@testcontainers/postgresql@12.0.4", "@devcontainers/cli@0.91.0"]
WITHOUT_RYUK = {"TESTCONTAINERS_RYUK_DISABLED": "true"}
# What the entrypoint of the official image does.
POSTGRES = """\
#!/bin/sh -e
echo "$POSTGRES_PASSWORD" >/tmp/password
initdb --no-sync --username "$POSTGRES_USER" --pwfile /tmp/password --auth-host scram-sha-256
echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
echo "CREATE DATABASE $POSTGRES_DB" | postgres --single postgres
exec postgres -c listen_addresses='*' -c unix_socket_directories=/tmp
"""


def node_prefix():
    return upstream.conda_environment("nodejs", "nodejs=24")


def node_modules():
    def install(path):
        run(["npm", "install", "--silent", "--ignore-scripts", "--prefix", path, *NODE_PACKAGES], env={"PATH": f"{node_prefix()}/bin:/usr/bin"})

    return upstream.cached("node-packages", install) / "node_modules"


def run_node(engine, *arguments, directory="/"):
    return engine.client("env", "-C", directory, node_prefix() / "bin/node", *arguments, env={"NODE_PATH": str(node_modules()), **WITHOUT_RYUK})


def run_python(engine, *arguments):
    packages = upstream.cached("testcontainers", lambda path: upstream.install_python_packages(path, ["testcontainers==4.15.0"]))
    return engine.client("/usr/bin/python3", *arguments, env={"PYTHONPATH": str(packages), **WITHOUT_RYUK})


def add_postgres(engine):
    """Builds the image `postgres:test` from this machine's PostgreSQL."""
    home = max(pathlib.Path("/usr/lib/postgresql").iterdir())
    files = [*(home / "bin" / name for name in ("initdb", "pg_isready", "postgres", "psql")), home / "lib/dict_snowball.so", home / "lib/plpgsql.so",
             f"/usr/share/postgresql/{home.name}", "/usr/share/zoneinfo/UTC"]
    engine.add_image("postgres:files", files, f"ENV PATH={home}/bin:/bin PGDATA=/data/db")
    engine.write("postgres/entrypoint", POSTGRES).chmod(0o755)
    engine.write("postgres/Dockerfile", 'FROM postgres:files\nCOPY entrypoint /\nRUN echo postgres:x:70:70::/:/bin/sh >>/etc/passwd && '
                 'mkdir /data && chown 70 /data && chmod 1777 /tmp\nVOLUME /data\nUSER postgres\nEXPOSE 5432\nSTOPSIGNAL SIGINT\nCMD ["/entrypoint"]\n')
    engine.docker("build", "--tag", "postgres:test", engine.directory / "postgres")


def python(engine):
    add_postgres(engine)
    run_python(engine, PROGRAMS / "postgres.py")
    engine.assert_empty()
    return "queried PostgreSQL from the host and from a container"


def node(engine):
    add_postgres(engine)
    run_node(engine, PROGRAMS / "postgres.cjs")
    engine.assert_empty()
    return "queried PostgreSQL from the host and from a container"
