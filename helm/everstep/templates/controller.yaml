apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "everstep.name" . }}-controller
  labels: {{- include "everstep.labels" (list . "controller") | nindent 4 }}
spec:
  replicas: {{ .Values.controller.replicas }}
  strategy:
    {{- if include "everstep.isShared" . }}
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
    {{- else }}
    type: Recreate
    {{- end }}
  selector:
    matchLabels: {{- include "everstep.selector" (list . "controller") | nindent 6 }}
  template: {{- include "everstep.controllerPod" . | nindent 4 }}
