{{- /* Pods with hostNetwork share their host's address, so a policy cannot select them. */ -}}
{{- if and .Values.networkPolicy.enabled (not (include "everstep.usesHostNetwork" .)) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "everstep.name" . }}
  labels: {{- include "everstep.labels" (list . "network") | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: everstep
      app.kubernetes.io/instance: {{ .Release.Name }}
  policyTypes: [Ingress]
  ingress:
    # Workers connect to each other on ephemeral ports.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: everstep
              app.kubernetes.io/instance: {{ .Release.Name }}
    - ports:
        - {port: metrics, protocol: TCP}
{{- end }}
