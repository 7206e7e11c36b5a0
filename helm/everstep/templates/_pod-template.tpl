{{/*
Merges the second map of a list into the first, in place. Sprig's functions replace whole lists, and
some take false and 0 for absent values.
*/}}
{{- define "everstep.merge" -}}
{{- $base := index . 0 -}}
{{- range $field, $new := index . 1 -}}
  {{- $old := get $base $field -}}
  {{- if kindIs "invalid" $new -}}
    {{- $_ := unset $base $field -}}
  {{- else if and (kindIs "map" $old) (kindIs "map" $new) -}}
    {{- include "everstep.merge" (list $old $new) -}}
  {{- else if and (kindIs "slice" $old) (kindIs "slice" $new) $new -}}
    {{- include "everstep.mergeList" (list $base $field $new) -}}
  {{- else -}}
    {{- $_ := set $base $field $new -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Merges items into a list. The arguments are a map, its field with the list, and the items. */}}
{{- define "everstep.mergeList" -}}
{{- $base := index . 0 -}}
{{- $field := index . 1 -}}
{{- $keys := dict "volumeMounts" "mountPath" "tolerations" "key" "topologySpreadConstraints" "topologyKey" -}}
{{- $key := get $keys $field | default "name" -}}
{{- $added := index . 2 -}}
{{- $items := list -}}
{{- /* A list of strings, such as a command, is replaced. */ -}}
{{- if kindIs "map" (first $added) -}}
  {{- range $item := get $base $field -}}
    {{- range $new := $added -}}
      {{- if and (hasKey $new $key) (eq (get $new $key) (get $item $key)) -}}
        {{- $added = without $added $new -}}
        {{- if has $field (list "containers" "initContainers") -}}
          {{- include "everstep.merge" (list $item $new) -}}
        {{- else -}}
          {{- /* Merging could give a volume or a variable two sources. */ -}}
          {{- $item = $new -}}
        {{- end -}}
      {{- end -}}
    {{- end -}}
    {{- $items = append $items $item -}}
  {{- end -}}
{{- end -}}
{{- $_ := set $base $field (concat $items $added) -}}
{{- end -}}

{{/* A pod with its podTemplate. The arguments are the root context, the component and its pod. */}}
{{- define "everstep.withPodTemplate" -}}
{{- $top := index . 0 -}}
{{- $component := index . 1 -}}
{{- with (get $top.Values $component).podTemplate -}}
  {{- include "everstep.checkPodTemplate" (list $top $component .) -}}
  {{- $pod := index $ 2 | fromYaml -}}
  {{- include "everstep.merge" (list $pod (deepCopy .)) -}}
  {{- /* Kubernetes would reject these combinations with the chart's defaults. */ -}}
  {{- range concat $pod.spec.containers ($pod.spec.initContainers | default list) -}}
    {{- $security := .securityContext | default dict -}}
    {{- if or $security.privileged (has "CAP_SYS_ADMIN" (dig "capabilities" "add" list $security)) -}}
      {{- $_ := unset $security "allowPrivilegeEscalation" -}}
    {{- end -}}
    {{- if eq (include "everstep.userOf" (list $pod .)) "0" -}}
      {{- $_ := set . "securityContext" (set $security "runAsNonRoot" false) -}}
    {{- end -}}
  {{- end -}}
  {{- if and $pod.spec.hostNetwork (not $pod.spec.dnsPolicy) -}}
    {{- $_ := set $pod.spec "dnsPolicy" "ClusterFirstWithHostNet" -}}
  {{- end -}}
  {{- toYaml $pod -}}
{{- else -}}
  {{- index . 2 -}}
{{- end -}}
{{- end -}}

{{/* The user ID of a container. The arguments are the pod and the container. */}}
{{- define "everstep.userOf" -}}
{{- $ofPod := dig "spec" "securityContext" "runAsUser" nil (first .) -}}
{{- dig "securityContext" "runAsUser" $ofPod (last .) | toJson -}}
{{- end -}}

{{- define "everstep.checkPodTemplate" -}}
{{- $top := index . 0 -}}
{{- $component := index . 1 -}}
{{- $template := index . 2 -}}
{{- range $label, $_ := include "everstep.selector" . | fromYaml -}}
  {{- if hasKey (dig "metadata" "labels" dict $template) $label -}}
    {{- fail (printf "%s.podTemplate sets the label %s, by which the chart finds its pods. Remove it." $component $label) -}}
  {{- end -}}
{{- end -}}
{{- range dig "spec" "containers" list $template -}}
  {{- if and (ne .name $component) (not .image) -}}
    {{- fail (printf "The container %s in %s.podTemplate has no image. Give a sidecar its image, or use the name %s to change everstep's container." .name $component $component) -}}
  {{- end -}}
  {{- if and (eq .name $component) .command (get $top.Values $component).source -}}
    {{- fail "agent.source has no effect, because agent.podTemplate replaces the agent's command. Remove one of them." -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Whether any pod of the job has its host's address. */}}
{{- define "everstep.usesHostNetwork" -}}
{{- $agents := dig "podTemplate" "spec" "hostNetwork" .Values.agent.hostNetwork .Values.agent -}}
{{- if or $agents (dig "podTemplate" "spec" "hostNetwork" false .Values.controller) }}true{{ end -}}
{{- end -}}
