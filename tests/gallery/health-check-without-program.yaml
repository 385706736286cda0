# $ compose up --wait
name: health-check-without-program
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    healthcheck: {test: [CMD, curl, localhost], interval: 200ms, retries: 2}
