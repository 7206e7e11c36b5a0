{{- define "everstep.name" -}}
{{- .Release.Name | trunc 40 | trimSuffix "-" -}}
{{- end -}}

{{/* The labels of an object. The argument is a list of the root context and the component. */}}
{{- define "everstep.labels" -}}
{{- $top := index . 0 -}}
helm.sh/chart: {{ $top.Chart.Name }}-{{ $top.Chart.Version | replace "+" "_" }}
app.kubernetes.io/version: {{ $top.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ $top.Release.Service }}
{{ include "everstep.selector" . }}
{{- end -}}

{{- define "everstep.selector" -}}
{{- $top := index . 0 -}}
app.kubernetes.io/name: everstep
app.kubernetes.io/instance: {{ $top.Release.Name }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end -}}

{{- define "everstep.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end -}}

{{- define "everstep.claim" -}}
{{ .Values.runDirectory.existingClaim | default (printf "%s-run" (include "everstep.name" .)) }}
{{- end -}}

{{/* Whether agents can mount the run directory too. */}}
{{- define "everstep.isShared" -}}
{{- if eq .Values.runDirectory.accessMode "ReadWriteMany" }}true{{ end -}}
{{- end -}}

{{/* Pod Security "restricted". */}}
{{- define "everstep.podSecurity" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Checking the owner of every file in the run directory would take minutes.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- end -}}

{{- define "everstep.pullSecrets" -}}
{{- with .Values.image.pullSecrets -}}
imagePullSecrets: {{- range . }}
  - name: {{ . }}
{{- end }}
{{- end }}
{{- end -}}

{{- define "everstep.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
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
{{- if .Values.etcd.tlsSecret }}
{{- $_ := set $store "ca" "/etc/everstep-etcd/ca.crt" }}
{{- $_ := set $store "cert" "/etc/everstep-etcd/tls.crt" }}
{{- $_ := set $store "key" "/etc/everstep-etcd/tls.key" }}
{{- end -}}
{{- with .Values.etcd.serverName }}{{ $_ := set $store "server_name" . }}{{ end -}}
{{- /* These timeouts allow for slow image pulls, long queues, and replacing lost machines. */ -}}
{{- $waits := dict "start_timeout_seconds" 3600 "return_timeout_seconds" 86400 -}}
{{- $_ := set $job "cluster" (merge $job.cluster $waits) -}}
{{- $_ := set $job "job" ($job.job | default (include "everstep.name" .)) -}}
{{- $_ := set $job "store" $store -}}
{{- $_ := set $job "metrics" (dict "port" 9400 "agent_port" 9401) -}}
{{- if include "everstep.watches" . -}}
{{- $agents := include "everstep.selector" (list . "agent") | fromYaml -}}
{{- $labels := list -}}
{{- range $name, $value := $agents }}{{ $labels = append $labels (printf "%s=%s" $name $value) }}{{ end -}}
{{- $places := dict "namespace" .Release.Namespace "pods" (join "," $labels) -}}
{{- $_ := set $job "kubernetes" (merge $places $job.kubernetes) -}}
{{- end -}}
{{ toYaml $job }}
{{- end -}}

{{/* Whether controllers watch the Kubernetes nodes. */}}
{{- define "everstep.watches" -}}
{{- if dig "kubernetes" "watch" false .Values.job }}true{{ end -}}
{{- end -}}

{{/* The volumes of all everstep pods, and their mount points. */}}
{{- define "everstep.volumes" -}}
- name: job
  configMap:
    name: {{ include "everstep.name" . }}-job
- name: scratch
  emptyDir: {}
{{- with .Values.etcd.tlsSecret }}
- name: etcd-tls
  secret:
    secretName: {{ . }}
{{- end }}
{{- with .Values.pods.volumes }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{- define "everstep.mounts" -}}
- name: job
  mountPath: /etc/everstep
  readOnly: true
- name: scratch
  mountPath: /tmp
- name: run
  mountPath: {{ .Values.runDirectory.path }}
{{- if .Values.etcd.tlsSecret }}
- name: etcd-tls
  mountPath: /etc/everstep-etcd
  readOnly: true
{{- end }}
{{- with .Values.pods.volumeMounts }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* Environment variables that are the same in all pods of everstep. */}}
{{- define "everstep.environment" -}}
- {name: HOME, value: /tmp}
{{- with .Values.etcd.authSecret }}
- name: EVERSTEP_STORE_PASSWORD
  valueFrom:
    secretKeyRef:
      name: {{ . }}
      key: password
{{- end }}
{{- with .Values.pods.env }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* Probes check the process, and not the job, so that a recovering node is not restarted. */}}
{{- define "everstep.probes" -}}
startupProbe:
  httpGet: {path: /healthz, port: metrics}
  periodSeconds: 10
  failureThreshold: 360
livenessProbe:
  httpGet: {path: /healthz, port: metrics}
  periodSeconds: 20
  timeoutSeconds: 10
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: metrics}
  periodSeconds: 10
  timeoutSeconds: 5
{{- end -}}

{{- define "everstep.deviceCount" -}}
{{- mul (.Values.job.cluster.nodes | int) (.Values.job.cluster.devices_per_node | int) -}}
{{- end -}}

{{/* Rejects values that cannot work, and says how to fix them. */}}
{{- define "everstep.check" -}}
{{- $cluster := .Values.job.cluster | default dict -}}
{{- if not (and $cluster.nodes $cluster.devices_per_node) -}}
{{- fail "Set job.cluster.nodes (the number of pods) and job.cluster.devices_per_node (the GPUs per pod) to 1 or more." -}}
{{- end -}}
{{- $parallel := .Values.job.parallel | default dict -}}
{{- $tensor := $parallel.tensor | default 1 | int -}}
{{- $pipeline := $parallel.pipeline | default 1 | int -}}
{{- $replicas := $parallel.replicas | default 1 | int -}}
{{- $spares := $cluster.spare_devices | default 0 | int -}}
{{- $needed := add (mul $tensor $pipeline $replicas) $spares -}}
{{- $there := include "everstep.deviceCount" . | int64 -}}
{{- if ne $needed $there -}}
{{- fail (printf "The job needs %d GPUs (tensor %d x pipeline %d x replicas %d, plus %d spares), but job.cluster has %d (%v nodes x %v GPUs). Change job.parallel or job.cluster." $needed $tensor $pipeline $replicas $spares $there $cluster.nodes $cluster.devices_per_node) -}}
{{- end -}}
{{- $perNode := $cluster.devices_per_node | int -}}
{{- $most := add (mul $tensor $pipeline ($parallel.max_replicas | default $replicas | int)) $spares -}}
{{- $mostPods := div (add $most $perNode -1) $perNode -}}
{{- if gt (.Values.agent.pods | int64) $mostPods -}}
{{- fail (printf "agent.pods is %v, but the job can use at most %d nodes. Lower agent.pods, or raise job.parallel.max_replicas." .Values.agent.pods $mostPods) -}}
{{- end -}}
{{- if and .Values.agent.pods (ne .Values.agent.workload "statefulset") -}}
{{- fail (printf "agent.pods is %v, but a %s workload has a fixed number of pods. Set agent.pods to 0, or agent.workload to statefulset." .Values.agent.pods .Values.agent.workload) -}}
{{- end -}}
{{- if not (include "everstep.isShared" .) -}}
{{- if gt (.Values.controller.replicas | int) 1 -}}
{{- fail (printf "controller.replicas is %v, but a %s volume serves only one controller. Set runDirectory.accessMode to ReadWriteMany, or controller.replicas to 1." .Values.controller.replicas .Values.runDirectory.accessMode) -}}
{{- end -}}
{{- $checkpoint := .Values.job.checkpoint | default dict -}}
{{- $saves := or (not (hasKey $checkpoint "every_seconds")) $checkpoint.every_seconds $checkpoint.every_steps -}}
{{- if and $saves (not $checkpoint.location) -}}
{{- fail (printf "Agents cannot write checkpoints to a %s volume. Set job.checkpoint.location to storage that all nodes can reach, or runDirectory.accessMode to ReadWriteMany." .Values.runDirectory.accessMode) -}}
{{- end -}}
{{- end -}}
{{- $signals := .Values.job.kubernetes | default dict -}}
{{- if and $signals.replace_lost_pods_after_seconds (not $signals.watch) -}}
{{- fail "job.kubernetes.replace_lost_pods_after_seconds works only if the controllers watch the nodes. Set job.kubernetes.watch to true." -}}
{{- end -}}
{{- if and (eq .Values.etcd.mode "external") (not .Values.etcd.endpoints) -}}
{{- fail "etcd.mode is external, but etcd.endpoints is empty. List the host:port of each etcd member, or set etcd.mode to bundled." -}}
{{- end -}}
{{- if and .Values.etcd.user (not .Values.etcd.authSecret) -}}
{{- fail (printf "etcd.user is %s, but etcd.authSecret is not set. Set it to the name of the Secret with the password." .Values.etcd.user) -}}
{{- end -}}
{{- end -}}
