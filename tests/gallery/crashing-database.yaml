# $ compose up -d
name: crashing-database
services:
  db:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'echo "FATAL: cannot create the lock file"; exit 1']
    restart: unless-stopped
    healthcheck: {test: [CMD, "false"], interval: 200ms, retries: 1000}
  migrate:
    image: busybox:1
    stop_grace_period: 0s
    command: ["true"]
    depends_on: {db: {condition: service_healthy}}
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    depends_on: {migrate: {condition: service_completed_successfully}}
