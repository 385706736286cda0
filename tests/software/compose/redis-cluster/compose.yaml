x-redis: &redis
  image: programs
  restart: unless-stopped
  command: redis-server --protected-mode no --dir /data --appendonly yes --cluster-enabled yes --cluster-node-timeout 5000
  environment: { REVISION: $REVISION }
  healthcheck: { test: [CMD, redis-cli, ping], interval: 3s, timeout: 10s, retries: 30 }

services:
  redis1: { <<: *redis, volumes: ["redis1:/data"], networks: { default: { ipv4_address: 172.28.0.11 } } }
  redis2: { <<: *redis, volumes: ["redis2:/data"], networks: { default: { ipv4_address: 172.28.0.12 } } }
  redis3: { <<: *redis, volumes: ["redis3:/data"], networks: { default: { ipv4_address: 172.28.0.13 } } }

volumes: { redis1: {}, redis2: {}, redis3: {} }

networks:
  default:
    ipam: { config: [{ subnet: 172.28.0.0/24 }] }
