apiVersion: v1
kind: Service
metadata: {name: peers}
spec: {clusterIP: None, publishNotReadyAddresses: true, selector: {app: member}, ports: [{port: $PORT}]}
---
apiVersion: v1
kind: Service
metadata: {name: store}
spec: {selector: {app: member}, ports: [{port: $PORT}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: member}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: member}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: member}
spec:
  serviceName: peers
  replicas: $MEMBERS
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: member}}
  template:
    metadata: {labels: {app: member}}
    spec:
      containers:
        - name: member
          image: program:1
          command: [sh, /driver.sh, member]
          readinessProbe: {exec: {command: [sh, /driver.sh, ready]}, periodSeconds: 1, timeoutSeconds: 5}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - {name: client, image: "program:1", command: [sh, /driver.sh, client]}
