# $ compose up --wait
name: segmentation-fault
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'echo loading; exit 139']
    restart: "no"
    healthcheck: {test: [CMD, "false"], interval: 200ms, retries: 1000}
