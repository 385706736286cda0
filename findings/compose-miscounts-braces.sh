#!/usr/bin/env bash
# docker-compose 5.5.1 miscounts `{{` and `{}` inside the default of a variable. If the variable is set, a Go template as the default
# adds a brace to the value, and an empty JSON object as the default drops the text up to the last brace of the line.
#
# Output seen:
#   template: v}
#   object: v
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
    environment:
      template: ${V:-{{.Name}}}
      object: ${V:-{}} and ${V}
YAML
value() {
    V=v package/bin/docker-compose -p test config --format json |
        python3 -c 'import json, sys; print(json.load(sys.stdin)["services"]["app"]["environment"][sys.argv[1]])' "$1"
}
template=$(value template)
object=$(value object)
printf 'template: %s\nobject: %s\n' "$template" "$object"
[[ $template == 'v}' && $object == v ]]
