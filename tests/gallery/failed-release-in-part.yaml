# $ compose up --wait
# $ V=2 compose up --wait
name: failed-release-in-part
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'test "${V:-1}" = 1 || { echo "KeyError: API_KEY"; exit 3; }; touch /ready; exec sleep 9999']
    restart: unless-stopped
    healthcheck: {test: [CMD, test, -f, /ready], interval: 200ms, retries: 1000}
    depends_on: {worker: {condition: service_healthy}}
  worker:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "999${V:-1}"]
    healthcheck: {test: [CMD, "true"], interval: 200ms, retries: 1000}
    deploy: {update_config: {order: stop-first}}
