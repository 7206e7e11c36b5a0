{{- $name := include "everstep.name" . -}}
{{- $labels := include "everstep.labels" (list . "controller") -}}
{{- if include "everstep.watches" . }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  # A ClusterRole has no namespace, so its name includes the release's namespace.
  name: {{ .Release.Namespace }}-{{ $name }}-controller
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}-controller
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .Release.Namespace }}-{{ $name }}-controller}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-controller, namespace: {{ .Release.Namespace }}}
{{- end }}
{{- if include "everstep.hasApiAccess" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-controller
  labels: {{- $labels | nindent 4 }}
rules:
  {{- $deletes := or .Values.minGpusPerNode (include "everstep.replacesLostPods" .) }}
  - {apiGroups: [""], resources: [pods], verbs: [list{{ if $deletes }}, delete{{ end }}{{ if .Values.minGpusPerNode }}, create{{ end }}]}
  {{- if and $deletes (ne .Values.agent.workload "statefulset") }}
  # A Job keeps its pod on an unreachable node until the pod's finalizer is removed.
  - {apiGroups: [""], resources: [pods], verbs: [patch]}
  {{- end }}
  {{- $pods := list }}
  {{- if eq .Values.agent.workload "statefulset" }}
  {{- range until (max (.Values.agent.pods | default 0) (include "everstep.nodes" .) | int) }}
  {{- $pods = append $pods (printf "%s-agent-%d" $name .) }}
  {{- end }}
  {{- end }}
  {{- if eq .Values.etcd.mode "bundled" }}
  {{- range until 3 }}{{ $pods = append $pods (printf "%s-etcd-%d" $name .) }}{{ end }}
  # Their UIDs tell this install's pods from those of an earlier one.
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ $name }}-agent, {{ $name }}-etcd]}
  {{- end }}
  {{- /* An empty list would mean all pods. */}}
  {{- if and $pods (not $deletes) }}
  # Kubernetes replaces neither a pod on an unreachable node, nor one without usable GPUs.
  - apiGroups: [""]
    resources: [pods]
    verbs: [delete]
    resourceNames: {{- toYaml $pods | nindent 6 }}
  {{- end }}
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-controller
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-controller}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-controller, namespace: {{ .Release.Namespace }}}
{{- end }}
