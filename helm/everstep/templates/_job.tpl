{{- define "everstep.nodes" -}}
{{- .Values.nodes | default (dig "cluster" "nodes" 0 .Values.job) | int -}}
{{- end -}}

{{- define "everstep.gpusPerNode" -}}
{{- .Values.gpusPerNode | default (dig "cluster" "devices_per_node" 0 .Values.job) | int -}}
{{- end -}}

{{/* Whether `job` is the output of a dry run, with the settings that follow from the script's arguments. */}}
{{- define "everstep.isWholeJob" -}}
{{- $train := dig "train" dict .Values.job -}}
{{- if and $train.steps $train.global_batch_size $train.micro_batch_size $train.seq_length }}true{{ end -}}
{{- end -}}

{{- define "everstep.graceSeconds" -}}
{{- add (ceil (dig "health" "drain_timeout_seconds" 600 .Values.job)) 30 -}}
{{- end -}}

{{- define "everstep.etcdEndpoints" -}}
{{- if eq .Values.etcd.mode "external" -}}
{{ toJson .Values.etcd.endpoints }}
{{- else -}}
{{ list (printf "%s-etcd-ready.%s.svc:2379" (include "everstep.name" .) .Release.Namespace) | toJson }}
{{- end -}}
{{- end -}}

{{/* The job file that everstep reads. */}}
{{- define "everstep.job" -}}
{{- $job := deepCopy .Values.job -}}
{{- $store := dict "kind" "etcd" "endpoints" (include "everstep.etcdEndpoints" . | fromJsonArray) -}}
{{- with .Values.etcd.prefix }}{{ $_ := set $store "prefix" . }}{{ end -}}
{{- with .Values.etcd.user }}
{{- $_ := set $store "user" . }}
{{- $_ := set $store "password_env" "EVERSTEP_STORE_PASSWORD" }}
{{- end -}}
{{- if and (include "everstep.etcdSecret" .) (ne (include "everstep.etcdTls" .) "default") }}
{{- $_ := set $store "ca" "/etc/everstep-etcd/ca.crt" }}
{{- $_ := set $store "cert" "/etc/everstep-etcd/tls.crt" }}
{{- $_ := set $store "key" "/etc/everstep-etcd/tls.key" }}
{{- end -}}
{{- with .Values.etcd.serverName }}{{ $_ := set $store "server_name" . }}{{ end -}}
{{- /* These timeouts allow for slow image pulls, long queues, and replacing lost machines. */ -}}
{{- $waits := dict "start_timeout_seconds" 3600 "return_timeout_seconds" 86400 -}}
{{- $size := dict "nodes" (include "everstep.nodes" . | int) "devices_per_node" (include "everstep.gpusPerNode" . | int) -}}
{{- $_ := set $job "cluster" (merge ($job.cluster | default dict) $size $waits) -}}
{{- with .Values.script -}}
{{- $script := dict "path" . "arguments" ($.Values.args | default list) -}}
{{- $_ := set $job "script" (merge $script ($job.script | default dict)) -}}
{{- end -}}
{{- if kindIs "slice" (dig "script" "arguments" "" $job) -}}
{{- $words := list -}}
{{- /* Helm reads all numbers as floats, and toString would turn 1000000 into 1e+06. */ -}}
{{- range $job.script.arguments }}{{ $words = append $words (kindIs "string" . | ternary . (toJson .)) }}{{ end -}}
{{- $_ := set $job.script "arguments" $words -}}
{{- end -}}
{{- $_ := set $job "job" ($job.job | default (include "everstep.name" .)) -}}
{{- with (.Values.notify).command -}}
{{- $_ := set $job "notify" (merge (dict "command" .) ($job.notify | default dict)) -}}
{{- end -}}
{{- $_ := set $job "store" $store -}}
{{- $_ := set $job "metrics" (dict "port" 9400 "agent_port" 9401) -}}
{{- if or (include "everstep.watches" .) (include "everstep.replacesLostPods" .) -}}
{{- $agents := include "everstep.selector" (list . "agent") | fromYaml -}}
{{- $labels := list -}}
{{- range $name, $value := $agents }}{{ $labels = append $labels (printf "%s=%s" $name $value) }}{{ end -}}
{{- $places := dict "namespace" .Release.Namespace "pods" (join "," $labels) -}}
{{- $_ := set $job "kubernetes" (merge $places $job.kubernetes) -}}
{{- end -}}
{{ toYaml $job }}
{{- end -}}
