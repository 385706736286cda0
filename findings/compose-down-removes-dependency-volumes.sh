#!/usr/bin/env bash
# Docker Compose 5.5.1 discards the data of a service that the command does not name, in two ways:
# - `down --volumes web` also removes the named volume of `db`, on which `web` depends, if `db` has no container.
# - `run web` recreates `db` if its definition has changed, and gives it a new anonymous volume. `up web` passes the old one on.
#
# Output seen:
#   anonymous volume after up: same
#   anonymous volume after run: new
#   named volumes after down db: test_data
#   named volumes after down --volumes web: none
#
# Needs root, Docker Engine (dockerd and docker), a static /bin/busybox, micromamba and conda-forge.
set -euo pipefail
[ -n "${IS_ISOLATED:-}" ] || IS_ISOLATED=1 exec unshare --mount --net "$0"
script=$(realpath "$0")
work=$(mktemp -d)
trap 'kill $(jobs -p); wait; umount -q "$work/data" || true; rm -rf "$work"' EXIT
cd "$work"
nsenter --net=/proc/$PPID/ns/net micromamba create -q -y -p "$work/package" -c conda-forge docker-compose=5.5.1 >/dev/null

export DOCKER_HOST=unix://$work/sock
dockerd --bridge=none --iptables=false --data-root="$work/data" --exec-root="$work/exec" --pidfile="$work/pid" \
    --host="$DOCKER_HOST" >log 2>&1 &
for _ in $(seq 120); do docker version >/dev/null 2>&1 && break || sleep 0.5; done
tar -C /bin -ch busybox | docker import - app >/dev/null

cat >compose.yaml <<'YAML'
x-base: &base { image: app, command: [/busybox, sleep, "1000"], network_mode: none, stop_grace_period: 0s }
services:
  db: { <<: *base, volumes: ["data:/data", /anonymous], environment: [VERSION] }
  web: { <<: *base, depends_on: [db] }
volumes: { data: {} }
YAML
compose() { package/bin/docker-compose -f compose.yaml -p test --progress quiet "$@" </dev/null; }
anonymous() { docker inspect -f '{{range .Mounts}}{{if eq .Destination "/anonymous"}}{{.Name}}{{end}}{{end}}' test-db-1; }
compared() { [ "$(anonymous)" = "$first" ] && echo same || echo new; }
named() { docker volume ls -q | grep ^test_ || echo none; }

VERSION=1 compose up -d
first=$(anonymous)
seen=$(
    VERSION=2 compose up -d web
    echo "anonymous volume after up: $(compared)"
    VERSION=3 compose run --rm -T web /busybox true
    echo "anonymous volume after run: $(compared)"
    compose down db
    echo "named volumes after down db: $(named)"
    compose down --volumes web
    echo "named volumes after down --volumes web: $(named)"
)
echo "$seen"
[ "$seen" = "$(sed -n 's/^#   //p' "$script")" ]
