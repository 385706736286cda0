# $ compose up --wait
name: too-much-memory
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    deploy: {resources: {reservations: {memory: 4000g}}}
    x-gantry: {rollout: {progress_deadline: 1s}}
