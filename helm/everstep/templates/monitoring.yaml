{{- $name := include "everstep.name" . -}}
{{- $known := eq .Values.monitoring.operator "always" -}}
{{- if eq .Values.monitoring.operator "auto" }}{{ $known = .Capabilities.APIVersions.Has "monitoring.coreos.com/v1" }}{{ end -}}
{{- if and .Values.monitoring.podMonitor $known }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels:
    {{- include "everstep.labels" (list . "monitoring") | nindent 4 }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: everstep
      app.kubernetes.io/instance: {{ .Release.Name }}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        # The alerts need the same job label on controllers and agents.
        - {action: replace, targetLabel: job, replacement: {{ $name }}}
{{- end }}
{{- if and .Values.monitoring.rules $known }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels:
    {{- include "everstep.labels" (list . "monitoring") | nindent 4 }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- $rules := .Files.Get "files/rules.yml" | fromYaml }}
{{- /* Only the chart's own PodMonitor is known to give the series these labels. */}}
{{- $selector := empty .Values.monitoring.podMonitor | ternary `job!=""` (printf "namespace=%q, job=%q" .Release.Namespace $name) }}
{{- range $rules.groups }}
{{- range .rules }}
{{- $_ := set . "expr" (replace `namespace="@NAMESPACE@", job="@JOB@"` $selector .expr) }}
{{- end }}
{{- end }}
{{- with $url := .Values.monitoring.runbookUrl }}
{{- range (last $rules.groups).rules }}
{{- $_ := set .annotations "runbook_url" (printf "%s#%s" $url (lower .alert)) }}
{{- end }}
{{- end }}
spec: {{- toYaml $rules | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboards }}
{{- range $path, $_ := .Files.Glob "files/*.json" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-{{ base $path | trimSuffix ".json" }}
  labels:
    {{- include "everstep.labels" (list $ "monitoring") | nindent 4 }}
    grafana_dashboard: "1"
    {{- with $.Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  {{ base $path }}: {{ $.Files.Get $path | quote }}
{{- end }}
{{- end }}
