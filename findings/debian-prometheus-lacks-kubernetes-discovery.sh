#!/usr/bin/env bash
# Prometheus 2.42.0 as built for Debian 12 has no service discovery for Kubernetes. It reports `kubernetes_sd_configs`, which the
# configuration of the Prometheus chart uses throughout, as an unknown field, and not as a feature that was left out.
#
# Output seen:
#   line 3: field kubernetes_sd_configs not found in type config.ScrapeConfig
#
# Needs Debian 12's package index.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq prometheus=2.42.0+ds-5+deb12u1 2>/dev/null
dpkg-deb --extract prometheus_*.deb package

cat >prometheus.yml <<YAML
scrape_configs:
  - job_name: nodes
    kubernetes_sd_configs: [{ role: node }]
YAML
seen=$(package/usr/bin/promtool check config prometheus.yml 2>&1 | grep -o 'line 3: .*' || true)
echo "$seen"
[ "$seen" = 'line 3: field kubernetes_sd_configs not found in type config.ScrapeConfig' ]
