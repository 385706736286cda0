#!/usr/bin/env bash
# With `restapi.allowlist_include_members`, Patroni 4.1.6 lets the members use its unsafe endpoints. If `restapi.allowlist` is set too,
# it denies them `POST /failsafe`, and only that. `failsafe_mode` then has no effect: the primary demotes itself when the store is slow.
#
# Output seen:
#   /reload: 202
#   /failsafe: 403
#
# Needs python3 with pip, and curl. Uses the ports 18008 and 12222 of the loopback address.
set -euo pipefail
work=$(mktemp -d)
trap '[ -z "${pid:-}" ] || { kill "$pid"; wait "$pid" || true; }; rm -rf "$work"' EXIT
cd "$work"
python3 -m pip install -q --target package 'patroni[raft,psycopg2-binary]==4.1.6' 2>/dev/null

# With `nofailover`, the member waits for a leader, and needs no PostgreSQL.
cat >patroni.yml <<'YAML'
scope: test
name: member
tags: {nofailover: true}
raft: {self_addr: "127.0.0.1:12222", data_dir: raft}
restapi: {listen: "127.0.0.1:18008", connect_address: "127.0.0.1:18008", allowlist: [127.0.0.2], allowlist_include_members: true}
postgresql: {listen: "127.0.0.1:15432", data_dir: data, authentication: {replication: {username: replicator}}}
bootstrap: {dcs: {failsafe_mode: true}}
YAML
PYTHONPATH=package python3 -m patroni patroni.yml >log 2>&1 &
pid=$!

post() { curl -s --noproxy '*' -o /dev/null -w '%{http_code}' -d '{}' "http://127.0.0.1:18008$1" || true; }
for _ in {1..60}; do
    reload=$(post /reload)
    [ "$reload" != 202 ] || break
    sleep 1
done
failsafe=$(post /failsafe)
printf '/reload: %s\n/failsafe: %s\n' "$reload" "$failsafe"
[[ $reload == 202 && $failsafe == 403 ]]
