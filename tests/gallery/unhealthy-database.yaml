# $ compose up -d
name: unhealthy-database
services:
  db:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    healthcheck: {test: [CMD-SHELL, "echo no response; exit 2"], interval: 200ms, retries: 2}
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    depends_on: {db: {condition: service_healthy}}
