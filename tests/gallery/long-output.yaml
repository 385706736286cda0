# $ compose up --wait
name: long-output
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'seq 100; exit 1']
    restart: "no"
    healthcheck: {test: [CMD, "false"], interval: 200ms, retries: 1000}
