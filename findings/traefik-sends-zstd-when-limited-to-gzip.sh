#!/usr/bin/env bash
# `encodings` lists the encodings that Traefik's `compress` middleware may use. With `encodings: [gzip]`, Traefik 3.7.1 still answers
# with zstd if the client accepts both, as browsers do.
#
# Output seen:
#   gzip -> gzip
#   gzip, zstd -> zstd
#
# Needs curl, and micromamba unless TRAEFIK names the program.
set -euo pipefail
work=$(mktemp -d)
trap 'kill "${proxy:-}" 2>/dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
if [ -z "${TRAEFIK:-}" ]; then
  micromamba create --quiet --yes --prefix "$work/env" --channel conda-forge traefik=3.7.1 >/dev/null
  TRAEFIK=$work/env/bin/traefik
fi

cat >dynamic.yml <<'YAML'
http:
  routers:
    api: { rule: "PathPrefix(`/`)", service: api@internal, middlewares: [only-gzip] }
  middlewares:
    only-gzip: { compress: { encodings: [gzip], minResponseBodyBytes: 1 } }
YAML
address=127.0.0.1:${PORT:-27080}
"$TRAEFIK" --global.checknewversion=false --api --entrypoints.web.address="$address" --providers.file.filename=dynamic.yml >log 2>&1 &
proxy=$!
request() { curl --silent --fail --noproxy '*' --output /dev/null "$@" "http://$address/api/rawdata"; }
for _ in $(seq 60); do request && break; sleep 0.5; done

seen=$(for accepted in gzip 'gzip, zstd'; do
  request --header "Accept-Encoding: $accepted" --write-out "$accepted -> %header{content-encoding}\n"
done)
echo "$seen"
[ "$seen" = $'gzip -> gzip\ngzip, zstd -> zstd' ]
