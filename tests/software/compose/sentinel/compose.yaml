x-redis: &redis
  image: programs
  restart: unless-stopped
  environment: { REVISION: $REVISION }
  healthcheck: { test: [CMD, redis-cli, ping], interval: 3s, timeout: 10s, retries: 30 }

# Sentinel rewrites its configuration, so it gets a copy.
x-sentinel: &sentinel
  <<: *redis
  command: sh -c "cat /sentinel.conf > /tmp/sentinel.conf && exec redis-server /tmp/sentinel.conf --sentinel"
  configs: [sentinel.conf]
  depends_on: [master, replica]
  # Docker Compose never runs two containers of one slot. Gantry would in an update or a drain, and the others would count both.
  x-gantry: { stateful: { exclusive: true } }
  healthcheck: { test: [CMD, redis-cli, -p, "26379", ping], interval: 3s, timeout: 10s, retries: 30 }

services:
  master:
    <<: *redis
    command: redis-server --protected-mode no --dir /data --appendonly yes
    volumes: ["master:/data"]
  replica:
    <<: *redis
    command: redis-server --protected-mode no --dir /data --appendonly yes --replicaof master 6379
    volumes: ["replica:/data"]
    depends_on: [master]
  sentinel1: *sentinel
  sentinel2: *sentinel
  sentinel3: *sentinel

volumes: { master: {}, replica: {} }

configs:
  sentinel.conf:
    content: |
      sentinel resolve-hostnames yes
      sentinel monitor main master 6379 2
      sentinel down-after-milliseconds main 5000
      sentinel failover-timeout main 10000
