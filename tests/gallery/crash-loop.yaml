# $ compose up --wait
name: crash-loop
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'echo "connecting to redis"; echo "connection refused"; exit 1']
    restart: unless-stopped
    healthcheck: {test: [CMD, "false"], interval: 200ms, retries: 1000}
