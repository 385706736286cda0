# $ compose up --wait
# $ V=2 compose up --wait
name: failed-release
services:
  web:
    image: busybox:1
    stop_grace_period: 0s
    command: [sh, -c, 'test "${V:-1}" = 1 || { echo "KeyError: API_KEY"; exit 3; }; touch /ready; exec sleep 9999']
    restart: unless-stopped
    healthcheck: {test: [CMD, test, -f, /ready], interval: 200ms, retries: 1000}
  cache:
    image: busybox:1
    stop_grace_period: 0s
    command: [sleep, "9999"]
    healthcheck: {test: [CMD, "true"], interval: 200ms, retries: 1000}
