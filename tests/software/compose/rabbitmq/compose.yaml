x-environment: &environment
  PATH: /usr/lib/rabbitmq/bin:/usr/bin
  RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS: -setcookie secret +S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none
  RABBITMQ_CTL_ERL_ARGS: -setcookie secret +S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none
  RABBITMQ_LOGS: "-"
  REVISION: $REVISION

x-rabbitmq: &rabbitmq
  image: programs
  restart: unless-stopped
  user: rabbitmq
  command: rabbitmq-server
  environment: *environment
  configs: [{ source: rabbitmq.conf, target: /etc/rabbitmq/rabbitmq.conf }]
  healthcheck: { test: rabbitmq-diagnostics -q ping, interval: 20s, timeout: 60s, retries: 10 }

services:
  rabbit1: { <<: *rabbitmq, hostname: rabbit1, volumes: ["rabbit1:/var/lib/rabbitmq"] }
  rabbit2: { <<: *rabbitmq, hostname: rabbit2, volumes: ["rabbit2:/var/lib/rabbitmq"], depends_on: [rabbit1] }
  rabbit3: { <<: *rabbitmq, hostname: rabbit3, volumes: ["rabbit3:/var/lib/rabbitmq"], depends_on: [rabbit1] }
  client: { environment: *environment }

volumes: { rabbit1: {}, rabbit2: {}, rabbit3: {} }

configs:
  rabbitmq.conf:
    content: |
      loopback_users = none
      cluster_formation.peer_discovery_backend = classic_config
      cluster_formation.classic_config.nodes.1 = rabbit@rabbit1
      cluster_formation.classic_config.nodes.2 = rabbit@rabbit2
      cluster_formation.classic_config.nodes.3 = rabbit@rabbit3
