# nginx stops at once on SIGTERM, and has no preStop hook. The grace period is shorter than the delay of the proxy.
apiVersion: v1
kind: ConfigMap
metadata: { name: web }
data:
  nginx.conf: |
    daemon off; user root; events {}
    http {
      access_log off;
      server { listen 8080; location / { return 200 "$hostname\n"; } location /slow { root /www; limit_rate 128k; } }
    }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  replicas: 2
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{ name: config, configMap: { name: web } }]
      containers:
        - name: web
          image: web:1
          command: [/usr/sbin/nginx, -c, /config/nginx.conf]
          volumeMounts: [{ name: config, mountPath: /config }]
          ports: [{ name: http, containerPort: 8080 }]
          readinessProbe: { httpGet: { port: http }, periodSeconds: 1 }
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec: { selector: { app: web }, ports: [{ name: http, port: 80, targetPort: http }] }
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: { name: traefik }
spec: { controller: traefik.io/ingress-controller }
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: web }
spec:
  ingressClassName: traefik
  rules:
    - http:
        paths: [{ path: /, pathType: Prefix, backend: { service: { name: web, port: { name: http } } } }]
