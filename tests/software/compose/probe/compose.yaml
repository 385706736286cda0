x-probe: &probe
  image: programs
  init: true
  command: python3 /probe.py serve
  cap_add: [NET_ADMIN]
  volumes: ["./probe.py:/probe.py:ro"]

services:
  plain: *probe
  named:
    <<: *probe
    hostname: host
    container_name: container
    networks: { default: { aliases: [alias] } }
  static:
    <<: *probe
    networks: { back: { ipv4_address: 172.30.0.10 } }
  both:
    <<: *probe
    networks: { default: {}, back: { ipv4_address: 172.30.0.20 } }
  scaled:
    <<: *probe
    deploy: { replicas: 2 }
  starting:
    <<: *probe
    healthcheck: { test: "false", start_period: 1h, interval: 1h }
  stopped: *probe

networks:
  back:
    ipam: { config: [{ subnet: 172.30.0.0/24 }] }
