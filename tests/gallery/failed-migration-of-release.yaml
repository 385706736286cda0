# $ compose up --wait
# $ V=2 compose up --wait
name: failed-migration-of-release
services:
  migrate:
    image: busybox:1
    stop_grace_period: 0s
    restart: on-failure
    command: [sh, -c, 'test "${V:-1}" = 1 || { echo "ERROR: deadlock detected"; exit 1; }']
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    environment: {V: "${V:-1}"}
    healthcheck: {test: [CMD, "true"], interval: 200ms, retries: 1000}
    depends_on: {migrate: {condition: service_completed_successfully}}
