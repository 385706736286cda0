# $ compose up --wait
name: failed-hook
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    pre_start: [{command: [sh, -c, 'echo "cannot render the config"; exit 5']}]
