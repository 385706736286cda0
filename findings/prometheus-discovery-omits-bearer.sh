#!/usr/bin/env bash
# The `type` of an `authorization` block defaults to Bearer. Prometheus 2.42.0 (the version in Debian 12) applies that default to
# scrapes, but not to `http_sd_configs`, whose requests carry the credentials without a scheme. Setting `type` avoids it.
#
# Output seen:
#   /default: secret
#   /explicit: Bearer secret
#   /metrics: Bearer secret
#
# Needs Debian 12's package index and python3.
set -euo pipefail
work=$(mktemp -d)
trap 'kill "${server:-}" "${prometheus:-}" 2>/dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq prometheus=2.42.0+ds-5+deb12u1 2>/dev/null
dpkg-deb --extract prometheus_*.deb package

cat >server.py <<'PY'
import http.server, sys

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        print(f"{self.path}: {self.headers['Authorization']}", file=sys.stderr, flush=True)
        self.send_error(404)

    def log_message(self, *_):
        pass

server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
print(server.server_port, flush=True)
server.serve_forever()
PY
mkfifo port
python3 server.py >port 2>requests &
server=$!
read -r port <port

cat >prometheus.yml <<YAML
scrape_configs:
  - job_name: test
    scrape_interval: 1s
    authorization: { credentials: secret }
    static_configs: [{ targets: ["127.0.0.1:$port"] }]
    http_sd_configs:
      - { url: "http://127.0.0.1:$port/default", authorization: { credentials: secret } }
      - { url: "http://127.0.0.1:$port/explicit", authorization: { type: Bearer, credentials: secret } }
YAML
package/usr/bin/prometheus --config.file prometheus.yml --storage.tsdb.path data --web.listen-address 127.0.0.1:0 2>log &
prometheus=$!
for _ in $(seq 60); do grep -q ^/metrics requests && break; sleep 0.5; done

seen=$(sort -u requests)
echo "$seen"
[ "$seen" = $'/default: secret\n/explicit: Bearer secret\n/metrics: Bearer secret' ]
