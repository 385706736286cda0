# $ apply --wait
# $ V=2 apply --wait
name: rolled-back-release
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'test "${V:-1}" = 1 || { echo "KeyError: API_KEY"; exit 3; }; touch /ready; exec sleep 9999']
    restart: unless-stopped
    healthcheck: {test: [CMD, test, -f, /ready], interval: 200ms, retries: 1000}
    deploy: {update_config: {order: start-first, failure_action: rollback}, rollback_config: {monitor: 100ms}}
