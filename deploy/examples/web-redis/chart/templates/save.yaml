# Writes a snapshot of the data before an upgrade changes anything.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-save
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: save
          image: {{ .Values.redis.image }}
          command: [redis-cli, -e, -h, "{{ .Release.Name }}-redis", save]
