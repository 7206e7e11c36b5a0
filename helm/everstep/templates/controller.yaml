apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "everstep.name" . }}-controller
  labels: {{- include "everstep.labels" (list . "controller") | nindent 4 }}
spec:
  replicas: {{ .Values.controller.replicas }}
  strategy:
    {{- if include "everstep.isShared" . }}
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
    {{- else }}
    type: Recreate
    {{- end }}
  selector:
    matchLabels: {{- include "everstep.selector" (list . "controller") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "everstep.labels" (list . "controller") | nindent 8 }}
      annotations:
        checksum/job: {{ include "everstep.job" . | sha256sum }}
        {{- with .Values.pods.annotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "everstep.name" . }}-controller
      # The leader stays for as long as nodes drain, in order to save the job.
      terminationGracePeriodSeconds: {{ include "everstep.graceSeconds" . }}
      automountServiceAccountToken: {{ include "everstep.watches" . | default "false" }}
      {{- include "everstep.podSecurity" . | nindent 6 }}
      {{- include "everstep.pullSecrets" . | nindent 6 }}
      {{- with .Values.controller.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.controller.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.controller.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "everstep.selector" (list . "controller") | nindent 14 }}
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
            {{- include "everstep.environment" . | nindent 12 }}
          ports:
            - {name: metrics, containerPort: 9400, protocol: TCP}
          {{- include "everstep.probes" . | nindent 10 }}
          {{- include "everstep.containerSecurity" . | nindent 10 }}
          resources: {{- toYaml .Values.controller.resources | nindent 12 }}
          volumeMounts: {{- include "everstep.mounts" . | nindent 12 }}
      volumes:
        {{- include "everstep.volumes" . | nindent 8 }}
        - name: run
          persistentVolumeClaim:
            claimName: {{ include "everstep.claim" . }}
