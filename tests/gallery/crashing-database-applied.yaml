# $ apply --wait
name: crashing-database-applied
services:
  db:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'echo starting; echo "FATAL: role app does not exist"; exit 2']
    restart: unless-stopped
    healthcheck: {test: [CMD, "false"], interval: 200ms, retries: 1000}
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    depends_on: {db: {condition: service_healthy}}
  worker:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    depends_on: {db: {condition: service_healthy}}
