{{/* The warnings in the notes of an install or upgrade, each on a line of its own. */}}
{{- define "everstep.warnings" -}}
{{- include "everstep.ignoredValues" . -}}
{{- include "everstep.podWarnings" . -}}
{{- with include "everstep.etcdTlsWarning" . }}
{{ . }}
{{- end -}}
{{- end -}}

{{/* These values do no harm, so they are not errors. */}}
{{- define "everstep.ignoredValues" -}}
{{- if and .Values.agent.queue (eq .Values.agent.workload "statefulset") }}
WARNING: agent.queue has no effect on a StatefulSet. Set agent.workload to job or jobset.
{{- end -}}
{{- $run := .Values.runDirectory -}}
{{- if and (include "everstep.existingClaim" .) (or $run.storageClass (ne $run.size "1Ti")) }}
WARNING: runDirectory.size and runDirectory.storageClass have no effect on the existing claim {{ include "everstep.claim" . }}.
{{- end -}}
{{- if and (include "everstep.runsOnVolume" .) (ne $run.path "/var/lib/everstep") }}
WARNING: runDirectory.path has no effect without runDirectory.existingClaim. The run directory is {{ include "everstep.runDir" . }}.
{{- end -}}
{{- $etcd := .Values.etcd -}}
{{- if eq $etcd.mode "external" -}}
{{- range $name, $default := dict "size" "8Gi" "storageClass" "" "nodeSelector" dict "tolerations" list -}}
{{- if and (get $etcd $name) (not (deepEqual (get $etcd $name) $default)) }}
WARNING: etcd.{{ $name }} has no effect on an external etcd.
{{- end -}}
{{- end -}}
{{- else if $etcd.endpoints }}
WARNING: etcd.endpoints has no effect on the bundled etcd. Set etcd.mode to external.
{{- end -}}
{{- if and $etcd.authSecret (not $etcd.user) }}
WARNING: etcd.authSecret has no effect without etcd.user.
{{- end -}}
{{- if and .Values.networkPolicy.enabled (include "everstep.usesHostNetwork" .) }}
WARNING: networkPolicy.enabled has no effect with hostNetwork. Protect the nodes with a firewall, and set it to false.
{{- end -}}
{{- end -}}

{{- define "everstep.podWarnings" -}}
{{- $pod := include "everstep.agentPod" . | fromYaml -}}
{{- $agent := first $pod.spec.containers -}}
{{- $user := include "everstep.userOf" (list $pod $agent) -}}
{{- if and (ne $user "0") (or ($agent.securityContext).privileged (($agent.securityContext).capabilities).add) }}
WARNING: The agents run as user {{ $user }}, but added capabilities, such as IPC_LOCK, work only for root. Set pods.user to 0.
{{- end -}}
{{- $controller := include "everstep.controllerPod" . | fromYaml -}}
{{- $other := include "everstep.userOf" (list $controller (first $controller.spec.containers)) -}}
{{- if ne $user $other }}
WARNING: The agents run as user {{ $user }} and the controllers as {{ $other }}, but they write to the same directories. Use pods.user for both.
{{- end -}}
{{- if and (or $pod.spec.nodeSelector ($pod.spec.affinity).nodeAffinity) (not (or $controller.spec.nodeSelector $controller.spec.affinity)) }}
WARNING: The agents select their nodes, but the controllers pull the same image onto any node. Set controller.nodeSelector to nodes with its CPU architecture and enough disk space.
{{- end -}}
{{- $job := include "everstep.job" . | fromYaml -}}
{{- $attached := pick ($pod.metadata.annotations | default dict) "k8s.v1.cni.cncf.io/networks" "networking.gke.io/interfaces" -}}
{{- $isNamed := or $job.cluster.network $job.cluster.snapshot_network -}}
{{- if and $attached .Values.networkPolicy.enabled (not $isNamed) }}
WARNING: Snapshots may cross the agents' secondary networks, which the NetworkPolicy does not cover. Set job.cluster.snapshot_network to an interface that you trust, such as eth0.
{{- end -}}
{{- $needed := include "everstep.snapshotGiB" . -}}
{{- $isShort := false -}}
{{- range $kind := list "limit" "request" -}}
{{- with dig "resources" (print $kind "s") "memory" "" $agent -}}
{{- if and (not $isShort) (lt (include "everstep.gibibytes" . | float64) (float64 $needed)) }}
WARNING: The agents' memory {{ $kind }} is {{ . }}, but each node's snapshots and saves need {{ $needed }}Gi. Raise agent.resources.{{ $kind }}s.memory.
{{- $isShort = true -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
