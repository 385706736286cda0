name: flows
x-gantry:
  traefik_labels: true
  traefik_tls: { secret: certificate }
services:
  editor:
    image: web:1
    command: [node, /opt/node/node_modules/node-red/red.js, --userDir, /data, -D, editorTheme.tours=false]
    healthcheck: { test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/1880"], interval: 2s, start_period: 5m }
    # Traefik's general way to serve an application below a prefix, not a recommendation of Node-RED.
    labels:
      - traefik.enable=true
      - traefik.http.routers.editor.rule=Host(`flows.example.com`) && PathPrefix(`/red`)
      - traefik.http.routers.editor.entrypoints=websecure
      - traefik.http.routers.editor.tls=true
      - traefik.http.routers.editor.middlewares=strip,compress
      - traefik.http.middlewares.strip.stripprefix.prefixes=/red
      - traefik.http.middlewares.compress.compress=true
      - traefik.http.services.editor.loadbalancer.server.port=1880
secrets:
  certificate: { file: ./certificate.pem }
