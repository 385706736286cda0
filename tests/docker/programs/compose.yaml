name: shop
services:
  db:
    image: busybox
    command: [sh, -c, "echo started >>/data/index.html; echo listening; exec httpd -f -h /data"]
    stop_signal: SIGKILL
    healthcheck: {test: [CMD, wget, -qO-, 127.0.0.1], interval: 200ms}
    volumes: ["data:/data"]
    networks: {back: {aliases: [database]}}
  migrate:
    image: busybox
    command: [wget, -qO-, database]
    depends_on: {db: {condition: service_healthy}}
    networks: [back]
  web:
    build:
      context: .
      dockerfile_inline: |
        FROM busybox
        RUN mkdir /www && echo built >/www/index.html
    command: [httpd, -f, -h, /www]
    init: true
    restart: unless-stopped
    environment: {VERSION: "${VERSION:-1}"}
    configs: [{source: page, target: /www/page}]
    depends_on: {migrate: {condition: service_completed_successfully}}
    ports: ["8080:80"]
    networks: [default, back]
    cap_drop: [NET_RAW]
    mem_limit: 64m
  worker:
    image: busybox
    command: [sleep, "1000"]
    stop_signal: SIGKILL
    volumes: [/cache]
    scale: 2
configs:
  page: {content: "configured\n"}
networks:
  back: {internal: true}
volumes:
  data:
