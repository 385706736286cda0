# Tests replace $SOURCE and $STATE with directories. The image is BusyBox, and Python is the machine's.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: loop.gantry.test}
spec: {podInfoOnMount: true, volumeLifecycleModes: [Persistent, Ephemeral]}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: loop, namespace: kube-system}
spec:
  selector: {matchLabels: {app: loop}}
  template:
    metadata: {labels: {app: loop}}
    spec:
      hostNetwork: true
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      tolerations: [{operator: Exists}]
      containers:
        - name: driver
          image: busybox:1
          command: [/bin/sh, -c, "/bin/ln -sf usr/lib usr/lib64 /; exec /source/driver node /state $NODE"]
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: PATH, value: "/usr/sbin:/usr/bin"}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: plugins, mountPath: /var/lib/kubelet/plugins, mountPropagation: Bidirectional}
            - {name: pods, mountPath: /var/lib/kubelet/pods, mountPropagation: Bidirectional}
            - {name: registry, mountPath: /var/lib/kubelet/plugins_registry}
            - {name: dev, mountPath: /dev}
            - {name: usr, mountPath: /usr, readOnly: true}
            - {name: source, mountPath: /source, readOnly: true}
            - {name: state, mountPath: /state}
      volumes:
        - {name: plugins, hostPath: {path: /var/lib/kubelet/plugins, type: Directory}}
        - {name: pods, hostPath: {path: /var/lib/kubelet/pods, type: DirectoryOrCreate}}
        - {name: registry, hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}}
        - {name: dev, hostPath: {path: /dev}}
        - {name: usr, hostPath: {path: /usr}}
        - {name: source, hostPath: {path: "$SOURCE"}}
        - {name: state, hostPath: {path: "$STATE"}}
---
apiVersion: v1
kind: Secret
metadata: {name: loop, namespace: kube-system}
stringData: {key: of-the-class}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: loop}
provisioner: loop.gantry.test
volumeBindingMode: WaitForFirstConsumer
mountOptions: [noatime, noinit_itable]
parameters:
  csi.storage.k8s.io/fstype: ext4
  csi.storage.k8s.io/node-stage-secret-name: loop
  csi.storage.k8s.io/node-stage-secret-namespace: kube-system
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: loop-xfs}
provisioner: loop.gantry.test
allowVolumeExpansion: true
mountOptions: [nouuid]
parameters:
  csi.storage.k8s.io/fstype: xfs
  csi.storage.k8s.io/node-publish-secret-name: loop
  csi.storage.k8s.io/node-publish-secret-namespace: kube-system
  csi.storage.k8s.io/node-expand-secret-name: loop
  csi.storage.k8s.io/node-expand-secret-namespace: kube-system
