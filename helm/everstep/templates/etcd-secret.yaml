{{- if and (include "everstep.hasEtcdTls" .) (not .Values.etcd.tlsSecret) }}
{{- $name := include "everstep.etcdSecret" . -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "everstep.labels" (list . "etcd") | nindent 4 }}
  annotations:
    # After an uninstall, pods still use it while they save, possibly beside those of a new install.
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
# Tools that only render the chart generate a new certificate each time, which would cut off the job.
immutable: true
data:
  {{- with lookup "v1" "Secret" .Release.Namespace $name }}
  {{- toYaml .data | nindent 2 }}
  {{- else }}
  {{- $etcd := printf "%s-etcd" (include "everstep.name" .) }}
  {{- $domain := printf "%s.svc" .Release.Namespace }}
  {{- $hosts := list (printf "%s.%s" $etcd $domain) (printf "%s-ready.%s" $etcd $domain) }}
  {{- /* With a wildcard, members would need reverse DNS to accept each other. */}}
  {{- range until 3 }}{{ $hosts = append $hosts (printf "%s-%d.%s-peers.%s" $etcd . $etcd $domain) }}{{ end }}
  {{- $authority := genCA (print $etcd "-ca") 3650 }}
  {{- /* The loopback address is for etcdctl in a member's pod, and for `kubectl port-forward`. */}}
  {{- $certificate := genSignedCert $etcd (list "127.0.0.1") $hosts 3650 $authority }}
  ca.crt: {{ b64enc $authority.Cert }}
  tls.crt: {{ b64enc $certificate.Cert }}
  tls.key: {{ b64enc $certificate.Key }}
  {{- end }}
{{- end }}
