# helm install shop . --wait                         version v1
# helm upgrade shop . --wait --set web.version=v2    roll out v2
# helm test shop
#
# Build the images with ../build-images; no registry is needed.
apiVersion: v2
name: web-redis
description: A page that counts its visits in Redis
version: 0.1.0
