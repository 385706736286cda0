# $ compose up --wait
name: read-only-root
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'touch /app.pid']
    read_only: true
    restart: "no"
    healthcheck: {test: [CMD, "false"], interval: 200ms, retries: 1000}
