#!/usr/bin/env bash
# The keys of `labels`, `annotations` and `environment` are chosen by the user. Docker Compose 5.5.1 takes one that starts with `x-` for
# an extension, and replaces it with a key named `#extensions`, whose value is a Go map printed as text. The list form keeps the key.
#
# Output seen:
#   x-team: shop
#   '#extensions': map[x-team:shop]
#
# Needs micromamba and conda-forge.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create -q -y -p "$work/package" -c conda-forge docker-compose=5.5.1 >/dev/null

cat >compose.yaml <<YAML
services:
  list: { image: app, labels: [x-team=shop] }
  mapping: { image: app, labels: { x-team: shop } }
YAML
seen=$(package/bin/docker-compose -p test config | sed -n '/x-team/s/^ *//p')
echo "$seen"
[ "$seen" = $'x-team: shop\n\'#extensions\': map[x-team:shop]' ]
