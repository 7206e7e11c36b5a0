# A job on four nodes. For Kueue, add the label kueue.x-k8s.io/queue-name.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: run1
spec:
  replicatedJobs:
    - name: node
      template:
        spec:
          completionMode: Indexed
          completions: 4
          parallelism: 4
          # Only the pod that exits is replaced, and the other pods continue training.
          backoffLimit: 1000000
          podReplacementPolicy: Failed
          podFailurePolicy:
            rules:
              - action: Ignore
                onPodConditions: [{type: DisruptionTarget, status: "True"}]
              # A restart cannot help a job that was rejected, halted, failed or computed wrong results.
              - action: FailJob
                onExitCodes: {containerName: node, operator: In, values: [2, 3, 4, 17]}
          template:
            spec:
              restartPolicy: Never
              # Time to drain a node, or to save when all pods are terminated, as by Kueue.
              terminationGracePeriodSeconds: 150
              automountServiceAccountToken: false
              # Choose IDs that can write to the volume. fsGroup could change the group of all its files.
              securityContext: {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001}
              containers:
                - name: node
                  image: everstep:0.11.0-cuda # Use your own image. See docs/kubernetes.md
                  terminationMessagePolicy: FallbackToLogsOnError
                  command:
                    - everstep
                    - agent
                    - --torchrun
                    - --run-dir=/shared/runs/$(NAME)
                    - --set=health.drain_timeout_seconds=120
                    # Pulling the image can take a long time.
                    - --set=health.spawn_timeout_seconds=900
                  args: [/shared/job.yaml]
                  env:
                    - name: NAME
                      valueFrom:
                        fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']"}
                    - name: EVERSTEP_HOST
                      valueFrom:
                        fieldRef: {fieldPath: status.podIP}
                    - name: EVERSTEP_KUBE_MEMORY
                      valueFrom:
                        resourceFieldRef: {resource: limits.memory}
                    - {name: PET_NNODES, value: "4"}
                    - {name: PET_MASTER_ADDR, value: $(NAME)-node-0-0.$(NAME)}
                    - name: PET_NODE_RANK
                      valueFrom:
                        fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
                  resources:
                    limits: {nvidia.com/gpu: "8"}
                  volumeMounts:
                    - {name: shared, mountPath: /shared}
                    - {name: shared-memory, mountPath: /dev/shm}
              volumes:
                # A ReadWriteMany volume with the job file and the data.
                - name: shared
                  persistentVolumeClaim: {claimName: everstep}
                - name: shared-memory
                  emptyDir: {medium: Memory}
