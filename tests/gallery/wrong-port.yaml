# $ compose up --wait
name: wrong-port
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [httpd, -f, -p, "8000"]
    ports: ["8081:80"]
    healthcheck: {test: [CMD-SHELL, "netstat -ltn | grep 8000"], interval: 200ms, retries: 1000}
