{{- $allowed := .Values.agent.maxUnavailable -}}
{{- $agents := dict "maxUnavailable" $allowed -}}
{{- if or .Values.minGpusPerNode (ne .Values.agent.workload "statefulset") }}
{{- /* maxUnavailable needs the workload's desired size, which neither a Job nor a fallback pod has. */ -}}
{{- $agents = dict "minAvailable" (max 0 (sub (.Values.agent.pods | default (include "everstep.nodes" .)) $allowed)) }}
{{- end -}}
{{- $components := dict "agent" $agents -}}
{{- if gt (.Values.controller.replicas | int) 1 }}{{ $_ := set $components "controller" (dict "minAvailable" 1) }}{{ end -}}
{{- if eq .Values.etcd.mode "bundled" }}{{ $_ := set $components "etcd" (dict "maxUnavailable" 1) }}{{ end -}}
{{- range $component, $limit := $components }}
---
apiVersion: {{ $.Capabilities.APIVersions.Has "policy/v1" | ternary "policy/v1" "policy/v1beta1" }}
kind: PodDisruptionBudget
metadata:
  name: {{ include "everstep.name" $ }}-{{ $component }}
  labels: {{- include "everstep.labels" (list $ $component) | nindent 4 }}
spec:
  {{- toYaml $limit | nindent 2 }}
  {{- if and (ne $component "etcd") (semverCompare ">=1.27.0-0" $.Capabilities.KubeVersion.Version) }}
  # The pods of a finished job are not ready, and must not block a node drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels: {{- include "everstep.selector" (list $ $component) | nindent 6 }}
{{- end }}
