# $ compose up --wait
name: unknown-user
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    user: app
