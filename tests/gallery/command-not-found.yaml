# $ compose up --wait
name: command-not-found
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'npm start']
    restart: "no"
    healthcheck: {test: [CMD, "false"], interval: 200ms, retries: 1000}
