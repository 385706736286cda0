#!/usr/bin/env bash
# `build.ssh: [ID=PATH]` is valid, but `docker-compose config` 5.5.1 cannot print it. JSON output fails, and YAML output has the string
# `ID: PATH`, which Compose then refuses to load.
#
# Output seen:
#   json: json: error calling MarshalJSON for type *types.SSHKey: invalid character ':' after top-level value
#   yaml: - 'key: /id'
#   reloaded: invalid ssh key "key: /id"
#
# Needs micromamba and conda-forge.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create -q -y -p "$work/package" -c conda-forge docker-compose=5.5.1 >/dev/null
compose() { package/bin/docker-compose -p test "$@" 2>&1; }

echo 'services: {app: {build: {ssh: [key=/id]}}}' >compose.yaml
compose config >printed.yaml
seen="json: $(compose config --format json || true)
yaml: $(grep -o -- '- .*' printed.yaml)
reloaded: $(compose -f printed.yaml config || true)"
echo "$seen"
[[ $seen == "json: json: error calling MarshalJSON"*"yaml: - 'key: /id'"*"reloaded: invalid ssh key"* ]]
