# $ compose up --wait
# $ V=2 compose up --wait
name: failed-release-stop-first
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'test "${V:-1}" = 1 || { echo "invalid option --workers"; exit 2; }; touch /ready; exec sleep 9999']
    restart: unless-stopped
    healthcheck: {test: [CMD, test, -f, /ready], interval: 200ms, retries: 1000}
    deploy: {update_config: {order: stop-first}}
