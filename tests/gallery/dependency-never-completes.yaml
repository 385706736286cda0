# $ compose up --wait migrate
# $ compose up --wait --wait-timeout 10
name: dependency-never-completes
services:
  migrate:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'echo "waiting for the advisory lock"; touch /ready; exec sleep 9999']
    healthcheck: {test: [CMD, test, -f, /ready], interval: 200ms, retries: 1000}
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    depends_on: {migrate: {condition: service_completed_successfully}}
