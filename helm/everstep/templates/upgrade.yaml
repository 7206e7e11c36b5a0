{{- if include "everstep.hasUpgradeHook" . -}}
{{- $name := printf "%s-upgrade" (include "everstep.name" .) -}}
{{- $labels := include "everstep.labels" (list . "upgrade") -}}
{{- $spec := include "everstep.upgradePod" . -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  {{- with .Values.pods.serviceAccountAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- if include "everstep.hasApiAccess" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, deletecollection]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- if .Release.IsUpgrade }}
  name: {{ $name }}
  {{- else }}
  # A Job is immutable, and tools that only render the chart do not delete the previous one.
  name: {{ $name }}-{{ print $spec (include "everstep.job" .) | sha256sum | trunc 8 }}
  {{- end }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    helm.sh/hook: post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
spec:
  ttlSecondsAfterFinished: 300
  # This ends an upgrade whose image cannot be pulled.
  activeDeadlineSeconds: 7200
  {{- if semverCompare "<1.26.0-0" .Capabilities.KubeVersion.Version }}
  backoffLimit: 0
  {{- else }}
  backoffLimit: 3
  podFailurePolicy:
    rules:
      # An update that was refused or reverted is not tried again.
      - action: FailJob
        onPodConditions: []
        onExitCodes: {containerName: upgrade, operator: In, values: [2, 4]}
  {{- end }}
  template: {{- $spec | nindent 4 }}
{{- end }}
