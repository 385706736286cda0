# The project that tests/releases/fixtures records. BusyBox comes from the host, so the fixtures hold no program.
# A health check would not run under the offset clock of the check: libfaketime does not reach the shim, which reports the start time.
name: shop
services:
  store:
    image: notes:v1
    command: [/busybox, httpd, -f, -h, /data]
    stop_signal: SIGKILL
    restart: always
    environment: { MODE: production }
    ports: ["8080:80"]
    volumes: [data:/data, "/bin/busybox:/busybox:ro"]
    secrets: [password]
    configs: [settings]
    deploy:
      resources:
        limits: { memory: 64m }
    x-gantry:
      ingress: { host: shop.example.com, port: 80 }
volumes:
  data:
    x-gantry:
      backup: { to: /srv/volume-backups, secret: backup }
secrets:
  password: { file: password }
  backup: { file: backup.env }
configs:
  settings: { content: "config\n" }
