x-etcd: &etcd
  image: programs
  restart: unless-stopped
  command:
    - etcd
    - --data-dir=/data/etcd
    - --listen-client-urls=http://0.0.0.0:2379
    - --listen-peer-urls=https://0.0.0.0:2380
    - --initial-cluster=etcd1=https://etcd1:2380,etcd2=https://etcd2:2380,etcd3=https://etcd3:2380
    - --peer-client-cert-auth
    - --peer-trusted-ca-file=/certs/ca.crt
    - --heartbeat-interval=300
    - --election-timeout=3000
  healthcheck: { test: [CMD, etcdctl, endpoint, health], interval: 5s, timeout: 10s, retries: 30 }

services:
  etcd1:
    <<: *etcd
    environment:
      ETCD_NAME: etcd1
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://etcd1:2380
      ETCD_PEER_CERT_FILE: /certs/etcd1.crt
      ETCD_PEER_KEY_FILE: /certs/etcd1.key
      REVISION: $REVISION
    volumes: ["etcd1:/data", "./certs:/certs:ro"]
  etcd2:
    <<: *etcd
    environment:
      ETCD_NAME: etcd2
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://etcd2:2380
      ETCD_PEER_CERT_FILE: /certs/etcd2.crt
      ETCD_PEER_KEY_FILE: /certs/etcd2.key
      REVISION: $REVISION
    volumes: ["etcd2:/data", "./certs:/certs:ro"]
  etcd3:
    <<: *etcd
    environment:
      ETCD_NAME: etcd3
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://etcd3:2380
      ETCD_PEER_CERT_FILE: /certs/etcd3.crt
      ETCD_PEER_KEY_FILE: /certs/etcd3.key
      REVISION: $REVISION
    volumes: ["etcd3:/data", "./certs:/certs:ro"]

volumes: { etcd1: {}, etcd2: {}, etcd3: {} }
