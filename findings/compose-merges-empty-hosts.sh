#!/usr/bin/env bash
# `extra_hosts: {}` is valid in one file. If an override file has it too, Docker Compose 5.5.1 refuses the merged project and reports
# that the value is not a mapping.
#
# Output seen:
#   services.web.extra_hosts must be a mapping
#
# Needs micromamba and conda-forge.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create -q -y -p "$work/package" -c conda-forge docker-compose=5.5.1 >/dev/null

echo 'services: { web: { image: app, extra_hosts: {} } }' | tee one.yaml >two.yaml
package/bin/docker-compose -p test -f one.yaml config -q
seen=$(package/bin/docker-compose -p test -f one.yaml -f two.yaml config -q 2>&1 | sed 's/.*: //' || true)
echo "$seen"
[ "$seen" = 'services.web.extra_hosts must be a mapping' ]
