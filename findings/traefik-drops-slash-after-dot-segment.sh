#!/usr/bin/env bash
# Traefik 3.7.1 forwards a path that ends in a dot segment without its final slash. RFC 3986, 5.2.4 resolves both `/a/.` and `/a/b/..`
# to `/a/`, which is another resource than `/a`.
#
# Output seen:
#   /a/ /a /a
#
# Needs micromamba, conda-forge, curl and python3. TRAEFIK selects an installed binary.
set -euo pipefail
work=$(mktemp -d)
trap 'kill $(jobs -p); rm -rf "$work"' EXIT
cd "$work"
[[ -n ${TRAEFIK:-} ]] || micromamba create -q -y -p "$work/package" -c conda-forge traefik=3.7.1 >/dev/null

cat >routes.yaml <<'YAML'
http:
  routers: { all: { rule: "PathPrefix(`/`)", service: files } }
  services: { files: { loadBalancer: { servers: [{ url: "http://127.0.0.1:21001" }] } } }
YAML
python3 -m http.server -b 127.0.0.1 21001 >/dev/null 2>requests.log &
"${TRAEFIK:-package/bin/traefik}" --global.checknewversion=false --entrypoints.web.address=127.0.0.1:21000 \
    --providers.file.filename=routes.yaml >/dev/null &
get() { curl -s --noproxy '*' --path-as-is -o response "$@"; }
get -f --retry 20 --retry-delay 1 --retry-all-errors http://127.0.0.1:21000/
for path in /a/ /a/. /a/b/..; do get "http://127.0.0.1:21000$path"; done
seen=$(grep -oP 'GET \K/a\S*' requests.log | xargs)
echo "$seen"
[[ $seen == '/a/ /a /a' ]]
