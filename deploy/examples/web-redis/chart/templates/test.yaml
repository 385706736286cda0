# `helm test` checks that the page is reachable through its Service, and reaches Redis.
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-test
  annotations:
    helm.sh/hook: test
spec:
  restartPolicy: Never
  containers:
    - name: test
      image: {{ .Values.web.image }}:{{ .Values.web.version }}
      args: [healthcheck, --url, "http://{{ .Release.Name }}-web/healthz"]
