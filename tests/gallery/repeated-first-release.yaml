# $ apply
# $ compose up -d
name: repeated-first-release
services:
  db:
    image: 127.0.0.1:1/postgres:99
    stop_grace_period: 0s
    x-gantry: {rollout: {progress_deadline: 1s}}
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    depends_on: [db]
