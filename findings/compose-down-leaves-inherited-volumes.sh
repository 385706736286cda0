#!/usr/bin/env bash
# `down --volumes` removes the anonymous volume of a container, but Docker Compose 5.5.1 leaves it behind if the container has been
# recreated and has inherited the volume. Seen with Docker Engine 20.10.
#
# Output seen:
#   volumes left after up and down --volumes: 0
#   volumes left after up, up --force-recreate and down --volumes: 1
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
services:
  db: { image: app, command: [/busybox, sleep, "1000"], network_mode: none, stop_grace_period: 0s, volumes: [/anonymous] }
YAML
compose() { package/bin/docker-compose -f compose.yaml -p test --progress quiet "$@" </dev/null; }

seen=$(
    compose up -d
    compose down --volumes
    echo "volumes left after up and down --volumes: $(docker volume ls -q | wc -l)"
    compose up -d
    compose up -d --force-recreate
    compose down --volumes
    echo "volumes left after up, up --force-recreate and down --volumes: $(docker volume ls -q | wc -l)"
)
echo "$seen"
[ "$seen" = "$(sed -n 's/^#   //p' "$script")" ]
