#!/usr/bin/env bash
# Different filters of `docker ps` should narrow each other. With a `name` filter that excludes the container named by `since` or `before`,
# `since` lists the containers that are older than it, and `before` lists none. Seen with Docker Engine 20.10 and 28.5.
#
# Output seen:
#   since=new:
#   since=new name=old: old
#   before=new: old
#   before=new name=old:
#
# Needs root, Docker Engine (dockerd and docker) and a static /bin/busybox.
set -euo pipefail
[ -n "${IS_ISOLATED:-}" ] || IS_ISOLATED=1 exec unshare --mount --net "$0"
script=$(realpath "$0")
work=$(mktemp -d)
trap 'kill $(jobs -p); wait; umount -q "$work/data" || true; rm -rf "$work"' EXIT
cd "$work"

export DOCKER_HOST=unix://$work/sock
dockerd --bridge=none --iptables=false --data-root="$work/data" --exec-root="$work/exec" --pidfile="$work/pid" \
    --host="$DOCKER_HOST" >log 2>&1 &
for _ in $(seq 120); do docker version >/dev/null 2>&1 && break || sleep 0.5; done
tar -C /bin -ch busybox | docker import - app >/dev/null
for name in old new; do docker create --name "$name" app /busybox >/dev/null; done

list() { docker ps --all --format '{{.Names}}' "${@/#/--filter=}" | xargs echo "$*:"; }

seen=$(
    list since=new
    list since=new name=old
    list before=new
    list before=new name=old
)
echo "$seen"
[ "$seen" = "$(sed -n 's/^#   //p' "$script")" ]
