{{/* The GiB that a node's four snapshots and Megatron's save take, or 0 unless a dry run has estimated the state. */}}
{{- define "everstep.snapshotGiB" -}}
{{- $megatron := .Values.job.megatron | default dict -}}
{{- $state := eq (toJson $megatron.snapshots) "false" | ternary 0 $megatron.state_bytes | int64 -}}
{{- $nodes := include "everstep.nodes" . | max 1 -}}
{{- /* A single node holds no backups. */ -}}
{{- divf (mul $state (eq $nodes 1 | ternary 3 5)) $nodes 1073741824 | ceil | int -}}
{{- end -}}

{{/* agent.resources, with the memory limit `auto` resolved. */}}
{{- define "everstep.agentResources" -}}
{{- $resources := deepCopy .Values.agent.resources -}}
{{- if eq (toString ($resources.limits).memory) "auto" -}}
  {{- if include "everstep.isWholeJob" . -}}
    {{- $_ := set $resources.limits "memory" (printf "%dGi" (add 256 (include "everstep.snapshotGiB" .))) -}}
  {{- else -}}
    {{- /* The model's size is unknown here, so the ranks fit the snapshots to the node's memory. */ -}}
    {{- $_ := unset $resources.limits "memory" -}}
  {{- end -}}
{{- end -}}
{{- toYaml $resources -}}
{{- end -}}

{{/* Converts a Kubernetes quantity, such as 1.5Ti, to GiB. */}}
{{- define "everstep.gibibytes" -}}
{{- $units := dict "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 -}}
{{- $unit := regexFind "[A-Za-z]+$" (toString .) -}}
{{- divf (mulf (toString . | trimSuffix $unit) (get $units $unit | default 1)) $units.Gi -}}
{{- end -}}
