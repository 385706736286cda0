# $ compose up --wait
name: out-of-memory
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'echo "loading the model"; exec tail /dev/zero']
    restart: unless-stopped
    mem_limit: 16m
    memswap_limit: 16m
    healthcheck: {test: [CMD, "false"], interval: 200ms, retries: 1000}
