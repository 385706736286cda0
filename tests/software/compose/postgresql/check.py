"""PostgreSQL admits the client and its standby only from their static addresses."""

from client import run


def query(server, statement):
    return run("psql", f"host={server} user=postgres connect_timeout=5", "--no-align", "--tuples-only", "--command", statement)


def create():
    query("primary", "create table if not exists steps (name text primary key)")


def members():
    standbys = query("primary", "select client_addr, state from pg_stat_replication").split()
    assert standbys == ["172.29.0.20|streaming"], standbys


def write(key):
    query("primary", f"insert into steps values ('{key}') on conflict do nothing")


def read():
    return [query(server, "select name from steps").split() for server in ("primary", "standby")]
