# $ compose up --wait
name: host-port-in-use
services:
  admin:
    image: busybox:1
    stop_grace_period: 0s
    command: [httpd, -f]
    ports: [{target: 80, published: "2223", mode: host}]
