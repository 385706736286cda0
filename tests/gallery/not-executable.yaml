# $ compose up --wait
name: not-executable
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [/etc/passwd]
