# $ compose up --wait
name: loopback-only
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [httpd, -f, -p, "127.0.0.1:80"]
    ports: ["8082:80"]
