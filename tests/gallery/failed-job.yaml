# $ apply --wait
name: failed-job
services:
  export:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'echo "bucket not found"; exit 4']
    deploy: {mode: replicated-job, restart_policy: {condition: none}}
