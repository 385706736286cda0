# $ compose up --wait
name: exits-at-once
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'echo "KeyError: API_KEY" >&2; exit 3']
    restart: "no"
    healthcheck: {test: [CMD, "false"], interval: 200ms, retries: 1000}
