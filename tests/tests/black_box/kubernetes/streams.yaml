apiVersion: v1
kind: Pod
metadata: { name: app }
spec:
  terminationGracePeriodSeconds: 0
  volumes: [{ name: runs, emptyDir: {} }]
  initContainers:
    - { name: prepare, image: "busybox:1", command: [echo, prepared] }
  containers:
    - name: web
      image: busybox:1
      command: [sh, -c, "seq 3; seq 500000 > /www/index.html; exec httpd -f -p 127.0.0.1:80 -h /www"]
    - name: flaky
      image: busybox:1
      command: [sh, -c, "[ -e /runs/1 ] || { touch /runs/1; echo first; echo failed; exit 1; }; echo second; exec sh"]
      stdin: true
      volumeMounts: [{ name: runs, mountPath: /runs }]
---
apiVersion: v1
kind: Pod
metadata: { name: site, labels: { app: site } }
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: web
      image: busybox:1
      command: [sh, -c, "echo '<a href=/next>next</a>' > /www/index.html; exec httpd -f -p 8080 -h /www"]
      ports: [{ name: web, containerPort: 8080 }]
---
apiVersion: v1
kind: Service
metadata: { name: site }
spec:
  selector: { app: site }
  ports: [{ name: http, port: 80, targetPort: web }]
