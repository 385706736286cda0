"""A member of MariaDB Galera binds the address of its own name to receive the state that it has missed."""

from client import run

SERVERS = ["db1", "db2", "db3"]


def query(server, statement):
    return run("mariadb", "--host", server, "--connect-timeout=5", "--batch", "--skip-column-names", "--execute", statement)


def create():
    query(SERVERS[0], "create database if not exists app; create table if not exists app.steps (name varchar(20) primary key)")


def members():
    for server in SERVERS:
        status = dict(line.split("\t") for line in query(server, "show status like 'wsrep%'").splitlines())
        found = [status[f"wsrep_{name}"] for name in ("cluster_size", "cluster_status", "local_state_comment")]
        assert found == ["3", "Primary", "Synced"], (server, found)


def write(key):
    query(SERVERS[-1], f"replace into app.steps values ('{key}')")


def read():
    return [query(server, "select name from app.steps").split() for server in SERVERS]
