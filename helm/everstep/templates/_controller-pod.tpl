{{- define "everstep.controllerPod" -}}
{{- include "everstep.withPodTemplate" (list . "controller" (include "everstep.defaultControllerPod" .)) -}}
{{- end -}}

{{- define "everstep.defaultControllerPod" -}}
metadata:
  labels: {{- include "everstep.labels" (list . "controller") | nindent 4 }}
  annotations:
    {{- if include "everstep.hasUpgradeHook" . }}
    # Other changes reach the running job through the upgrade hook.
    checksum/job: {{ pick (include "everstep.job" . | fromYaml) "store" "notify" "kubernetes" | toYaml | sha256sum }}
    {{- else }}
    checksum/job: {{ include "everstep.job" . | sha256sum }}
    {{- end }}
    {{- with .Values.pods.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  serviceAccountName: {{ include "everstep.name" . }}-controller
  # The leader stays for as long as nodes drain, in order to save the job.
  terminationGracePeriodSeconds: {{ include "everstep.graceSeconds" . }}
  automountServiceAccountToken: {{ include "everstep.hasApiAccess" . | default "false" }}
  {{- include "everstep.podSecurity" . | nindent 2 }}
  {{- include "everstep.pullSecrets" . | nindent 2 }}
  {{- with .Values.controller.priorityClassName }}
  priorityClassName: {{ . }}
  {{- end }}
  {{- with .Values.controller.nodeSelector }}
  nodeSelector: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.controller.tolerations }}
  tolerations: {{- toYaml . | nindent 4 }}
  {{- end }}
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{- include "everstep.selector" (list . "controller") | nindent 10 }}
  containers:
    - name: controller
      image: {{ include "everstep.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [everstep, controller, /etc/everstep/job.yaml]
      args: [--run-dir, {{ include "everstep.runDir" . }}, --name, $(POD_NAME), --linger]
      env:
        - name: POD_NAME
          valueFrom:
            fieldRef: {fieldPath: metadata.name}
        {{- if include "everstep.hasApiAccess" . }}
        {{- include "everstep.agentPodVariables" . | nindent 8 }}
        {{- end }}
        {{- include "everstep.environment" . | nindent 8 }}
      {{- with (.Values.notify).secret }}
      envFrom:
        - secretRef: {name: {{ . | quote }}}
      {{- end }}
      ports:
        - {name: metrics, containerPort: 9400, protocol: TCP}
      {{- include "everstep.probes" . | nindent 6 }}
      terminationMessagePolicy: FallbackToLogsOnError
      {{- include "everstep.containerSecurity" . | nindent 6 }}
      resources: {{- toYaml .Values.controller.resources | nindent 8 }}
      volumeMounts: {{- include "everstep.mounts" . | nindent 8 }}
  volumes:
    {{- include "everstep.volumes" . | nindent 4 }}
    - name: run
      persistentVolumeClaim:
        claimName: {{ include "everstep.claim" . }}
{{- end -}}
