{{- $name := printf "%s-agent" (include "everstep.name" .) -}}
{{- if eq .Values.agent.workload "statefulset" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "everstep.labels" (list . "agent") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "everstep.selector" (list . "agent") | nindent 4 }}
  ports:
    - {name: metrics, port: 9401, protocol: TCP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "everstep.labels" (list . "agent") | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.agent.pods | default (include "everstep.nodes" .) }}
  podManagementPolicy: Parallel
  # All processes of a job must run the same configuration, so there are no rolling updates.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {{- include "everstep.selector" (list . "agent") | nindent 6 }}
  template: {{- include "everstep.agentPod" . | nindent 4 }}
{{- else }}
{{- $spec := include "everstep.indexedJob" . -}}
{{- $checksum := sha256sum $spec -}}
{{- $isJob := eq .Values.agent.workload "job" -}}
{{- $version := $isJob | ternary "batch/v1" "jobset.x-k8s.io/v1alpha2" -}}
{{- $kind := $isJob | ternary "Job" "JobSet" -}}
{{- include "everstep.checkJob" (list . $version $kind $checksum) }}
apiVersion: {{ $version }}
kind: {{ $kind }}
metadata:
  name: {{ $name }}
  labels:
    {{- include "everstep.labels" (list . "agent") | nindent 4 }}
    {{- with .Values.agent.queue }}
    kueue.x-k8s.io/queue-name: {{ . }}
    {{- end }}
  annotations:
    everstep/pods: {{ $checksum }}
{{- if $isJob }}
spec: {{- $spec | nindent 2 }}
{{- else }}
spec:
  replicatedJobs:
    - name: nodes
      replicas: 1
      template:
        spec: {{- $spec | nindent 10 }}
{{- end }}
{{- end }}
