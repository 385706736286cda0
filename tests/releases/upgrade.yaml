# The project of tests/releases/upgrade. ROLE identifies a container's process from outside.
name: shop
services:
  web:
    image: shop/web:v1
    environment: { ROLE: web }
    ports: ["8080:80"]
    deploy: { mode: global }
    x-gantry:
      ingress: { host: shop.example.com, port: 80 }
  api:
    image: shop/web:v1
    environment: { ROLE: "api-${REVISION}" }
    volumes: ["/srv/healthy:/healthy:ro"]
    # The rollout stays in progress until the test creates this file.
    healthcheck:
      test: [CMD-SHELL, "test -e /healthy/${REVISION} && wget -qO- http://127.0.0.1/health"]
      interval: 5s
      start_period: 1h
    deploy:
      replicas: 3
      update_config: { parallelism: 1, order: start-first, delay: 5s }
    x-gantry:
      ingress: { host: api.example.com, port: 80 }
      rollout: { progress_deadline: 1h }
  db:
    image: postgres:15
    environment: { ROLE: db, POSTGRES_PASSWORD_FILE: /run/secrets/password }
    secrets: [password]
    ports: ["5432:5432"]
    volumes: [data:/var/lib/postgresql/data]
    stop_grace_period: 1m
    healthcheck:
      test: [CMD, pg_isready, -h, localhost]
      interval: 5s
      start_period: 5m
volumes:
  data:
secrets:
  password: { file: password }
