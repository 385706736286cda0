# $ compose up -d
name: failed-migration
services:
  db:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    healthcheck: {test: [CMD, "true"], interval: 200ms, retries: 1000}
  migrate:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'echo "applying 0042"; echo "ERROR: column email exists"; exit 1']
    restart: "no"
    depends_on: {db: {condition: service_healthy}}
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    depends_on: {migrate: {condition: service_completed_successfully}}
