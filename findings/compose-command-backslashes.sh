#!/usr/bin/env bash
# docker-compose 5.5.1 splits a `command` string "like a shell", but a backslash at the end of a line does not join the lines: the line
# break becomes an argument. Inside double quotes, the backslash of `\.` is removed, which a shell keeps.
#
# Output seen:
#   compose: ["grep", "\n", "a.b"]
#   shell: ["grep", "a\\.b"]
#
# Needs micromamba, conda-forge and python3.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create -q -y -p "$work/package" -c conda-forge docker-compose=5.5.1 >/dev/null

cat >compose.yaml <<'YAML'
services:
  app:
    image: app
    command: |
      grep \
        "a\.b"
YAML
compose=$(package/bin/docker-compose -p test config --format json |
    python3 -c 'import json, sys; print(json.dumps(json.load(sys.stdin)["services"]["app"]["command"]))')
shell=$(python3 -c 'import json, sys; print(json.dumps(sys.argv[1:]))' grep \
    "a\.b")
printf 'compose: %s\nshell: %s\n' "$compose" "$shell"
[[ $compose == '["grep", "\n", "a.b"]' && $shell == '["grep", "a\\.b"]' ]]
