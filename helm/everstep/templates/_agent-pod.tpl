{{/* The pod template of one node, for all workload kinds. */}}
{{- define "everstep.agentPod" -}}
{{- include "everstep.withPodTemplate" (list . "agent" (include "everstep.defaultAgentPod" .)) -}}
{{- end -}}

{{- define "everstep.defaultAgentPod" -}}
metadata:
  labels: {{- include "everstep.labels" (list . "agent") | nindent 4 }}
  {{- with .Values.pods.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  serviceAccountName: {{ include "everstep.name" . }}-agent
  automountServiceAccountToken: false
  # On SIGTERM the agent drains its node, which takes until the current step is done.
  terminationGracePeriodSeconds: {{ include "everstep.graceSeconds" . }}
  {{- if ne .Values.agent.workload "statefulset" }}
  restartPolicy: Never
  {{- end }}
  {{- include "everstep.podSecurity" . | nindent 2 }}
  {{- include "everstep.pullSecrets" . | nindent 2 }}
  {{- with .Values.agent.priorityClassName }}
  priorityClassName: {{ . }}
  {{- end }}
  {{- with .Values.agent.runtimeClassName }}
  runtimeClassName: {{ . }}
  {{- end }}
  {{- if .Values.agent.hostNetwork }}
  hostNetwork: true
  dnsPolicy: ClusterFirstWithHostNet
  {{- end }}
  {{- with .Values.agent.nodeSelector }}
  nodeSelector: {{- toYaml . | nindent 4 }}
  {{- end }}
  tolerations:
    {{- range list "not-ready" "unreachable" }}
    - key: node.kubernetes.io/{{ . }}
      operator: Exists
      effect: NoExecute
      tolerationSeconds: 30
    {{- end }}
    {{- with .Values.agent.tolerations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- $antiAffinity := and .Values.agent.apart .Values.agent.antiAffinity }}
  {{- if or $antiAffinity .Values.agent.topologyKey }}
  affinity:
    {{- if $antiAffinity }}
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "everstep.selector" (list . "agent") | nindent 14 }}
    {{- end }}
    {{- with .Values.agent.topologyKey }}
    podAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: {{ . }}
            labelSelector:
              matchLabels: {{- include "everstep.selector" (list $ "agent") | nindent 16 }}
    {{- end }}
  {{- end }}
  containers:
    - name: agent
      image: {{ include "everstep.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      {{- with .Values.agent.source }}
      command:
        - bash
        - -c
        # The script must not see the agent's arguments. With exec, the agent gets SIGTERM.
        - |
          everstep_source=$1 everstep_command=("${@:2}")
          set --
          source "$everstep_source" || { echo "agent.source: $everstep_source returned $?." >&2; exit 1; }
          exec "${everstep_command[@]}"
        - bash
        - {{ quote . }}
        - everstep
        - agent
        - /etc/everstep/job.yaml
      {{- else }}
      command: [everstep, agent, /etc/everstep/job.yaml]
      {{- end }}
      args:
        - --node=auto
        - --run-dir={{ include "everstep.runDir" . }}
        {{- if eq .Values.agent.workload "statefulset" }}
        - --linger
        {{- else }}
        - --drained-exit-code={{ include "everstep.drainedExitCode" . }}
        {{- end }}
      env:
        {{- if not (dig "cluster" "network" "" .Values.job) }}
        # Other nodes connect to the pod's IP address, so they need no DNS lookup.
        - name: EVERSTEP_HOST
          valueFrom:
            fieldRef: {fieldPath: status.podIP}
        {{- end }}
        {{- if and (eq .Values.agent.workload "statefulset") (semverCompare ">=1.28.0-0" .Capabilities.KubeVersion.Version) }}
        # Before Kubernetes 1.28, the index comes from the hostname, which fails with hostNetwork.
        - name: EVERSTEP_NODE
          valueFrom:
            fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
        {{- end }}
        {{- if and (eq .Values.agent.workload "statefulset") (include "everstep.hasApiAccess" .) }}
        # An agent without usable GPUs asks the leading controller to delete this pod.
        - name: EVERSTEP_KUBE_POD_UID
          valueFrom:
            fieldRef: {fieldPath: metadata.uid}
        {{- end }}
        - name: EVERSTEP_KUBE_NODE
          valueFrom:
            fieldRef: {fieldPath: spec.nodeName}
        # Without a limit, this is the memory that the node allows all of its pods.
        - name: EVERSTEP_KUBE_MEMORY
          valueFrom:
            resourceFieldRef: {resource: limits.memory}
        {{- include "everstep.environment" . | nindent 8 }}
      ports:
        - {name: metrics, containerPort: 9401, protocol: TCP}
      {{- include "everstep.probes" . | nindent 6 }}
      terminationMessagePolicy: FallbackToLogsOnError
      {{- include "everstep.containerSecurity" . | nindent 6 }}
      {{- $resources := include "everstep.agentResources" . | fromYaml }}
      {{- with .Values.agent.deviceResource }}
      {{- $limits := merge (dict . (include "everstep.gpusPerNode" $ | int)) ($resources.limits | default dict) }}
      {{- $_ := set $resources "limits" $limits }}
      {{- end }}
      resources: {{- toYaml $resources | nindent 8 }}
      volumeMounts:
        {{- include "everstep.mounts" . | nindent 8 }}
        - name: shared-memory
          mountPath: /dev/shm
  volumes:
    {{- include "everstep.volumes" . | nindent 4 }}
    - name: shared-memory
      emptyDir:
        medium: Memory
        sizeLimit: {{ .Values.agent.sharedMemory }}
    - name: run
      {{- if include "everstep.isShared" . }}
      persistentVolumeClaim:
        claimName: {{ include "everstep.claim" . }}
      {{- else }}
      # This volume holds only logs.
      emptyDir: {}
      {{- end }}
{{- end -}}

{{/* After exit code 0, a Job would consider the pod complete, and never replace it. */}}
{{- define "everstep.drainedExitCode" -}}75{{- end -}}

{{/* The specification of an Indexed Job: one pod per node, which is replaced until the job has ended. */}}
{{- define "everstep.indexedJob" -}}
completionMode: Indexed
completions: {{ include "everstep.nodes" . }}
parallelism: {{ include "everstep.nodes" . }}
backoffLimitPerIndex: 1000
podReplacementPolicy: Failed
podFailurePolicy:
  rules:
    - action: Ignore
      onPodConditions:
        - {type: DisruptionTarget, status: "True"}
    - action: Ignore
      # Older Kubernetes schemas require this field.
      onPodConditions: []
      onExitCodes:
        containerName: agent
        operator: In
        values: [{{ include "everstep.drainedExitCode" . }}]
    # A new pod cannot help a job that has halted or failed, or computed wrong results.
    {{- /* Code 2 means that one node was refused, while the others may be training. */}}
    - action: FailJob
      onPodConditions: []
      onExitCodes:
        containerName: agent
        operator: In
        {{- /* Only the pods of a release with the hook resume a job that saved or was interrupted. */}}
        values: [3, 4, 16, 17{{ if not (include "everstep.hasUpgradeHook" .) }}, 18, 130{{ end }}]
template: {{- include "everstep.agentPod" . | nindent 2 }}
{{- end -}}
