#!/usr/bin/env bash
# `port` should fail for a port that is not published. If the port is exposed, Docker Compose 5.5.1 prints the zero value of an address
# instead, and succeeds. Seen with Docker Engine 20.10.
#
# Output seen:
#   port 81: invalid IP:0, status 0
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
  app: { image: app, command: [/busybox, sleep, "1000"], stop_grace_period: 0s, expose: [81] }
YAML
compose() { package/bin/docker-compose -f compose.yaml -p test --progress quiet "$@" </dev/null; }

seen=$(
    compose up -d
    address=$(compose port app 81 2>&1) && status=0 || status=$?
    echo "port 81: $address, status $status"
    compose down
)
echo "$seen"
[ "$seen" = "$(sed -n 's/^#   //p' "$script")" ]
