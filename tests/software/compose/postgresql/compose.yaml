x-postgres: &postgres
  image: programs
  restart: unless-stopped
  user: postgres
  stop_signal: SIGINT
  environment: { PGDATA: /var/lib/postgresql/data, REVISION: $REVISION }
  configs: [pg_hba.conf]
  healthcheck: { test: [CMD, pg_isready, -h, localhost], interval: 3s, timeout: 10s, retries: 60 }

services:
  primary:
    <<: *postgres
    command:
      - sh
      - -ec
      - |
        [ -d $$PGDATA ] || initdb
        exec postgres -h '*' -k /tmp -c hba_file=/pg_hba.conf
    volumes: ["primary:/var/lib/postgresql"]
  standby:
    <<: *postgres
    command:
      - sh
      - -ec
      - |
        [ -d $$PGDATA ] || pg_basebackup -h primary -D $$PGDATA --write-recovery-conf --checkpoint=fast
        exec postgres -h '*' -k /tmp -c hba_file=/pg_hba.conf
    volumes: ["standby:/var/lib/postgresql"]
    depends_on: { primary: { condition: service_healthy } }
    networks: { default: { ipv4_address: 172.29.0.20 } }
  client:
    networks: { default: { ipv4_address: 172.29.0.10 } }

volumes: { primary: {}, standby: {} }

networks:
  default:
    ipam: { config: [{ subnet: 172.29.0.0/24 }] }

configs:
  pg_hba.conf:
    content: |
      host all postgres 172.29.0.10/32 trust
      host replication postgres 172.29.0.20/32 trust
