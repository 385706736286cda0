x-nats: &nats
  image: programs
  restart: unless-stopped
  entrypoint: >-
    nats-server --jetstream --store_dir /data --http_port 8222
    --cluster_name main --cluster nats://0.0.0.0:6222 --routes nats://nats1:6222,nats://nats2:6222,nats://nats3:6222
  environment: { REVISION: $REVISION }
  healthcheck: { test: [CMD, curl, -fsS, "http://localhost:8222/healthz"], interval: 5s, timeout: 10s, retries: 30 }

services:
  nats1: { <<: *nats, command: --name nats1, volumes: ["nats1:/data"] }
  nats2: { <<: *nats, command: --name nats2, volumes: ["nats2:/data"] }
  nats3: { <<: *nats, command: --name nats3, volumes: ["nats3:/data"] }

volumes: { nats1: {}, nats2: {}, nats3: {} }
