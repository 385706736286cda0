name: office
services:
  admin:
    image: web:1
    # Threaded workers keep connections open, and close idle ones after two seconds.
    command: [gunicorn, --chdir=/srv, "--bind=:8000", --threads=2, --preload, office.wsgi]
    healthcheck: { test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/8000"], interval: 2s, start_period: 5m }
    x-gantry:
      ingress: { host: office.example.com, port: 8000, tls: { secret: certificate } }
  static:
    image: web:1
    command: [apachectl, -D, FOREGROUND]
    healthcheck: { test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/80"], interval: 2s, start_period: 5m }
    x-gantry:
      ingress: { host: office.example.com, path: /static, port: 80, tls: { secret: certificate } }
secrets:
  certificate: { file: ./certificate.pem }
