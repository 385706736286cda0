# $ compose up -d
name: dependency-without-node
services:
  db:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    deploy: {placement: {constraints: [node.labels.disk == ssd]}}
    x-gantry: {rollout: {progress_deadline: 1s}}
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    depends_on: [db]
