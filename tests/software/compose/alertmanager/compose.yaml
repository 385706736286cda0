x-alertmanager: &alertmanager
  image: programs
  restart: unless-stopped
  command:
    - prometheus-alertmanager
    - --config.file=/alertmanager.yml
    - --storage.path=/data
    - --data.maintenance-interval=1s
    - --cluster.listen-address=0.0.0.0:9094
    - --cluster.peer=alertmanager1:9094
    - --cluster.peer=alertmanager2:9094
    - --cluster.peer=alertmanager3:9094
  environment: { REVISION: $REVISION }
  configs: [alertmanager.yml]
  healthcheck: { test: [CMD, curl, -fsS, "http://localhost:9093/-/ready"], interval: 3s, timeout: 10s, retries: 30 }

services:
  alertmanager1: { <<: *alertmanager, volumes: ["alertmanager1:/data"] }
  alertmanager2: { <<: *alertmanager, volumes: ["alertmanager2:/data"] }
  alertmanager3: { <<: *alertmanager, volumes: ["alertmanager3:/data"] }

volumes: { alertmanager1: {}, alertmanager2: {}, alertmanager3: {} }

configs:
  alertmanager.yml:
    content: |
      route: { receiver: none }
      receivers: [{ name: none }]
