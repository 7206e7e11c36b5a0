{{/* A low estimate of the state's bytes, from the large matrices that the script's arguments show, or 0. */}}
{{- define "everstep.stateInArguments" -}}
{{- $given := dig "script" "arguments" .Values.args .Values.job | default "" -}}
{{- $text := kindIs "slice" $given | ternary (join " " $given) (toString $given) -}}
{{- $text = regexReplaceAll `(?m)(^|\s)#.*$` $text "" -}}
{{- $flags := dict -}}
{{- range regexFindAll `--[a-z-]+[\s=]+[0-9]+\b` $text -1 -}}
  {{- $_ := set $flags (regexFind `[a-z][a-z-]*` .) (regexFind `[0-9]+` . | int64) -}}
{{- end -}}
{{- $hidden := get $flags "hidden-size" | int64 -}}
{{- $width := get $flags "ffn-hidden-size" | default (mul 8 (div $hidden 3)) -}}
{{- with get $flags "num-experts" -}}
  {{- $width = div (mul . (get $flags "moe-ffn-hidden-size" | default $width)) (get $flags "moe-layer-freq" | default 1) -}}
{{- end -}}
{{- $ofLayer := mul $hidden (add (mul 2 $hidden) (mul $width (contains "--swiglu" $text | ternary 3 2))) -}}
{{- $isLean := regexMatch `--use-precision-aware-optimizer|--optimizer[\s=]+[b-z]` $text -}}
{{- mul (get $flags "num-layers" | int64) $ofLayer ($isLean | ternary 4 12) -}}
{{- end -}}

{{/* The GiB that a node's four snapshots and Megatron's save take, or 0 if the model's size is unknown. */}}
{{- define "everstep.snapshotGiB" -}}
{{- $megatron := .Values.job.megatron | default dict -}}
{{- $state := $megatron.state_bytes -}}
{{- if not (or $state (include "everstep.isWholeJob" .)) }}{{ $state = include "everstep.stateInArguments" . }}{{ end -}}
{{- $isOff := or (eq (toJson $megatron.snapshots) "false") (eq (toString $megatron.protection) "restarts") -}}
{{- $state = $isOff | ternary 0 $state | int64 -}}
{{- $nodes := include "everstep.nodes" . | max 1 -}}
{{- /* A single node holds no backups. */ -}}
{{- divf (mul $state (eq $nodes 1 | ternary 3 5)) $nodes 1073741824 | ceil | int -}}
{{- end -}}

{{/* agent.resources, with the memory limit and request `auto` resolved. */}}
{{- define "everstep.agentResources" -}}
{{- $resources := deepCopy .Values.agent.resources -}}
{{- if eq (toString ($resources.limits).memory) "auto" -}}
  {{- if include "everstep.isWholeJob" . -}}
    {{- $_ := set $resources.limits "memory" (printf "%dGi" (add 256 (include "everstep.snapshotGiB" .))) -}}
  {{- else -}}
    {{- /* The model's size is only a guess here, so the ranks fit the snapshots to the node's memory. */ -}}
    {{- $_ := unset $resources.limits "memory" -}}
  {{- end -}}
{{- end -}}
{{- if eq (toString ($resources.requests).memory) "auto" -}}
  {{- /* A pod that no node can hold would never train, so this stays below 1 TB for eight GPUs. */ -}}
  {{- $most := mul 112 (include "everstep.gpusPerNode" .) -}}
  {{- $request := printf "%dGi" (min $most (add 64 (include "everstep.snapshotGiB" .))) -}}
  {{- $limit := ($resources.limits).memory -}}
  {{- range dig "spec" "containers" list (.Values.agent.podTemplate | default dict) -}}
    {{- if eq .name "agent" }}{{ $limit = ((.resources).limits).memory | default $limit }}{{ end -}}
  {{- end -}}
  {{- /* Kubernetes rejects a request above the limit. */ -}}
  {{- if and $limit (lt (include "everstep.gibibytes" $limit | float64) (include "everstep.gibibytes" $request | float64)) -}}
    {{- $request = $limit -}}
  {{- end -}}
  {{- $_ := set $resources.requests "memory" $request -}}
{{- end -}}
{{- toYaml $resources -}}
{{- end -}}

{{/* Converts a Kubernetes quantity, such as 1.5Ti, to GiB. */}}
{{- define "everstep.gibibytes" -}}
{{- $units := dict "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 -}}
{{- $unit := regexFind "[A-Za-z]+$" (toString .) -}}
{{- divf (mulf (toString . | trimSuffix $unit) (get $units $unit | default 1)) $units.Gi -}}
{{- end -}}
