#!/usr/bin/env bash
# The Compose schema allows any number for `mem_limit`, but docker-compose 5.5.1 drops a floating-point one without a warning, so the
# container has no memory limit. The same text in quotes works.
#
# Output seen:
#   1.5e9: no limit
#   '1.5e9': mem_limit: "1500000000"
#
# Needs micromamba and conda-forge.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create -q -y -p "$work/package" -c conda-forge docker-compose=5.5.1 >/dev/null

limit() {
    echo "services: {app: {image: app, mem_limit: $1}}" >compose.yaml
    package/bin/docker-compose -p test config >printed 2>&1
    echo "$1: $(grep -o 'mem_limit.*' printed || echo 'no limit')"
}
seen=$(limit 1.5e9 && limit "'1.5e9'")
echo "$seen"
[[ $seen == "1.5e9: no limit"*"'1.5e9': mem_limit: \"1500000000\"" ]]
