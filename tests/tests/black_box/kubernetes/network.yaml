# nginx stops at once on SIGTERM, and has no preStop hook.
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
      # Also the default drain timeout.
      terminationGracePeriodSeconds: 2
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
spec:
  type: LoadBalancer
  selector: { app: web }
  ports: [{ name: http, port: 8081, nodePort: 30080, targetPort: http }]
---
apiVersion: v1
kind: Service
metadata: { name: all }
spec: { clusterIP: None, selector: { app: web }, ports: [{ port: 8080 }] }
---
apiVersion: v1
kind: Service
metadata: { name: alias }
spec: { type: ExternalName, externalName: web.default.svc.cluster.local }
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: site }
spec:
  defaultBackend: { service: { name: web, port: { name: http } } }
---
apiVersion: v1
kind: Pod
metadata: { name: client, labels: { app: client } }
spec:
  nodeName: h2
  containers: [{ name: main, image: "web:1", command: [sleep, "3600"] }]
