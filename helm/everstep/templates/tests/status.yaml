apiVersion: v1
kind: Pod
metadata:
  name: {{ include "everstep.name" . }}-status
  labels: {{- include "everstep.labels" (list . "test") | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- include "everstep.podSecurity" . | nindent 2 }}
  {{- include "everstep.pullSecrets" . | nindent 2 }}
  {{- /* Not every node can run the training image. */}}
  {{- with pick (include "everstep.controllerPod" . | fromYaml).spec "nodeSelector" "tolerations" "affinity" }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  containers:
    - name: status
      image: {{ include "everstep.image" . }}
      {{- /* The exit code alone would also pass a job that is still starting. */}}
      command:
        - bash
        - -c
        - |
          everstep status /etc/everstep/job.yaml
          [ $? -le 1 ] && everstep status /etc/everstep/job.yaml --json |
            grep -E '"condition":"(stepping|completed|saved)"' > /dev/null
      env:
        {{- include "everstep.environment" . | nindent 8 }}
      terminationMessagePolicy: FallbackToLogsOnError
      {{- include "everstep.containerSecurity" . | nindent 6 }}
      resources:
        requests: {cpu: 100m, memory: 256Mi}
        limits: {memory: 1Gi}
      volumeMounts: {{- include "everstep.mounts" . | nindent 8 }}
  volumes:
    {{- include "everstep.volumes" . | nindent 4 }}
    - name: run
      emptyDir: {}
