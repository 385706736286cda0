# Objects that need Kubernetes 1.35 or later. A comment has the text with which one is refused.
apiVersion: v1
kind: Pod
metadata: { name: mail }
spec:
  hostnameOverride: mail.example.com
  subdomain: peers
  restartPolicy: Never
  volumes:
    - { name: settings, emptyDir: {} }
  initContainers:
    - name: configure
      image: busybox:1
      command: [sh, -c, "echo \"RELAY='relay.example.com' # written at the start\" >/settings/env"]
      volumeMounts:
        - { name: settings, mountPath: /settings }
  containers:
    - name: main
      image: busybox:1
      command: [sh, -c, 'echo "$(RELAY) ${ABSENT-unset} `hostname` `hostname -f`"']
      env:
        - name: RELAY
          valueFrom: { fileKeyRef: { volumeName: settings, path: env, key: RELAY } }
        - name: ABSENT
          valueFrom: { fileKeyRef: { volumeName: settings, path: env, key: ABSENT, optional: true } }
---
apiVersion: v1
kind: Pod
metadata: { name: unconfigured }
spec:
  volumes:
    - { name: settings, emptyDir: {} }
  containers:
    - name: main
      image: busybox:1
      env:
        - name: RELAY
          valueFrom: { fileKeyRef: { volumeName: settings, path: env, key: RELAY } }
---
apiVersion: batch/v1
kind: Job
metadata: { name: retried }
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      volumes:
        - { name: state, emptyDir: {} }
      containers:
        - name: main
          image: busybox:1
          command: [sh, -c, 'if mkdir /state/tried; then exit 42; fi; sleep 1']
          volumeMounts:
            - { name: state, mountPath: /state }
          restartPolicy: Never
          restartPolicyRules:
            - { action: Restart, exitCodes: { operator: In, values: [42] } }
---
apiVersion: v1
kind: Pod
metadata: { name: repeated }
spec:
  restartPolicy: Never
  volumes:
    - { name: state, emptyDir: {} }
  containers:
    - name: main
      image: busybox:1
      command: [sh, -c, 'if mkdir /state/tried; then exit 42; fi; exit 3']
      volumeMounts:
        - { name: state, mountPath: /state }
      restartPolicy: Never
      restartPolicyRules:
        - { action: Restart, exitCodes: { operator: In, values: [42] } }
---
apiVersion: v1
kind: Service
metadata: { name: 2fa }
spec:
  selector: { app: 2fa }
  ports: [{ port: 80 }]
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: { name: worker }
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: worker }
  minReplicas: 0
  maxReplicas: 5
  metrics:
    - type: External
      external: { metric: { name: queue }, target: { type: AverageValue, averageValue: "10" } }
---
# refused: clusterTrustBundle: Forbidden: Gantry does not implement it
apiVersion: v1
kind: Pod
metadata: { name: bundle }
spec:
  containers: [{ name: main, image: "busybox:1" }]
  volumes:
    - name: trust
      projected: { sources: [{ clusterTrustBundle: { name: roots, path: ca.pem } }] }
---
# refused: podCertificate: Forbidden: Gantry does not implement it
apiVersion: v1
kind: Pod
metadata: { name: certificate }
spec:
  containers: [{ name: main, image: "busybox:1" }]
  volumes:
    - name: identity
      projected: { sources: [{ podCertificate: { signerName: example.com/pods, keyType: ED25519, credentialBundlePath: pod.pem } }] }
---
# refused: A rule restarts only its own container
apiVersion: v1
kind: Pod
metadata: { name: together }
spec:
  containers:
    - name: main
      image: busybox:1
      restartPolicy: Never
      restartPolicyRules:
        - { action: RestartAllContainers, exitCodes: { operator: In, values: [42] } }
---
# refused: schedulingGroup: Forbidden: Gantry does not implement it
apiVersion: v1
kind: Pod
metadata: { name: grouped }
spec:
  schedulingGroup: { podGroupName: training }
  containers: [{ name: main, image: "busybox:1" }]
---
# refused: serviceAccountTokenInSecrets: Forbidden: Gantry does not implement it
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: { name: vault.example.com }
spec:
  tokenRequests: [{ audience: vault }]
  serviceAccountTokenInSecrets: true
---
# refused: emptyDir.medium: Unsupported value
apiVersion: v1
kind: Pod
metadata: { name: huge }
spec:
  containers: [{ name: main, image: "busybox:1", volumeMounts: [{ name: pages, mountPath: /pages }] }]
  volumes: [{ name: pages, emptyDir: { medium: HugePages } }]
