{{/* Whether the values ask the bundled etcd for TLS with client certificates. */}}
{{- define "everstep.wantsEtcdTls" -}}
{{- $tls := .Values.etcd.tls -}}
{{- $needed := or .Values.etcd.tlsSecret (include "everstep.usesHostNetwork" .) -}}
{{- if and (eq .Values.etcd.mode "bundled") (or (eq $tls "always") (and (eq $tls "auto") $needed)) }}true{{ end -}}
{{- end -}}

{{- define "everstep.etcdTlsWarning" -}}
{{- if and (include "everstep.wantsEtcdTls" .) (not (include "everstep.hasEtcdTls" .)) -}}
WARNING: Any pod can connect to this job's etcd, which is installed without TLS. To protect it, run `everstep stop --save`, uninstall the job, and install it with etcd.tls set to always.
{{- end -}}
{{- end -}}

{{/*
Whether the bundled etcd has TLS. One that is installed stays as it is, because its members store
each other's URLs, and running agents would lose their connections.
*/}}
{{- define "everstep.hasEtcdTls" -}}
{{- if eq .Values.etcd.mode "bundled" -}}
  {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-etcd" (include "everstep.name" .)) -}}
    {{- if has "--client-cert-auth" (first .spec.template.spec.containers).args }}true{{ end -}}
  {{- else -}}
    {{- include "everstep.wantsEtcdTls" . -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* The Secret with the certificate for etcd, if there is one. */}}
{{- define "everstep.etcdSecret" -}}
{{- if .Values.etcd.tlsSecret -}}
  {{- .Values.etcd.tlsSecret -}}
{{- else if include "everstep.hasEtcdTls" . -}}
  {{- include "everstep.name" . }}-etcd-tls
{{- end -}}
{{- end -}}

{{- define "everstep.checkEtcdTls" -}}
{{- $tls := .Values.etcd.tls -}}
{{- $has := include "everstep.hasEtcdTls" . -}}
{{- $remedy := "Run `helm uninstall`, which saves the job, and install it again." -}}
{{- if eq .Values.etcd.mode "external" -}}
  {{- if ne $tls "auto" -}}
    {{- fail "etcd.tls has no effect on an external etcd. Remove it, and use etcd.tlsSecret for TLS." -}}
  {{- end -}}
{{- else if and (eq $tls "never") .Values.etcd.tlsSecret -}}
  {{- fail "etcd.tlsSecret is set, but etcd.tls is never. Remove one of them." -}}
{{- else if and (eq $tls "never") $has -}}
  {{- fail (print "An upgrade cannot turn off the TLS of the bundled etcd. " $remedy) -}}
{{- else if and (include "everstep.wantsEtcdTls" .) (not $has) -}}
  {{- /* A release that already runs without a NetworkPolicy only gets a warning. */ -}}
  {{- $policy := lookup "networking.k8s.io/v1" "NetworkPolicy" .Release.Namespace (include "everstep.name" .) -}}
  {{- if or $policy (eq $tls "always") .Values.etcd.tlsSecret -}}
    {{- fail (print "With hostNetwork, etcd.tls or etcd.tlsSecret, the bundled etcd needs TLS, which an upgrade cannot turn on. " $remedy " To go on without TLS, set etcd.tls to never.") -}}
  {{- end -}}
{{- end -}}
{{- end -}}
