# $ compose up --wait
name: exits-silently
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: ["false"]
    restart: "no"
    healthcheck: {test: [CMD, "false"], interval: 200ms, retries: 1000}
