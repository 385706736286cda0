// Manifests to start from. Both run the same web server.

export const EXAMPLES = {
  Compose: `name: hello

services:
  web:
    image: \${IMAGE:-nginx:alpine}
    ports:
      - "8080:80"
    deploy:
      replicas: 2
      update_config:
        order: start-first
`,
  Kubernetes: `apiVersion: apps/v1
kind: Deployment
metadata:
  name: hello
spec:
  replicas: 2
  selector:
    matchLabels:
      app: hello
  template:
    metadata:
      labels:
        app: hello
    spec:
      containers:
        - name: web
          image: nginx:alpine
---
apiVersion: v1
kind: Service
metadata:
  name: hello
spec:
  type: NodePort
  selector:
    app: hello
  ports:
    - port: 80
`,
};
