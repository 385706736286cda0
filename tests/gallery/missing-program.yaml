# $ compose up --wait
name: missing-program
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [gunicorn, app]
