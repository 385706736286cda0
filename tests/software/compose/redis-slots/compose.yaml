# The same cluster as one stateful service, which only Gantry can run.
services:
  redis:
    image: programs
    command: redis-server --protected-mode no --dir /data --appendonly yes --cluster-enabled yes --cluster-node-timeout 5000
    environment: { REVISION: $REVISION }
    volumes: ["data:/data"]
    healthcheck: { test: [CMD, redis-cli, ping], interval: 3s, timeout: 10s, retries: 30 }
    deploy: { replicas: 3 }
    x-gantry: { stateful: {} }
  client:
    environment: { SERVERS: redis.1 redis.2 redis.3 }

volumes:
  data: { x-gantry: { per_slot: true } }
