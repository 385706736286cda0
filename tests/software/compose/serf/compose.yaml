x-serf: &serf
  image: programs
  restart: unless-stopped
  command: >-
    serf agent -rpc-addr 0.0.0.0:7373 -retry-join serf1 -retry-join serf2 -retry-join serf3 -retry-interval 2s -event-handler query=hostname
  environment: { REVISION: $REVISION }
  healthcheck: { test: [CMD, serf, info], interval: 3s, timeout: 10s, retries: 30 }

services:
  serf1: { <<: *serf, hostname: serf1 }
  serf2: { <<: *serf, hostname: serf2 }
  serf3: { <<: *serf, hostname: serf3 }
