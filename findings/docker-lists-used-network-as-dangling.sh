#!/usr/bin/env bash
# `docker network ls --filter dangling=true` should list only networks without containers. Docker Engine also lists one on which a
# container runs, and `dangling=false` omits it. The filter counts the containers of a network, which a list does not load. Seen with
# Docker Engine 20.10 and 28.5.2.
#
# Output seen:
#   containers: 1
#   dangling=true: used
#   dangling=false: none listed
#
# Needs root, Docker Engine (dockerd and docker), and a static /bin/busybox.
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
docker network create used >/dev/null
docker run --detach --name member --network used app /busybox sleep 1000 >/dev/null

seen=$(
    docker network inspect --format 'containers: {{len .Containers}}' used
    for value in true false; do
        names=$(docker network ls --filter name=used --filter dangling=$value --format '{{.Name}}')
        echo "dangling=$value: ${names:-none listed}"
    done
)
docker rm --force member >/dev/null
echo "$seen"
[ "$seen" = "$(sed -n 's/^#   //p' "$script")" ]
