apiVersion: apps/v1
kind: Deployment
metadata: { name: wiki }
spec:
  selector: { matchLabels: { app: wiki } }
  template:
    metadata: { labels: { app: wiki } }
    spec:
      containers:
        - name: wiki
          image: web:1
          command: [sh, -ec, "mkdir -p /run/php; php-fpm8.2; exec apachectl -D FOREGROUND"]
          readinessProbe: { tcpSocket: { port: 80 }, periodSeconds: 1 }
---
apiVersion: v1
kind: Service
metadata: { name: wiki }
spec:
  selector: { app: wiki }
  ports: [{ name: http, port: 80 }]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: wiki
  annotations:
    nginx.ingress.kubernetes.io/app-root: /dokuwiki/
    nginx.ingress.kubernetes.io/proxy-body-size: 4m
    # The directories that https://www.dokuwiki.org/security lists.
    nginx.ingress.kubernetes.io/server-snippet: |
      location ~ /(data|conf|bin|inc|vendor)/ {
        deny all;
      }
spec:
  ingressClassName: nginx
  tls: [{ hosts: [wiki.example.com], secretName: certificate }]
  rules:
    - host: wiki.example.com
      http:
        paths:
          - { path: /, pathType: Prefix, backend: { service: { name: wiki, port: { name: http } } } }
