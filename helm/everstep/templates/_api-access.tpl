{{/* Whether controllers use the API server. */}}
{{- define "everstep.hasApiAccess" -}}
{{- if ne (toString .Values.controller.apiAccess) "false" -}}
true
{{- else if or .Values.minGpusPerNode (include "everstep.watches" .) (include "everstep.replacesLostPods" .) -}}
{{- fail "minGpusPerNode, job.kubernetes.watch and job.kubernetes.replace_lost_pods_after_seconds need the API server. Remove them, or set controller.apiAccess to true." -}}
{{- end -}}
{{- end -}}

{{/* Tells controllers which pods the agents and etcd have. Unlike job.yaml, this may change while the job runs. */}}
{{- define "everstep.agentPodVariables" -}}
- name: EVERSTEP_KUBE_NAMESPACE
  value: {{ .Release.Namespace | quote }}
- name: EVERSTEP_KUBE_PODS
  value: {{ include "everstep.selector" (list . "agent") | replace ": " "=" | replace "\n" "," }}
{{- if eq .Values.etcd.mode "bundled" }}
- name: EVERSTEP_KUBE_ETCD_PODS
  value: {{ include "everstep.selector" (list . "etcd") | replace ": " "=" | replace "\n" "," }}
{{- end }}
{{- with .Values.agent.deviceResource }}
- name: EVERSTEP_KUBE_GPU_RESOURCE
  value: {{ . }}
{{- end }}
{{- with .Values.minGpusPerNode }}
{{- $all := include "everstep.gpusPerNode" $ | int }}
{{- if or (lt (int .) 0) (ge (int .) $all) }}
{{- fail (printf "minGpusPerNode is %v, but must be at least 1 and less than the %d GPUs of a node. Change it, or set it to 0." . $all) }}
{{- else if not $.Values.agent.deviceResource }}
{{- fail "minGpusPerNode lowers a pod's request for agent.deviceResource, which is empty. Remove minGpusPerNode." }}
{{- end }}
- name: EVERSTEP_KUBE_MIN_GPUS
  value: {{ int . | quote }}
{{- end }}
{{- end -}}
