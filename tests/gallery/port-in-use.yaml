# $ compose up --wait
name: port-in-use
services:
  admin:
    image: busybox:1
    stop_grace_period: 0s
    command: [httpd, -f]
    ports: ["2222:80"]
