# $ compose up --wait
name: child-out-of-memory
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'echo "starting a worker"; (tail /dev/zero; true) 2>/dev/null; exec sleep 9999']
    mem_limit: 16m
    memswap_limit: 16m
    healthcheck: {test: [CMD, "false"], interval: 1h}
