# $ compose up --wait
name: escape-sequences
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'printf "\033[31mpanic\033[0m: no config\n"; exit 1']
    restart: "no"
    healthcheck: {test: [CMD, "false"], interval: 200ms, retries: 1000}
