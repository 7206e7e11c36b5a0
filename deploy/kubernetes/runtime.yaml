# The runtime of trainjob.yaml, for Kubeflow Trainer 2, which sets the PET_* variables in each pod.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: ClusterTrainingRuntime
metadata:
  name: everstep
  labels: {trainer.kubeflow.org/framework: everstep}
spec:
  mlPolicy: {numNodes: 1, torch: {}}
  template:
    spec:
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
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
                      volumeMounts:
                        - {name: shared, mountPath: /shared}
                        - {name: shared-memory, mountPath: /dev/shm}
                  volumes:
                    # A ReadWriteMany volume with the job file and the data.
                    - name: shared
                      persistentVolumeClaim: {claimName: everstep}
                    - name: shared-memory
                      emptyDir: {medium: Memory}
