# The members exchange heartbeats on port 7000, and port 7001 never responds. Neither limit is ever reached.
apiVersion: v1
kind: Service
metadata: { name: peer }
spec: { clusterIP: None, selector: { app: peer }, ports: [{ port: 7000 }] }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: peer }
spec:
  serviceName: peer
  replicas: 2
  podManagementPolicy: Parallel
  selector: { matchLabels: { app: peer } }
  template:
    metadata:
      labels: { app: peer }
      annotations: { gantry.io/drain-timeout: 2h }
    spec:
      terminationGracePeriodSeconds: 3600
      containers:
        - name: peer
          image: busybox:1
          ports: [{ containerPort: 7000 }, { containerPort: 7001 }]
          command:
            - sh
            - -c
            - |
              trap 'exit 0' TERM
              nc -ll -p 7000 -e cat &
              nc -ll -p 7001 -e dd of=/dev/null &
              other=peer-$((1 - ${HOSTNAME##*-})).peer
              while sleep 0.2; do while echo heartbeat; do sleep 1; done | nc $other 7000 >/dev/null 2>&1; done &
              wait
---
# A client of peer-0 with a pooled connection that stays busy, and one request that lasts until /tmp/done exists.
apiVersion: v1
kind: Pod
metadata: { name: client }
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: client
      image: busybox:1
      command:
        - sh
        - -c
        - |
          until echo | nc peer-0.peer 7000 >/dev/null 2>&1; do sleep 0.2; done
          while echo query; do sleep 0.1; done | nc peer-0.peer 7000 >/dev/null &
          { echo request; until [ -e /tmp/done ]; do sleep 0.1; done; } | nc peer-0.peer 7001
          exec sleep 3600
