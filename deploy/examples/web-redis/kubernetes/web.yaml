# A page that counts its visits in Redis, on port 30080 of every node. A rollout drops no request, and needs no preStop sleep.
#
#   kubectl apply -f .                                       version v1
#   kubectl set image deployment/web web=web-redis:v2        roll out v2
#
# Build the images with ../build-images; no registry is needed.
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  type: NodePort
  selector: { app: web }
  ports:
    - { name: http, port: 80, targetPort: http, nodePort: 30080 }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 2
  selector:
    matchLabels: { app: web }
  template:
    metadata:
      labels: { app: web }
    spec:
      containers:
        - name: web
          image: web-redis:v1
          ports:
            - { name: http, containerPort: 8080 }
          env:
            - { name: REDIS_HOST, value: redis }
            - name: NODE
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
          readinessProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 1
          resources:
            requests: { cpu: 50m, memory: 16Mi }
            limits: { cpu: "1", memory: 64Mi }
