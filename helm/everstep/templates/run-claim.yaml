{{- if not (include "everstep.existingClaim" .) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "everstep.claim" . }}
  labels: {{- include "everstep.labels" (list . "run") | nindent 4 }}
  annotations:
    # Checkpoints outlive the release.
    helm.sh/resource-policy: keep
spec:
  accessModes: [{{ .Values.runDirectory.accessMode }}]
  {{- with .Values.runDirectory.storageClass }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.runDirectory.size }}
{{- end }}
