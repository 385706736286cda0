# $ compose up -d
name: dependency-exits
services:
  db:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'echo "started in the background"']
    restart: "no"
    healthcheck: {test: [CMD, "false"], interval: 200ms, retries: 1000}
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    depends_on: {db: {condition: service_healthy}}
