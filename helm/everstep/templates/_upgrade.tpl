{{- define "everstep.hasUpgradeHook" -}}
{{- if ne (toString .Values.upgradeHook) "false" }}true{{ end -}}
{{- end -}}

{{/* Rejects an upgrade that the API server would reject halfway, and says what to do. */}}
{{- define "everstep.checkUpgrade" -}}
{{- $namespace := .Release.Namespace -}}
{{- $claim := include "everstep.claim" . -}}
{{- if not (include "everstep.existingClaim" .) -}}
{{- with lookup "v1" "PersistentVolumeClaim" $namespace $claim -}}
{{- $wanted := $.Values.runDirectory -}}
{{- if ne (first .spec.accessModes) $wanted.accessMode -}}
{{- fail (printf "The claim %s is %s, which cannot be changed to %s. Revert runDirectory.accessMode, or name another claim in runDirectory.existingClaim." $claim (first .spec.accessModes) $wanted.accessMode) -}}
{{- end -}}
{{- if and $wanted.storageClass (ne (.spec.storageClassName | default "") $wanted.storageClass) -}}
{{- fail (printf "The claim %s has the storage class %q, which cannot be changed to %q. Revert runDirectory.storageClass, or name another claim in runDirectory.existingClaim." $claim (.spec.storageClassName | default "") $wanted.storageClass) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if eq .Values.etcd.mode "bundled" -}}
{{- $etcd := printf "%s-etcd" (include "everstep.name" .) -}}
{{- with lookup "apps/v1" "StatefulSet" $namespace $etcd -}}
{{- $size := (first .spec.volumeClaimTemplates).spec.resources.requests.storage -}}
{{- if ne $size $.Values.etcd.size -}}
{{- fail (printf "The size of etcd's volumes is %s, which cannot be changed to %s. Revert etcd.size, or run `kubectl delete statefulset %s --cascade=orphan` and upgrade again." $size $.Values.etcd.size $etcd) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Rejects a change to the pod template of a Job or JobSet, which is immutable. */}}
{{- define "everstep.checkJob" -}}
{{- $top := index . 0 -}}
{{- $version := index . 1 -}}
{{- $kind := index . 2 -}}
{{- $name := printf "%s-agent" (include "everstep.name" $top) -}}
{{- with lookup $version $kind $top.Release.Namespace $name -}}
{{- if ne (index .metadata.annotations "everstep/pods") (index $ 3) -}}
{{- fail (printf "The %s %s cannot be changed. Stop the job with `everstep stop --save`, run `kubectl delete %s %s`, and upgrade again." $kind $name ($kind | lower) $name) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The pod that applies an upgrade. It is a controller's pod, without sidecars, which never exit. */}}
{{- define "everstep.upgradePod" -}}
{{- $pod := include "everstep.controllerPod" . | fromYaml -}}
{{- $pods := printf "app.kubernetes.io/name=everstep,app.kubernetes.io/instance=%s,app.kubernetes.io/component" .Release.Name -}}
{{- $args := list "--run-dir" (include "everstep.runDir" .) "--image=$(EVERSTEP_IMAGE)" (print "--namespace=" .Release.Namespace) -}}
{{- $hasAccess := include "everstep.hasApiAccess" . | empty | not -}}
{{- if $hasAccess }}{{ $args = append $args (printf "--controllers=%s=controller" $pods) }}{{ end -}}
{{- if and $hasAccess (eq .Values.agent.workload "statefulset") }}{{ $args = append $args (printf "--agents=%s=agent" $pods) }}{{ end -}}
{{- $job := include "everstep.job" . -}}
{{- $agent := include "everstep.agentPod" . -}}
{{- range (first (fromYaml $agent).spec.containers).volumeMounts -}}
{{- if hasPrefix (print (clean .mountPath) "/") (print ((fromYaml $job).script).path "/") -}}
{{- $args = append $args "--mounted-script" | uniq -}}
{{- end -}}
{{- end -}}
{{- if not .Release.IsUpgrade -}}
{{- /* Tools that only render the chart run the hook at every sync. */ -}}
{{- $args = append $args (print "--checksum=" (print $job $agent (toYaml $pod) | sha256sum)) -}}
{{- end -}}
{{- $container := dict "name" "upgrade" "command" (list "everstep" "upgrade" "/etc/everstep/job.yaml") "args" $args -}}
{{- $container = merge $container (omit (first $pod.spec.containers) "ports" "startupProbe" "livenessProbe" "readinessProbe") -}}
{{- $spec := dict "containers" (list $container) "restartPolicy" "Never" "automountServiceAccountToken" $hasAccess "serviceAccountName" (printf "%s-upgrade" (include "everstep.name" .)) "terminationGracePeriodSeconds" 1 -}}
{{- if not (include "everstep.isShared" .) -}}
{{- /* Only the controller's node can mount the run directory. */ -}}
{{- $controllers := dict "matchLabels" (include "everstep.selector" (list . "controller") | fromYaml) -}}
{{- $beside := list (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $controllers) -}}
{{- $_ := set $spec "affinity" (dict "podAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" $beside)) -}}
{{- end -}}
{{- $_ := set $pod "spec" (merge $spec (omit $pod.spec "topologySpreadConstraints")) -}}
{{- $_ := set $pod.metadata.labels "app.kubernetes.io/component" "upgrade" -}}
{{- toYaml $pod -}}
{{- end -}}
