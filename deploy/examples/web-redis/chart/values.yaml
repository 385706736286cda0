web:
  image: web-redis
  version: v1
  replicas: 2
  # The port on every node.
  nodePort: 30081

redis:
  image: gantry/redis:debian
  storage: 1Gi
